"""Frames of the Phoenix protocol, without sockets."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub.asgi import frames
from crdtpubsub.asgi.frames import Incoming, MalformedFrameError

text = st.text(st.characters(exclude_categories=["Cs"]))
numbers = st.integers(-(2**63), 2**53) | st.floats(allow_nan=False, allow_infinity=False)
plain = st.recursive(
    st.none() | st.booleans() | numbers | text,
    lambda inner: st.lists(inner) | st.dictionaries(text, inner),
    max_leaves=8,
)


def text_of(frame):
    """The text of a frame, whose size must be right."""
    assert frame.size_bytes == len(frame.event["text"].encode())
    return frame.event["text"]


@pytest.mark.slow
@given(st.dictionaries(text, plain), text, text)
def test_what_a_browser_sends_arrives_unchanged(payload, topic, event):
    for ascii_only in (True, False):
        read = frames.read(json.dumps(["1", None, topic, event, payload], ensure_ascii=ascii_only))
        assert read == Incoming("1", None, topic, event, payload)
    sent = text_of(frames.broadcast(topic, event, payload))
    assert json.loads(sent) == [None, None, topic, event, payload]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "x",
        "{}",
        "[]",
        '["1","2","t","e"]',
        '["1","2","t","e",{},{}]',
        '["1","2",3,"e",{}]',
        '["1","2","t",null,{}]',
        '[true,"2","t","e",{}]',
        '["1",{},"t","e",{}]',
        '["1","2","t","e",{"n":NaN}]',
        '["1","2","t","e",{"n":-Infinity}]',
        '["1","2","t","e",{"n":1e999}]',
        '["1","2","t","e",{"n":' + "9" * 5000 + "}]",
        '["1","2","t","e",{}]x',
        '["' + "r" * 256 + '","2","t","e",{}]',
        '["1","2","t","e",' + "[" * 60_000 + "]" * 60_000 + "]",
        '["1","2","t","e",{}',
    ],
)
def test_a_malformed_text_is_refused(text):
    with pytest.raises(MalformedFrameError):
        frames.read(text)
    for padded in (text, text + " " * 300):
        with pytest.raises(MalformedFrameError):
            frames.parsed(frames.peek(padded))


@given(text, text, st.text(" \t\r\n", max_size=2), st.sampled_from([1, 300]))
def test_white_space_is_allowed_and_a_peek_finds_the_head(topic, event, space, length):
    whole = Incoming(1, 'a",\\', topic, event, {"text": "," * length})
    sent = space * 5000 + json.dumps(whole, separators=(f"{space},{space}", ":")) + space
    assert frames.peek(sent)[:4] == whole[:4]
    assert frames.parsed(frames.peek(sent)) == frames.read(sent) == whole


@given(st.binary(max_size=40))
def test_any_bytes_are_a_frame_or_refused(data):
    try:
        read = frames.read(data)
    except MalformedFrameError:
        return
    assert data[0] == 0
    assert isinstance(read.payload, bytes)


def test_binary_frames_are_those_of_the_npm_client():
    push = b"\x00\x01\x02\x06\x04" + b"1" + b"23" + b"room:1" + b"file" + b"\x00\xff"
    read = frames.read(push)
    assert read == Incoming("1", "23", "room:1", "file", b"\x00\xff")
    with pytest.raises(MalformedFrameError):
        frames.read(push[:10])
    reply = frames.success(read, b"data").event["bytes"]
    assert reply == b"\x01\x01\x02\x06\x02" + b"1" + b"23" + b"room:1" + b"ok" + b"data"
    sent = frames.broadcast("room:1", "file", b"data").event["bytes"]
    assert sent == b"\x02\x06\x04" + b"room:1" + b"file" + b"data"
    with pytest.raises(ValueError, match="range"):
        frames.broadcast("room:1", "x" * 256, b"data")
