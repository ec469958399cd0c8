"""Draws one update of `crdtpubsub top` so that it fits the terminal.

From top to bottom, the screen has a summary, a table of the nodes, the *causes* (the nodes that
drop messages, and the partitions), and a table of the channels. A narrow terminal loses columns,
and a short one loses rows. Widths are in terminal *cells*: a character takes one or two.

Besides its figures, each of `sample["nodes"]` has these keys:

    answered          it has sent its statistics; otherwise its figures are None
    linked            `top` has a connection to it
    seen_as           {"suspect": n, "down": n}: how many nodes see it so, of `sample["observers"]`
"""

import os
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.text import Text

from crdtpubsub.cli.output import align, duration, plural, printable
from crdtpubsub.names import DEFAULT_SCOPE

Sample = dict[str, Any]
"""One update, as `--json` prints it."""

Row = dict[str, str]
"""Heading -> cell."""

FIGURES: Final = {
    "SOCKETS": "websockets",
    "MEMBERS": "members",
    "IN/S": "messages_in_per_s",
    "OUT/S": "messages_out_per_s",
    "RX/S": "bytes_in_per_s",
    "TX/S": "bytes_out_per_s",
    "DROPS": "dropped",
    "QUEUED": "queued_bytes",
}
"""The heading of each numeric column -> its key in a node."""
TEXTS: Final = ("NODE", "NODE ID", "STATE", "LINK", "HOST", "PROGRAM", "VERSION", "CHANNEL")
"""These columns are aligned left, and the others right."""

EXPENDABLE: Final = (
    ("LINK",), ("NODE ID",), ("VERSION",), ("UP",), ("PROGRAM",), ("RX/S", "TX/S"), ("MEMBERS",),
    ("QUEUED",), ("DELAY",), ("SOCKETS",),
)  # fmt: skip
"""The columns that a narrow terminal loses, in this order."""

CAUSES_SHOWN: Final = 3
CHANNEL_LINES_MIN: Final = 5
"""The lines that are reserved for the channels, but at most a third of the terminal."""

BOLD: Final = "bold"
RED: Final = "red"
YELLOW: Final = "yellow"

Line = tuple[str, str]
"""A style of rich, or '', and a text."""


def draw(sample: Sample, scope: str) -> None:
    """Replace the content of the terminal with the update, or print all of it to a pipe."""
    if not sys.stdout.isatty():
        lines = screen(sample, sys.maxsize, sys.maxsize, scope=scope)
        print("\n".join([line.plain for line in lines]), flush=True)
        return
    width, height = os.get_terminal_size(sys.stdout.fileno())  # 0 if nobody has set it
    lines = screen(sample, width or 80, (height or 24) - 1, scope=scope)
    with Console(soft_wrap=True) as console:  # one write at the end, so that nothing flickers
        console.clear()
        console.print(*lines, sep="\n")


def screen(sample: Sample, width: int, height: int, *, scope: str = DEFAULT_SCOPE) -> list[Text]:
    """Return at most `height` lines of at most `width` cells. Nodes in trouble come first."""
    nodes = sorted(sample["nodes"], key=_rank)
    dropping = [node for node in nodes if node["dropped_per_s"]]
    causes_max = min(CAUSES_SHOWN, height // 6)
    causes = [(RED, _cause(node, width)) for node in dropping[:causes_max]]
    causes += [(RED, line) for line in _partition_lines(sample, width, max(1, height // 6))]
    if not any(node["linked"] for node in nodes):
        causes.append((YELLOW, "no other node answers; `crdtpubsub doctor` finds out why"))
    head, *rows = _node_lines(nodes, sample, width)
    top_lines = 3  # the summary, a blank line and the headings
    channel_lines = min(CHANNEL_LINES_MIN, height // 3)
    room = height - top_lines - len(causes) - channel_lines  # for the rows of the nodes
    if len(rows) > max(room, 2):  # replace the last rows with one line that counts them
        shown = max(room - 1, 1)
        rows[shown:] = [("", f"... and {plural(len(rows) - shown, 'more node')}")]
    lines = [("", _summary(sample)), ("", ""), head, *rows, *causes]
    if height - len(lines) >= 3:  # room for a blank line, the headings and one channel
        lines += [("", ""), *_channel_lines(sample, scope, width)]
    texts = [Text(text, style) for style, text in lines[:height]]  # `Text` disables markup
    for text in texts:
        text.truncate(width, overflow="crop")
    return texts


def _partition_lines(sample: Sample, width: int, lines_max: int) -> list[str]:
    lines = []
    for partition in sample["partitions"]:
        text = Text(printable(f"partition: {partition['words']}"))
        lines += [line.plain for line in text.wrap(Console(), width)]
    if len(lines) > lines_max:
        lines[lines_max - 1 :] = ["`crdtpubsub doctor` lists all partitions"]
    return lines


def _summary(sample: Sample) -> str:
    lag = sample["lag_ms"]
    return (
        f"{plural(len(sample['nodes']), 'other node')}, {plural(sample['channels'], 'channel')}, "
        f"{plural(sample['memberships'], 'membership')}, {sample['frames_per_s']} frames/s, "
        + ("lag: timed out" if lag is None else f"lag {lag} ms")
    )


# ---------------------------------------------------------------- nodes


def _style(node: Sample) -> str:
    if node["dropped_per_s"]:
        return RED
    is_unresponsive = not node["answered"]
    return YELLOW if is_unresponsive or any(node["seen_as"].values()) else ""


def _rank(node: Sample) -> tuple[object, ...]:
    """Return the sort key: red nodes, yellow ones, then the rest; each by host, if it is known."""
    trouble = (RED, YELLOW, "").index(_style(node))
    return trouble, node["host"] is None, node["host"], node["pid"], node["name"]


def _cause(node: Sample, width: int) -> str:
    """Return a line that names the main reason why a node drops messages."""
    by_clients = node["dropped_by_clients_per_s"]
    expired = node["expired_per_s"]
    _highest_rate, why = max(
        (by_clients, "a client reads too slowly"),
        (expired, "they exceed max_age_s"),
        (node["dropped_per_s"] - by_clients - expired, "a peer is not reading"),
    )
    who = _elide(node["host"] or node["name"], width - 65)  # leave room for the rest of the line
    if node["pid"] is not None:
        who = f"pid {node['pid']} on {who}"
    return f"{who} drops {_short(node['dropped_per_s'])} messages/s: {why}"


def _node_lines(nodes: list[Sample], sample: Sample, width: int) -> list[Line]:
    rows = [_node_row(node, sample["observers"], width) for node in nodes]
    needs_names = sample["partitions"] or not all(map(_is_known_by_program, nodes))
    headings = ["NODE", "NODE ID", "STATE", "LINK", "HOST", "PID", "PROGRAM", "VERSION", "UP"]
    headings += [*FIGURES, "DELAY"]
    if not any(node["websockets"] for node in nodes):
        headings.remove("SOCKETS")
    gap = " " if width < 110 else "  "
    for expendable in EXPENDABLE:
        if expendable == ("PROGRAM",) and not needs_names:
            expendable = ("NODE",)
        head, *_ = _table(headings, rows, gap)
        if cell_len(head) > width:
            headings = [heading for heading in headings if heading not in expendable]
    head, *texts = _table(headings, rows, gap)
    lines = [(BOLD, head)]
    for node, text in zip(nodes, texts, strict=True):
        if not node["answered"]:  # in place of the figures
            text += "  not answering"
        lines.append((_style(node), text))
    return lines


def _is_known_by_program(node: Sample) -> bool:
    """Return whether its program says more than its name, which was generated."""
    return bool(node["program"]) and node["name"] == f"node-{node['node'][:8]}"


def _node_row(node: Sample, observers: int, width: int) -> Row:
    # Show the worst opinion of any node: "down" if all agree, or else as in "down 2/5".
    state = node["state"]
    for opinion, count in node["seen_as"].items():  # "down" comes last, and replaces "suspect"
        if count:
            state = opinion if count >= observers else f"{opinion} {count}/{observers}"
    row = {
        "NODE": _elide(node["name"], max(13, width // 7)),
        "NODE ID": node["node"][:8],
        "STATE": state,
        "LINK": "yes" if node["linked"] else "no",
        "HOST": _elide(node["host"] or "-", width // 5),
        "PID": str(node["pid"] or "-"),
        "PROGRAM": _elide(node["program"] or "-", width // 8),
        "VERSION": _elide(node["version"] or "-", width // 8),
        "UP": "-" if node["started_at"] is None else duration(time.time() - node["started_at"]),
    }
    if node["answered"]:
        row |= {heading: _short(node[key]) for heading, key in FIGURES.items()}
        delay_ms = node["io_delay_ms"]
        # `_age` rounds down, so add half a second. From 999.5 on, the delay would print as 1000ms.
        row["DELAY"] = f"{delay_ms:.0f}ms" if delay_ms < 999.5 else duration(delay_ms / 1000 + 0.5)
    return row


# ---------------------------------------------------------------- channels


def _channel_lines(sample: Sample, joined_scope: str, width: int) -> list[Line]:
    """List the busiest channels, and then the largest of the others in the scope of `--scope`."""
    idle = {"messages_per_s": 0, "bytes_per_s": 0}
    channels = {(each["scope"], each["channel"]): each for each in sample["busiest"]}
    for channel, members in sample["largest"].items():
        channels.setdefault((joined_scope, channel), idle | {"members": members})
    name_width = width - 26  # leave room for the other three columns
    rows = [
        {
            "CHANNEL": _elide(name if scope == DEFAULT_SCOPE else f"{name} ({scope})", name_width),
            "MEMBERS": "-" if each["members"] is None else str(each["members"]),
            "MSG/S": _short(each["messages_per_s"]),
            "BYTES/S": _short(each["bytes_per_s"]),
        }
        for (scope, name), each in channels.items()
    ]
    head, *texts = _table(("CHANNEL", "MEMBERS", "MSG/S", "BYTES/S"), rows, "  ")
    return [(BOLD, head), *[("", text) for text in texts]]


# ---------------------------------------------------------------- cells


def _table(headings: Sequence[str], rows: list[Row], gap: str) -> list[str]:
    texts = [[row.get(heading, "") for heading in headings] for row in rows]
    return align(headings, texts, gap=gap, right=set(headings).difference(TEXTS))


def _elide(name: str, width: int) -> str:
    """Escape a name, and shorten its middle: the names of hosts often differ only at the end."""
    text = printable(name)
    width = max(width, 5)
    if cell_len(text) <= width:
        return text
    beginning = set_cell_size(text, (width - 1) // 2)
    reversed_end = set_cell_size(text[::-1], width // 2)
    return f"{beginning}~{reversed_end[::-1]}"


def _short(number: float | None) -> str:
    """Format a number in four characters: 0.5, 950, 1.2k, 34M."""
    if number is None:
        return "-"
    for unit in ("", *"kMGTPE"):  # noqa: B007
        if number < 999.5:  # a larger one would be rounded to four digits
            break
        number /= 1000
    return f"{round(number, 1):g}{unit}" if number < 9.95 else f"{number:.0f}{unit}"
