"""The framer cuts any stream alike, however it is split, and survives any bytes."""

from contextlib import suppress
from itertools import pairwise
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._transport.broker import framing
from crdtpubsub._transport.broker.framing import (
    COUNT,
    MESSAGE,
    NOBODY,
    OTHER,
    Framer,
    cut_nats,
    cut_redis,
)

subjects = st.text("ab.{}19", min_size=1, max_size=8)
words = b"\r\n \n \r MSG HMSG * $ : - 0 1 3 -1 7 message NATS/1.0 503 99999999999".split(b" ")
bodies = st.lists(st.sampled_from([*words, b" "]) | st.binary(max_size=4), max_size=12).map(
    b"".join
)


def resp(value):
    if isinstance(value, list):
        return b"*%d\r\n%s" % (len(value), b"".join(map(resp, value)))
    if isinstance(value, bytes):
        return b"$%d\r\n%s\r\n" % (len(value), value)
    return b"$-1\r\n" if value is None else b":%d\r\n" % value


def other(data):
    return data, (OTHER, "", data)


def nats_message(subject, reply, headers, body):
    sizes = f"{len(headers)} {len(headers + body)}" if headers else len(body)
    line = f"{'H' if headers else ''}MSG {subject} 1 {reply} {sizes}\r\n".encode()
    kind = NOBODY if b"503" in headers else MESSAGE
    return line + headers + body + b"\r\n", (kind, subject, body)


def redis_message(verb, subject, body):
    return resp([verb, subject.encode(), body]), (MESSAGE, subject, body)


headers = st.sampled_from([b"", b"NATS/1.0 503\r\n\r\n", b"NATS/1.0\r\na: b\r\n\r\n"])
nats_units = st.builds(nats_message, subjects, subjects | st.just(""), headers, bodies) | (
    st.sampled_from([b"PING\r\n", b"-ERR 'a b c d'\r\n", b'INFO {"MSG": 1} \r\n']).map(other)
)
arrays = st.lists(st.recursive(st.none() | st.integers(0, 9) | st.binary(max_size=5), st.lists))
redis_units = st.one_of(
    st.builds(redis_message, st.sampled_from([b"message", b"smessage"]), subjects, bodies),
    st.integers(0, 999).map(lambda n: (resp(n), (COUNT, "", b"%d" % n))),
    (arrays | bodies).map(resp).map(other),
    st.sampled_from([b"+PONG\r\n", b"-MOVED 1 a:2\r\n", b"*-1\r\n"]).map(other),
)
splits = st.lists(st.integers(0, 300))


def reads(data, offsets):
    return [data[start:end] for start, end in pairwise([0, *sorted(offsets), None])]


def feed(framer, data, offsets):
    return [unit for part in reads(data, offsets) for unit in framer.feed(part)]


@pytest.mark.slow
@pytest.mark.parametrize(("cut", "units"), [(cut_nats, nats_units), (cut_redis, redis_units)])
@given(data=st.data(), offsets=splits)
def test_units_do_not_depend_on_the_reads(cut, units, data, offsets):
    sent = data.draw(st.lists(units, max_size=6))
    stream, expected = b"".join([wire for wire, _ in sent]), [unit for _, unit in sent]
    assert feed(Framer(cut), stream, offsets) == expected
    assert feed(Framer(cut), stream, range(len(stream))) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("cut", "units"), [(cut_nats, nats_units), (cut_redis, redis_units)])
@given(data=st.data(), offsets=splits)
def test_any_input_is_cut_or_rejected_in_bounded_memory(cut, units, data, offsets):
    pieces = bodies | st.builds(lambda unit, end: unit[0][:end], units, st.integers(0, 40))
    stream, framer = b"".join(data.draw(st.lists(pieces))), Framer(cut)
    found, unfinished_bytes = [], 0
    with patch.object(framing, "UNIT_BYTES_MAX", 64), suppress(ConnectionError):
        for part in reads(stream, offsets):
            found += (cut_now := framer.feed(part))
            unfinished_bytes = 0 if cut_now else unfinished_bytes + len(part)
            assert unfinished_bytes <= 64
    assert sum([len(body) for _, _, body in found]) <= len(stream)


@pytest.mark.parametrize(
    ("cut", "start"),
    [
        (cut_nats, b"MSG a 1 99999999\r\n"),
        (cut_nats, b"MSG a 1 -5\r\n"),
        (cut_nats, bytes(framing.UNIT_BYTES_MAX)),
        (cut_redis, b"*3\r\n$7\r\nmessage\r\n$1\r\na\r\n$99999999\r\n"),
        (cut_redis, b"*2\r\n$99999999\r\n"),
        (cut_redis, b"$x\r\n"),
        (cut_redis, b":x\r\n"),
    ],
    ids=range(7),
)
def test_excessive_or_invalid_size_is_rejected_before_the_body_arrives(cut, start):
    with pytest.raises(ConnectionError, match="it sent"):
        Framer(cut).feed(start)
