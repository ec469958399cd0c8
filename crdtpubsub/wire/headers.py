"""The user-defined headers of a message. `header` has the header of a frame.

A header is at most 4,096 bytes long. W3C `baggage` may be longer: it collects entries from all
services that a request has passed, and no publisher chooses its length. It travels as several
headers, `baggage`, `baggage 2` and so on, cut between entries where possible. A subscriber that
runs version 0.1.0 sees the separate headers, with the first entries under the usual name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from crdtpubsub.errors import ConfigError, shown
from crdtpubsub.wire.limits import HEADER_TEXT_BYTES_MAX, HEADERS_MAX

__all__ = ["check_headers", "read_headers"]

_BAGGAGE: Final = ("baggage", "Baggage")  # many HTTP libraries capitalise names
_FITTING_CHARS: Final = HEADER_TEXT_BYTES_MAX // 4  # text of this length is never split


def check_headers(headers: Mapping[str, str]) -> dict[str, str]:
    """Validate `headers` and return a copy for the wire, with long baggage split.

    Raises:
        ConfigError: the headers are not valid text, or exceed a limit.
    """
    unchecked: object = headers
    if not isinstance(unchecked, Mapping):
        raise ConfigError(f"headers must be a dict of str to str, got {shown(headers)}")
    sent = dict(headers)
    for name in _BAGGAGE:
        baggage: object = sent.get(name)
        if isinstance(baggage, str) and len(baggage) > _FITTING_CHARS:
            for number, part in enumerate(_split_baggage(baggage), 1):
                sent[name if number == 1 else f"{name} {number}"] = part
    texts: list[object] = [*sent, *sent.values()]  # callers may ignore the type hints
    try:
        sizes = [len(text.encode()) for text in texts if isinstance(text, str)]
    except UnicodeEncodeError:
        raise ConfigError(
            "headers must not contain a lone surrogate, which UTF-8 cannot encode"
        ) from None
    if (
        len(sizes) != len(texts)
        or len(sent) > HEADERS_MAX
        or max(sizes, default=0) > HEADER_TEXT_BYTES_MAX
    ):
        raise ConfigError(
            f"headers must be at most {HEADERS_MAX} pairs of str, each str at most "
            f"{HEADER_TEXT_BYTES_MAX} bytes"
        )
    return sent


def read_headers(sent: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of received headers, with split baggage joined again."""
    headers = dict(sent)
    for name in _BAGGAGE:
        if name in headers and len(headers[name] + headers.get(f"{name} 2", "")) > _FITTING_CHARS:
            number = 2
            while (part := headers.pop(f"{name} {number}", None)) is not None:
                headers[name] += part
                number += 1
    return headers


def _split_baggage(baggage: str) -> Iterator[str]:
    """Split `baggage` into parts that fit a header, between entries where possible."""
    length = HEADER_TEXT_BYTES_MAX if baggage.isascii() else _FITTING_CHARS
    start = 0
    while len(baggage) - start > length:
        comma = baggage.rfind(",", start + 1, start + length + 1)
        end = start + length if comma == -1 else comma
        yield baggage[start:end]
        start = end
    yield baggage[start:]
