"""Cuts messages out of a server's byte stream. The client library gets everything else.

Through the libraries' parsers and tasks, a request takes a third longer.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

UNIT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The longest message or reply. The roll call of the largest cluster takes half of this."""

MESSAGE, NOBODY, COUNT, OTHER = range(4)
"""NOBODY is the status "no responders" of NATS, and COUNT an integer reply of Redis."""

Unit = tuple[int, str, bytes]
"""A kind, a subject, and bytes: the message, the digits of a COUNT, or the whole unit for OTHER."""

Cut = Callable[[bytes, int, list[Unit]], int]
"""Appends the unit that starts at an offset, if it is complete, and returns its end. The end of an
incomplete unit is beyond the data."""

_REDIS_MESSAGE: Final = re.compile(
    rb"\*3\r\n\$(?:7\r\n|8\r\ns)message\r\n\$\d+\r\n(\S+)\r\n\$(\d{1,10})\r\n"
)


class Framer:
    def __init__(self, cut: Cut) -> None:
        self._cut = cut
        self._rest = b""

    def feed(self, data: bytes) -> list[Unit]:
        """Return the units that `data` completes.

        Raises:
            ConnectionError: the stream is malformed, or a unit exceeds `UNIT_BYTES_MAX`.
        """
        units: list[Unit] = []
        data, cut, at = self._rest + data, self._cut, 0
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
    """`[H]MSG subject sid [reply] [header size] size`, a body, and CRLF; or any other line."""
    if not (start := data.find(b"\n", at) + 1):
        return len(data) + 1
    fields = data[at:start].split()
    if len(fields) < 4 or fields[0] not in (b"MSG", b"HMSG"):
        units.append((OTHER, "", data[at:start]))
        return start
    if (end := start + _size(fields[-1]) + 2) <= len(data):
        kind = MESSAGE
        if fields[0] == b"HMSG":
            kind = NOBODY if data.startswith(b"NATS/1.0 503", start, end) else MESSAGE
            start += _size(fields[-2])
        units.append((kind, fields[1].decode("latin-1"), data[start : end - 2]))
    return end


def cut_redis(data: bytes, at: int, units: list[Unit]) -> int:
    """One reply of RESP2: a line, a string behind its size, or an array of replies."""
    if found := _REDIS_MESSAGE.match(data, at):
        if (end := found.end() + int(found[2]) + 2) <= len(data):
            units.append((MESSAGE, found[1].decode("latin-1"), data[found.end() : end - 2]))
        return end
    end, replies, text = at, 1, b""
    while replies:
        if (stop := data.find(b"\r\n", end)) < 0:
            return max(end, len(data) + 1)
        kind, text = data[end : end + 1], data[end + 1 : stop]
        end, replies = stop + 2, replies - 1
        if kind == b"*" and text != b"-1":
            replies += _size(text)
        elif kind == b"$" and text != b"-1":
            end += _size(text) + 2
    if data.startswith(b":", at):
        _size(text)  # raises unless `text` is a number
        units.append((COUNT, "", text))
    elif end <= len(data):
        units.append((OTHER, "", data[at:end]))
    return end


def _size(digits: bytes) -> int:
    if not (digits.isdigit() and len(digits) <= 10):
        raise ConnectionError(f"it sent {digits[:20]!r} in place of a size")
    return int(digits)
