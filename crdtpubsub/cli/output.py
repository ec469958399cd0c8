"""How results and progress are shown: tables to people, one JSON object per line to programs."""

from __future__ import annotations

import base64
import json
import math
import os
import sys
from collections.abc import Iterable, Sequence
from functools import partial
from io import TextIOWrapper
from typing import Final

from crdtpubsub import Member, Message, PayloadError
from crdtpubsub._util.text import escape
from crdtpubsub.cli.cells import count_cells, padding

STDERR: Final = 2
DEPTH_MAX: Final = 100
"""Deeper data is shown as `...`. Python and most JSON parsers handle only a few hundred levels."""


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
    """Print a table, with rich if it is installed and stdout is a terminal that is wide enough."""
    cells = [[printable(cell) for cell in row] for row in rows]
    lines = _plain_table(columns, cells)
    # With its borders, rich needs one more character between two columns, and two at each side.
    extra_width = (len(columns) - 1) + 4
    rich_width = max(map(count_cells, lines)) + extra_width
    if sys.stdout.isatty() and _print_rich_table(columns, cells, rich_width):
        return
    for line in lines:
        print(line)
    sys.stdout.flush()


def _print_rich_table(columns: Sequence[str], cells: Sequence[Sequence[str]], width: int) -> bool:
    """Print a table of `width` cells; return False if it does not fit, or rich is missing."""
    try:
        from rich.console import Console
        from rich.table import Table
        from rich.text import Text
    except ImportError:  # the extra `cli` is not installed
        return False
    if width > Console().width:
        return False
    drawn = Table(header_style="bold")
    for column in columns:
        drawn.add_column(column, overflow="fold")  # an endpoint that was cut cannot be copied
    for row in cells:
        drawn.add_row(*(Text(cell) for cell in row))  # `Text` disables markup
    Console().print(drawn)
    return True


def _plain_table(columns: Sequence[str], cells: Sequence[Sequence[str]]) -> list[str]:
    """Return a table as aligned lines of plain text."""
    lines = [[column.upper() for column in columns], *cells]
    widths = [max(count_cells(line[n]) for line in lines) for n in range(len(columns))]
    aligned = []
    for line in lines:
        padded = [cell + padding(cell, width) for cell, width in zip(line, widths, strict=True)]
        aligned.append("  ".join(padded).rstrip())
    return aligned
