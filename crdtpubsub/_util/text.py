"""Text from people: in UTF-16, or with quotes and invisible characters."""

import json
import re
from typing import Final

INVISIBLE: Final = "\x00\u00ad\u200b-\u200f\u202a-\u202e\u2060-\u2064\u2066-\u2069\ufeff"
"""For a character class: what no editor shows, such as a byte-order mark or a zero width space."""

_BLANK: Final = rf"[\s{INVISIBLE}]"
_EDGES: Final = re.compile(rf"\A{_BLANK}+|(?<!{_BLANK}){_BLANK}+\Z")
"""The blanks at the start or the end of a text. The lookbehind lets a match begin only at the first
blank of a run. Without it, a long run inside the text would take quadratic time."""

_QUOTES: Final = frozenset({'""', "''", "``", "“”", "„“", "””", "‘’", "‚‘", "’’", "«»", "»«"})
"""The pairs that shells, `.env` files and word processors put around a value."""


def encoding_of(start: bytes) -> str:
    """Return the codec for the text that begins with `start`. It strips a byte-order mark.

    Notepad and PowerShell write UTF-16 with that mark, and `cmd /u` without. Then the zeros in the
    first four bytes show the encoding, provided that the text begins with a Latin character.
    """
    return json.detect_encoding(start)


def escape(text: str) -> str:
    """Escape the unprintable characters, which could split a line, or reverse its direction."""
    if text.isprintable():
        return text
    return "".join(
        [char if char.isprintable() else char.encode("unicode_escape").decode() for char in text]
    )


def trim(text: str) -> str:
    """Return `text` without the white space and the invisible characters around it."""
    return _EDGES.sub("", text)


def unquote(text: str) -> str:
    """Return `text` trimmed, and without one pair of quotes around the whole of it."""
    text = trim(text)
    if len(text) < 2:
        return text
    opening = text[0]
    inner = text[1:-1]
    closing = text[-1]
    if opening + closing not in _QUOTES:
        return text
    if opening in inner or closing in inner:  # several quoted parts, as in "a", "b"
        return text
    return trim(inner)


def text_of(value: object) -> str:
    """Like `str`, but return the value of a `(str, Enum)` member, where `str` returns its name."""
    return str.__str__(value) if isinstance(value, str) else str(value)
