"""The fast path for single publications decodes exactly as the normal path does."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub.names import NodeId
from crdtpubsub.wire import decode as decoding
from crdtpubsub.wire.decode import Decoder, PrefixCache
from crdtpubsub.wire.encode import Encoder, frame
from crdtpubsub.wire.errors import FrameError
from crdtpubsub.wire.header import cluster_tag
from crdtpubsub.wire.messages import RESUMES, RETAINED, Frame, Header, Publications

CLUSTER = cluster_tag("here")
NODE_IDS = [NodeId("a" * 32), NodeId("b" * 32)]


def said(
    seq: int,
    channel: str,
    payloads: tuple[bytes, ...],
    sender: NodeId = NODE_IDS[0],
    flags: int = 0,
) -> bytes:
    encoder = Encoder()  # with flags, the high bits of `seq` decode as `sent_cs`
    header = encoder.header(Header(CLUSTER, sender, NODE_IDS[1], 7, seq, 2 * seq, flags))
    return frame(header, (encoder.publications("default", channel, payloads),))


def heard(decoder: Decoder, data: bytes) -> Frame | str:
    try:
        return decoder.decode(data)
    except FrameError as error:
        return error.reason


payloads = st.binary(max_size=4) | st.sampled_from([b"x" * n for n in (254, 255, 256, 300, 70_000)])
lone = st.builds(
    said,
    st.integers(0, 2**63 - 1),
    st.sampled_from(["room", "roof", "r"]),
    st.tuples(payloads) | st.tuples(payloads, payloads),
    st.sampled_from(NODE_IDS),
    st.sampled_from([0, RESUMES, RESUMES | RETAINED]),
)


@st.composite
def bent(draw: st.DrawFn) -> bytes:
    """A frame of which something was changed on its way."""
    data = bytearray(draw(lone))
    at = draw(st.integers(0, min(len(data), 100) - 1))
    match draw(st.sampled_from(["change", "drop", "add", "end"])):
        case "change":
            data[at] = draw(st.integers(0, 255))
        case "drop":
            del data[at]
        case "add":
            data.insert(at, draw(st.integers(0, 255)))
        case _:
            data += b"\xc0"
    return bytes(data)


@given(st.lists(lone | bent()))
def test_earlier_frames_do_not_change_how_later_ones_decode(said: list[bytes]) -> None:
    decoder = Decoder(CLUSTER)
    for data in said:
        assert heard(decoder, data) == heard(Decoder(CLUSTER), data)


def test_the_second_is_not_read_as_a_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    decoder = Decoder(CLUSTER)
    decoder.decode(said(0, "room", (b"one",)))
    monkeypatch.setattr(decoding, "_decode_body", None)
    heard = decoder.decode(said(1, "room", (b"x" * 300,)))
    assert heard.messages == (Publications("default", "room", (b"x" * 300,)),)
    assert (heard.header.seq, heard.header.published) == (1, 2)


def test_of_too_many_links_all_are_forgotten() -> None:
    alone = PrefixCache()
    for number in range(3 * PrefixCache.LINKS_MAX):
        data = said(0, "room", (b"one",), NodeId(f"{number + 1:032x}"))
        alone.learn(data, Decoder(CLUSTER).decode(data))
        assert alone.read(data) is not None
        assert len(alone._prefixes) <= PrefixCache.LINKS_MAX
