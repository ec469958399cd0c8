"""Turn the JSON lines of `benchmarks.peers` into the comparison of docs/performance.md."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.harness.output import Lines
from benchmarks.report.wording import duration, number, unit_s_of
from benchmarks.systems.registry import OURS, SYSTEMS

ByCase = dict[tuple[str, str], dict[str, Mapping[str, Any]]]
"""(question, case) -> system -> its line."""

COLUMNS: Final = (
    "ours",
    "ours with a secret",
    "Redis",
    "NATS",
    "zenoh",
    "Erlang pg",
    "bare ZeroMQ",
)
"""The columns of docs/performance.md."""


@dataclass(frozen=True)
class Line:
    """A row of the table: one number of one case."""

    question: str
    case: str
    key: str
    label: str
    floor: str = "bare"
    """The baseline system."""


_ONE: Final = "1 x 100,000"
_MANY: Final = "10,000 x 10"
_WHILE: Final = "100,000, 100 joins/s"

HEADLINES: Final = (
    Line("latency", "1,000/s", "p50_us", "latency, p50"),
    Line("latency", "1,000/s", "p99_us", "latency, p99"),
    Line(
        "join",
        "seen elsewhere, each 4 ms",
        "join_p50_us",
        "until another process sees a join, p50",
    ),
    *(
        Line(question, case, "per_s", f"messages/s of {label}", "bare-batched")
        for question, case, label in (
            ("throughput", "1->1 100 B", "100 B, to one process"),
            ("plain-loop", "1->1 100 B", "100 B, to one process that reads with `async for`"),
            ("throughput", "1->4 100 B", "100 B, to four processes"),
            ("throughput", "1->1 4 KiB", "4 KiB, to one process"),
            ("throughput", "1->4 4 KiB", "4 KiB, to four processes"),
        )
    ),
    Line("formation", "40 nodes", "ms", "until 40 new nodes list each other"),
    Line("import", "the client", "cpu_ms", "importing the library, CPU time"),
)
"""The first rows of the comparison in docs/performance.md."""

DETAILS: Final = (
    Line(
        "fan-out",
        "1,000 subscribers",
        "per_s",
        "deliveries/s to 1,000 subscribers in the publisher's process",
    ),
    Line("memberships", _ONE, "seconds", "until another process sees 100,000 joins"),
    Line("members", "read", "thousand_per_s", "listing a channel's 1,000 members, calls/s"),
    Line(
        "kill",
        "owner of 1,000",
        "ms",
        "noticing that the other node was killed (`SIGKILL`)",
    ),
    Line(
        "stop",
        "owner of 1,000",
        "seconds",
        "noticing that it is paused (`SIGSTOP`)",
    ),
)
"""The last rows of the comparison in docs/performance.md."""


def by_case(lines: Lines) -> ByCase:
    """Group the lines by question and case."""
    cases: ByCase = {}
    for line in lines:
        cases.setdefault((line["benchmark"], line["case"]), {})[line["system"]] = line
    for (question, case), of in cases.items():
        if question == "plain-loop":  # the others have one way to read, measured as throughput
            others = cases.get(("throughput", case), {})
            of |= {name: line for name, line in others.items() if not name.startswith(OURS)}
    return cases


def systems_of(row: Line) -> tuple[str, ...]:
    """Return the system behind each of `COLUMNS` in that row."""
    redis = (
        "redis-set" if row.question in SYSTEMS["redis"].cannot.keys() - {"plain-loop"} else "redis"
    )
    return OURS, "ours-secret", redis, "nats", "zenoh", "pg", row.floor


def by_column(cases: ByCase, row: Line) -> dict[str, Mapping[str, Any]]:
    """Return the line of each of `COLUMNS` in that row; an empty one if it did not run."""
    of = cases.get((row.question, row.case), {})
    return {column: of.get(name, {}) for column, name in zip(COLUMNS, systems_of(row), strict=True)}


def summary(lines: Lines, rows: Sequence[Line]) -> str:
    """Return a table for users: those of `COLUMNS` that ran."""
    found = {row: by_column(by_case(lines), row) for row in rows}
    columns = [column for column in COLUMNS if any(of[column] for of in found.values())]
    body = [[row.label, *_cells([of[c] for c in columns], row.key)] for row, of in found.items()]
    return _table(["same work", *columns], body) if columns else ""


def machine(lines: Lines) -> str:
    """Name the machine and the interpreter; all of them, if the lines come from several."""
    sentence = "{cores} cores of {cpu}, CPython {python} ({build})"
    return "; ".join(dict.fromkeys(sentence.format_map(line["facts"]) for line in lines))


def versions(lines: Lines) -> str:
    """List the versions of the libraries and servers that ran."""
    each = ({"libzmq": x["facts"]["libzmq"], **x["facts"].get("versions", {})} for x in lines)
    return ", ".join(dict.fromkeys(" ".join(pair) for found in each for pair in found.items()))


def _table(heads: Sequence[str], body: Iterable[Sequence[str]]) -> str:
    head, *rows = (f"| {' | '.join(cells)} |" for cells in (heads, *body))
    return "\n".join([head, "|---" * len(heads) + "|", *rows])


def _cells(lines: Lines, key: str) -> list[str]:
    largest = max((line.get("numbers", {}).get(key) or 0 for line in lines), default=0)
    return [_cell(line, key, largest) for line in lines]


def _cell(line: Mapping[str, Any], key: str, largest: float) -> str:
    numbers = line.get("numbers", {})
    if key not in numbers:
        return "**failed**" if line.get("failed") else "-"
    if numbers[key] is None:
        return "**not done**"
    faults = [f"{numbers[kind]:.0f} {kind}" for kind in ("lost", "disordered") if numbers.get(kind)]
    unit_s = unit_s_of(key)
    text = duration(numbers[key] * unit_s, [largest * unit_s]) if unit_s else number(numbers[key])
    return text + (f" (**{', '.join(faults)}**)" if faults else "")
