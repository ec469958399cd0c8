"""The output of the demo: text for people, or one JSON object per step."""

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

lazy from rich.console import Console
lazy from rich.text import Text

Spans = Iterable[tuple[str, str]]
"""The pieces of a line, as `(style, text)`. A style is a name that the library rich knows."""

_COUNTS: Final = {
    "nodes": "nodes",
    "processes": "processes",
    "delivered": "messages delivered",
    "lost": "lost",
    "duplicated": "duplicated",
    "exits": "exits",
    "ghosts": "stale members",
}
"""The keys of the summary's record, and the words that follow their numbers."""
_NODE_STYLES: Final = ("cyan", "green", "yellow", "magenta", "blue")


class Narrator:
    """Receives the events of the demo as they happen, and by default prints nothing."""

    def begin(self, title: str) -> None:
        """A step begins."""

    def say(self, text: str, *, ms: float | None = None) -> None:
        """Report an action, or an effect observed `ms` after its action."""

    def view(
        self, who: str, channels: Mapping[str, Iterable[str]], *, ms: float | None = None
    ) -> None:
        """Report the members that the node `who` lists, each as `client@node`."""

    def end(self, record: Mapping[str, object]) -> None:
        """A step is over.

        `record` has its name in `step`, and `ok` and `took_ms`; after a failure also `error`,
        and perhaps `expected` and `seen`. The last record is the step `summary`, with the totals.
        """


class JsonNarrator(Narrator):
    """Prints only the record at the end of each step, as one line of JSON."""

    def end(self, record: Mapping[str, object]) -> None:
        print(json.dumps(record), flush=True)


class StoryNarrator(Narrator):
    """Lines for people; in colour on a terminal."""

    def __init__(self, names: Iterable[str]) -> None:
        self._styles = dict(zip(names, _NODE_STYLES, strict=False))
        self._names = re.compile(rf"\b({'|'.join(self._styles)})\b")
        self._width = max(map(len, self._styles))
        self._step_number = 0
        self._console = Console(highlight=False, soft_wrap=True)

    def begin(self, title: str) -> None:
        self._step_number += 1
        self._print([("bold", f"\n{self._step_number:2}  {title}")])

    def say(self, text: str, *, ms: float | None = None) -> None:
        """Print the text, with its time in a column of its own."""
        self._print([_time(ms), *self._coloured(text)])

    def view(
        self, who: str, channels: Mapping[str, Iterable[str]], *, ms: float | None = None
    ) -> None:
        """Print the members on one line, in the colours of their nodes; red for an ended node."""
        spans = [_time(ms), *self._coloured(f"{who:<{self._width}}")]
        for channel, members in sorted(channels.items()):
            spans.append(("dim", f"  {channel}:"))
            for member in sorted(members):
                client, _, node = member.partition("@")
                spans.append((self._styles.get(node, "bold red"), f" {client}"))
        self._print(spans)

    def end(self, record: Mapping[str, object]) -> None:
        """Print whether the step has passed."""
        if record["step"] == "summary":
            self._summary(record)
        elif record["ok"]:
            self._print([("bold green", f"{'✓':>12}  "), ("dim", f"{record['took_ms']} ms")])
        else:
            self._print([("bold red", f"{'✗':>12}  {record['error']}")])
            for key in ("expected", "seen"):
                self._print([("dim", f"{key:>12}  "), ("", str(record.get(key, "")))])

    def _summary(self, record: Mapping[str, Any]) -> None:
        verdict = (
            ("bold green", "\n    All steps passed")
            if record["ok"]
            else ("bold red", "\n    FAILED")
        )
        totals = ", ".join(f"{record[key]} {words}" for key, words in _COUNTS.items())
        self._print([verdict, ("", f" after {record['seconds']} s: {totals}.")])
        for problem in record["problems"]:
            self._print([("bold red", f"    {problem}")])

    def _coloured(self, text: str) -> list[tuple[str, str]]:
        """Split `text` at the names of nodes, and give each name its node's colour."""
        return [(self._styles.get(part, ""), part) for part in self._names.split(text)]

    def _print(self, spans: Spans) -> None:
        # Let rich only render the line. If it wrote to a closed pipe itself, it would raise
        # `SystemExit` inside the event loop; `print` raises an ordinary `OSError`.
        with self._console.capture() as painted:
            self._console.print(Text.assemble(*((text, style) for style, text in spans)), end="")
        print(painted.get().rstrip(), flush=True)


def _time(ms: float | None) -> tuple[str, str]:
    if ms is None:
        took = ""
    elif ms >= 10:
        took = f"{ms:,.0f} ms"
    else:
        took = f"{ms:.1f} ms"
    return "dim", f"{took:>12}  "
