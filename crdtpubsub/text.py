"""Strip quotes, white space and invisible characters from values in files and variables."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["INVISIBLE", "trim", "unquote"]

INVISIBLE: Final = "\x00\u00ad\u200b-\u200f\u202a-\u202e\u2060-\u2064\u2066-\u2069\ufeff"
"""For a character class: what no editor shows, such as a byte-order mark or a zero width space."""

_EDGES: Final = re.compile(rf"\A[\s{INVISIBLE}]+|[\s{INVISIBLE}]+\Z")

_QUOTES: Final = frozenset({'""', "''", "``", "“”", "„“", "””", "‘’", "‚‘", "’’", "«»", "»«"})
"""The pairs that shells, `.env` files and word processors put around a value."""


def trim(text: str) -> str:
    """Return `text` without the white space and the invisible characters around it."""
    return _EDGES.sub("", text)


def unquote(text: str) -> str:
    """Return `text` trimmed, and without one pair of quotes around the whole of it."""
    text = trim(text)
    inner = text[1:-1]
    if len(text) < 2 or text[0] + text[-1] not in _QUOTES or text[0] in inner or text[-1] in inner:
        return text
    return trim(inner)
