"""How results are shown: tables to people, one JSON object per line to programs.

Rich draws on a terminal. A pipe gets plain text, which scripts may parse. Importing rich is slow,
so each command imports it only when it draws.
"""

import base64
import json
import math
import os
import sys
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from io import TextIOWrapper
from typing import Final
from unicodedata import east_asian_width

lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from crdtpubsub import Member, Message, PayloadError
from crdtpubsub._util.text import escape

STDERR: Final = 2
DEPTH_MAX: Final = 100
"""Deeper data is shown as `...`. Python and most JSON parsers handle only a few hundred levels."""
BORDERED_ROWS_MAX: Final = 500
"""A longer table has no borders, because rich needs about a millisecond for each row."""


def prepare_streams() -> None:
    """Point closed standard streams (`>&-`) to /dev/null, and escape unencodable output."""
    # `open` returns the lowest free descriptor, so this loop fills those of 0 to 2 that are closed.
    # Otherwise a socket could get one of them, and be used as a standard stream.
    while (opened := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        pass
    os.close(opened)  # noqa: TID251  (a command does not use gevent)
    # Python has set a stream to None if its descriptor was closed at the start.
    sys.stdout = sys.stdout or open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w", closefd=False)  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def notify(text: str) -> None:
    """Print a message for the user to stderr."""
    print(f"crdtpubsub: {printable(text)}", file=sys.stderr, flush=True)


def print_line(text: str) -> None:
    """Print one line of a result. No name in it can split the line or control the terminal."""
    print(printable(text), flush=True)


def print_json(record: dict[str, object]) -> None:
    print(json.dumps(jsonable(record, finite=True), allow_nan=False), flush=True)


def jsonable(data: object, *, finite: bool = False, depth: int = 0) -> object:
    """Return `data` in the types that `json` writes.

    Bytes become `{"base64": ...}`, and the keys of a dict become strings. If two keys would then be
    equal, as 1 and "1", the dict becomes `{"items": [[key, value], ...]}`. With `finite`, NaN and
    the infinities become None, because JSON cannot express them.
    """
    if depth > DEPTH_MAX:
        return "..."
    convert_child = partial(jsonable, finite=finite, depth=depth + 1)
    match data:
        case bytes():
            return {"base64": base64.b64encode(data).decode()}
        case dict():
            values = [convert_child(value) for value in data.values()]
            by_string_key = dict(zip(map(str, data), values, strict=True))
            if len(by_string_key) == len(data):
                return by_string_key
            items = zip(map(convert_child, data), values, strict=True)
            return {"items": [list(item) for item in items]}
        case list() | tuple():
            return [convert_child(item) for item in data]
        case float() if finite and not math.isfinite(data):
            return None
        case None | bool() | int() | float() | str():
            return data
    return str(data)


def printable(data: object) -> str:
    """Format `data` on one line, with terminal control characters escaped."""
    text = data if isinstance(data, str) else json.dumps(jsonable(data), ensure_ascii=False)
    return escape(text)


def plural(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def duration(seconds: float) -> str:
    """Format a duration in the largest unit that fits twice: 90s, 2m, 47h, 2d."""
    for unit, unit_s in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s:.0f}{unit}"
    return f"{max(0, int(seconds))}s"


def meta_of(member: Member) -> object:
    """Return the metadata of a member, as bytes if it cannot be unpacked."""
    try:
        return member.meta
    except PayloadError:
        return member.packed_meta


def data_of(message: Message) -> object:
    """Return the data of a message, as bytes if it cannot be unpacked."""
    try:
        return message.data
    except PayloadError:
        return message.payload


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, with borders if stdout is a terminal that is wide enough for them."""
    texts = [[printable(value) for value in row] for row in rows]
    lines = align([column.upper() for column in columns], texts)
    if sys.stdout.isatty() and len(texts) <= BORDERED_ROWS_MAX:
        bordered = Table(*columns, header_style="bold")
        for row in texts:
            bordered.add_row(*map(Text, row))  # `Text` disables markup
        console = Console()
        unlimited = console.options.update_width(sys.maxsize)
        # Rich would cut or fold the values of a wider table, and nobody could copy an endpoint.
        if console.measure(bordered, options=unlimited).maximum <= console.width:
            console.print(bordered)
            return
    print("\n".join(lines), flush=True)


def align(
    headings: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    gap: str = "  ",
    right: Collection[str] = (),
) -> list[str]:
    """Return a table as lines of plain text. The columns named in `right` are aligned right."""
    columns = []
    for column in zip(headings, *rows, strict=True):
        widest = max(map(_plain_width, column))
        padded = []
        for text in column:
            padding = " " * (widest - _plain_width(text))
            padded.append(padding + text if column[0] in right else text + padding)
        columns.append(padded)
    return [gap.join(line).rstrip() for line in zip(*columns, strict=True)]


def _plain_width(text: str) -> int:
    """Count an East Asian character twice. Rich's widths would vary with its version."""
    if text.isascii():
        return len(text)
    return sum([2 if east_asian_width(character) in ("W", "F") else 1 for character in text])
