"""Cuts messages out of a server's byte stream. The client library gets everything else.

The libraries could parse the messages too, but through their parsers and tasks a request takes a
third longer.

A *unit* is one complete message, reply or line of the server's protocol. For example, NATS sends

    MSG crdtpubsub.x 1 5 CRLF hello CRLF    ->  (MESSAGE, "crdtpubsub.x", b"hello")
    PING CRLF                               ->  (OTHER, "", the whole line)
"""

import re
from collections.abc import Callable
from typing import Final

UNIT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The longest message or reply. The longest that a node sends is a roll, the list of all nodes. In
the largest cluster, that takes half of this limit."""

MESSAGE, NOBODY, COUNT, OTHER = range(4)
"""The kinds of units. NOBODY is the status "no responders", with which NATS reports a message
without a subscriber. COUNT is an integer reply of Redis, such as a message's receivers."""

Unit = tuple[int, str, bytes]
"""A kind, a subject, and bytes: the message, the digits of a COUNT, or the whole unit for OTHER."""

Cut = Callable[[bytes, int, list[Unit]], int]
"""`cut(data, at, units)` appends the unit that starts at the offset `at`, and returns the offset of
its end. If the unit is incomplete, it appends nothing, and returns an offset beyond `data`."""

_REDIS_MESSAGE: Final = re.compile(
    rb"\*3\r\n\$(?:7\r\n|8\r\ns)message\r\n\$\d+\r\n(\S+)\r\n\$(\d{1,10})\r\n"
)
"""A `message` or `smessage` of Redis, up to its body. The groups are the subject and the size."""

_CRLF_BYTES: Final = 2


class Framer:
    """Splits the input of one connection into units."""

    def __init__(self, cut: Cut) -> None:
        self._cut = cut
        self._rest = b""  # the start of an incomplete unit

    def feed(self, data: bytes) -> list[Unit]:
        """Return the units that `data` completes.

        Raises:
            ConnectionError: the stream is malformed, or a unit exceeds `UNIT_BYTES_MAX`.
        """
        units: list[Unit] = []
        data = self._rest + data
        cut = self._cut
        at = 0
        while at < len(data):
            end = cut(data, at, units)
            if end - at > UNIT_BYTES_MAX:
                raise ConnectionError(f"it sent a message of more than {UNIT_BYTES_MAX} bytes")
            if end > len(data):
                break
            at = end
        self._rest = data[at:]
        return units


def cut_nats(data: bytes, at: int, units: list[Unit]) -> int:
    """The `Cut` for NATS. A unit is a message in one of these forms, or any other line.

    MSG  subject sid [reply] size CRLF body CRLF
    HMSG subject sid [reply] header_size total_size CRLF headers body CRLF
    """
    newline_at = data.find(b"\n", at)
    if newline_at < 0:
        return len(data) + 1
    body_at = newline_at + 1
    fields = data[at:body_at].split()
    if len(fields) < 4 or fields[0] not in (b"MSG", b"HMSG"):
        units.append((OTHER, "", data[at:body_at]))
        return body_at
    verb = fields[0]
    subject = fields[1]
    body_end = body_at + _size(fields[-1])
    end = body_end + _CRLF_BYTES
    if end <= len(data):
        kind = MESSAGE
        if verb == b"HMSG":  # the body begins with headers, which are skipped
            if data.startswith(b"NATS/1.0 503", body_at, end):  # "no responders"
                kind = NOBODY
            body_at += _size(fields[-2])
        units.append((kind, subject.decode("latin-1"), data[body_at:body_end]))
    return end


def cut_redis(data: bytes, at: int, units: list[Unit]) -> int:
    """The `Cut` for Redis. A unit is one reply: a line, a string with its size, or an array."""
    if found := _REDIS_MESSAGE.match(data, at):
        subject, size = found.groups()
        body_at = found.end()
        body_end = body_at + int(size)
        end = body_end + _CRLF_BYTES
        if end <= len(data):
            units.append((MESSAGE, subject.decode("latin-1"), data[body_at:body_end]))
        return end
    # Find the end of any other reply. Each line is a type byte and a text; the size -1 means null.
    end = at
    replies_left = 1
    text = b""
    while replies_left:
        line_end = data.find(b"\r\n", end)
        if line_end < 0:
            return max(end, len(data) + 1)
        type_byte = data[end : end + 1]
        text = data[end + 1 : line_end]
        end = line_end + _CRLF_BYTES
        replies_left -= 1
        if type_byte == b"*" and text != b"-1":  # an array: its items follow
            replies_left += _size(text)
        elif type_byte == b"$" and text != b"-1":  # a string: its bytes follow
            end += _size(text) + _CRLF_BYTES
    if data.startswith(b":", at):  # an integer
        _size(text)  # raises unless `text` is a number
        units.append((COUNT, "", text))
    elif end <= len(data):
        units.append((OTHER, "", data[at:end]))
    return end


def _size(digits: bytes) -> int:
    if not (digits.isdigit() and len(digits) <= 10):
        raise ConnectionError(f"it sent {digits[:20]!r} in place of a size")
    return int(digits)
