"""The figures of docs/performance.md and of the README, from the lines of the recorded run."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.growth_sim import CUTS
from benchmarks.report.growth import EXPLAINED, tables
from benchmarks.report.table import combined_facts, machine, table
from benchmarks.systems.registry import OURS

BEGIN, END = "<!-- performance:begin -->\n", "<!-- performance:end -->\n"

Found = Mapping[tuple[str, str], Mapping[str, Any]]
"""(benchmark, case) -> our line, with its figures at the top level."""


def lines_of(path: Path) -> list[dict[str, Any]]:
    """The lines of a file; none if it is not there."""
    if not path.exists():
        return []
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def rewritten(text: str, figures: str) -> str:
    """Return the page with `figures` between its markers."""
    before, begin, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    assert begin, f"the page has no {BEGIN.strip()}"
    assert end, f"the page has no {END.strip()}"
    return before + begin + figures + end + after


def headlines(into: Path) -> str:
    """The figures of the README."""
    peers = lines_of(into / "peers.jsonl")
    if not peers:
        return ""
    facts = combined_facts(peers)
    ours = {
        (line["benchmark"], line["case"]): line["numbers"]
        for line in peers
        if line["system"] == OURS and line.get("numbers")
    }
    text = [
        f"Two processes on {facts['cores']} cores of {facts['cpu']}, CPython {facts['python']}:"
    ]
    for benchmark, case, say in HEADLINES:
        if numbers := ours.get((benchmark, case)):
            text.append(f"- {say(numbers)}")
    return "\n".join([text[0], "", *text[1:]]) + "\n"


HEADLINES: Final[Sequence[tuple[str, str, Callable[[Mapping[str, Any]], str]]]] = (
    (
        "throughput",
        "1->1 100 B",
        lambda n: f"{round(n['per_s'], -4):,.0f} messages of 100 bytes a second",
    ),
    (
        "latency",
        "1,000/s",
        lambda n: f"{n['p50_us'] / 1000:.2f} ms from `publish` to the reader (median)",
    ),
    (
        "memberships",
        "1 x 100,000",
        lambda n: f"100,000 joins visible on the other node after {n['seconds']:.1f} s",
    ),
    (
        "kill",
        "owner of 1,000",
        lambda n: (
            f"a killed process and its members gone from the other node after {n['ms']:.0f} ms"
        ),
    ),
)
"""Benchmark, case, and what the README says of it."""


def block(into: Path) -> str:
    """The figures of docs/performance.md, from what is recorded there."""
    peers, growth = lines_of(into / "peers.jsonl"), lines_of(into / "growth.jsonl")
    found = {
        (line["benchmark"], line["case"]): line | line.get("numbers", {})
        for line in lines_of(into / "ours.jsonl") + growth
        if line.get("system", OURS) == OURS and "unfinished" not in line
    }
    text = [*_alone(found), *(_compared(peers) if peers else ())]
    if growth:
        text += ["## Growth", "", machine(combined_facts(growth)), *EXPLAINED, ""]
        text += tables(growth, "###")
    return "\n".join(text[:-1]) + "\n" if text else ""


def _alone(found: Found) -> list[str]:
    rows = [f"| {label} | {value} | `{command}` |" for label, value, command in _shown(found)]
    if not rows:
        return []
    heads = ["| measured | result | `python -m benchmarks.` |", "|---|---|---|"]
    facts = machine(combined_facts([*found.values()]))
    return ["## crdtpubsub alone", "", facts, "", *heads, *rows, ""]


def _compared(peers: Sequence[Mapping[str, Any]]) -> list[str]:
    """The table of all systems, their versions, and why cells are empty."""
    facts = combined_facts(peers)
    lost = [line for line in peers if (line.get("numbers") or {}).get("lost")]
    shown, reasons = table(peers, targets=False)
    return [
        "## Compared with other systems",
        "",
        machine(facts),
        "Versions: " + ", ".join(f"{name} {value}" for name, value in facts["versions"].items()),
        f"`python -m benchmarks.peers`; {_repeats(peers)}, the systems in turn.",
        "No message was lost." if not lost else "Lost messages stand beside the figure.",
        "",
        *shown,
        "",
        "Why a cell is empty:",
        "",
        "| system | measurement | reason |",
        "|---|---|---|",
        *_reasons(reasons),
        "",
    ]


def _reasons(reasons: Sequence[str]) -> list[str]:
    """Group `measurement, system: reason` entries into rows by their reason."""
    measured: dict[tuple[str, str], list[str]] = {}
    for reason in reasons:
        where, _, text = reason.partition(": ")
        what, _, system = where.rpartition(", ")
        measured.setdefault((text, system), []).append(what)
    systems: dict[tuple[str, str], list[str]] = {}
    for (text, system), whats in measured.items():
        systems.setdefault((text, "; ".join(whats)), []).append(system)
    return [f"| {', '.join(names)} | {what} | {text} |" for (text, what), names in systems.items()]


def _repeats(peers: Sequence[Mapping[str, Any]]) -> str:
    several = {len(line["runs"]) for line in peers if len(line.get("runs", ())) > 1}
    if not several:
        return "one run each"
    return f"medians of {' to '.join(map(str, sorted({min(several), max(several)})))} runs"


def _shown(found: Found) -> list[tuple[str, str, str]]:
    """Return the rows that have recorded results."""
    shown = []
    for label, command, say in ROWS:
        try:
            shown.append((label, say(found), command))
        except KeyError:
            continue
    return shown


def _load(found: Found) -> Mapping[str, Any]:
    return found["join_under_load", "1000000 memberships arrive"]


def _bootstrap(found: Found) -> str:
    return f"{_load(found)['bootstrap_s']} s; {_load(found)['peak_rss_mb']:.0f} MB at its peak"


def _join_meanwhile(found: Found) -> str:
    return f"{_load(found)['join_p50_ms']:.2f} / {_load(found)['join_p99_ms']:.2f} ms"


def _turn(found: Found) -> str:
    return f"{_load(found)['io_turn_p99_ms']:.1f} / {_load(found)['io_turn_max_ms']:.1f} ms"


def _kill(found: Found) -> str:
    line = found["kill", "owner of 1,000, 5 nodes"]
    return f"median {line['ms']:.1f} ms, p99 {line['p99_ms']:.1f} ms"


def _stop(found: Found) -> str:
    five, two = found["stop", "owner of 1,000, 5 nodes"], found["stop", "owner of 1,000"]
    spread = [f"{of['ms'] / 1e3:.1f} s, p99 {of['p99_ms'] / 1e3:.1f} s" for of in (five, two)]
    return f"median {spread[0]}; with 2 nodes {spread[1]}"


def _many(found: Found) -> str:
    line = found["join-many", "1 x 100,000"]
    return f"{line['seconds']:.2f} s; the caller pauses {line['pause_ms']:.1f} ms at most"


def _memory(found: Found) -> str:
    own, shared = (
        found["memberships", case]["bytes_each"] for case in ("1 x 100,000", "10,000 x 10 same ids")
    )
    return f"{own:.0f} bytes; {shared:.0f} where clients are in many channels"


def _slow(found: Found) -> str:
    return f"{found['slow_reader', '5 stopped']['ratio_p99']:.2f} times that without them"


def _confirmed(found: Found) -> str:
    line = found["confirmed_under_resets", "1->2, seed 1"]
    wrong = f"{line.get('lost', 0)} lost, {line.get('duplicated', 0)} delivered twice"
    return f"{line['confirmed_per_s']:,}/s; {wrong}"


def _idle(key: str, digits: int) -> Callable[[Found], str]:
    unit = "% of a core" if key == "cpu_percent" else "bytes/s"

    def say(found: Found) -> str:
        values = [found["idle", f"{nodes} nodes"][key] for nodes in (3, 10, 50)]
        return " / ".join(f"{value:.{digits}f}" for value in values) + f" {unit}"

    return say


def _growth_join(found: Found) -> str:
    return f"{found['growth', 'nodes 10']['join_bytes'] / 9:.0f}"


def _heal(found: Found) -> str:
    line = found["growth", "heal of 1000000"]
    heal, whole = (f"{line[key] / 1e3:,.0f} kB" for key in ("heal_bytes", "whole_bytes"))
    return f"{line['heal_s']} s and {heal}; all of it would be {whole}"


def _cut(found: Found) -> str:
    short, long, remembered = (f"{found['growth', case]['resent']:,}" for case in CUTS)
    return f"15 min: {short}; 30 min: {long}; with `forget_after_s=3600`: {remembered}"


def _first_message(found: Found) -> str:
    return f"{found['first_message', '4 subscribers']['read_ms']:.0f} ms"


def _micro(unit: str, *cases: str) -> Callable[[Found], str]:
    def format_cases(found: Found) -> str:
        return " / ".join(f"{found['micro', case][unit]:.3g}" for case in cases) + f" {unit}"

    return format_cases


ROWS: Final[Sequence[tuple[str, str, Callable[[Found], str]]]] = (
    (
        "from `Node()` in a script until 4 peers have read its message",
        "first_message",
        _first_message,
    ),
    (
        "making a client / one with `max_pending=0`",
        "micro",
        _micro("us", "Node.client", "Node.client that is only listed"),
    ),
    (
        "memory of the same",
        "micro",
        _micro("bytes", "memory of a client", "memory of a client that is only listed"),
    ),
    (
        "a join / while another channel is watched",
        "micro",
        _micro("us", "Node.join, alone", "Node.join, another channel is watched"),
    ),
    (
        "route of a known channel / beside 1,000 patterns / of a new channel beside them",
        "micro",
        _micro(
            "us",
            "Engine.route, cached",
            "Engine.route, cached, beside 1000 patterns",
            "Engine.route, new channel, beside 1000 patterns",
        ),
    ),
    ("100,000 joins by `join_many`, until another node sees them", "joins_bulk", _many),
    ("memory of a membership on a node that watches it", "joins_bulk", _memory),
    ("a new node receives 1,000,000 memberships", "join_under_load", _bootstrap),
    ("`join` on that node meanwhile, median / p99", "join_under_load", _join_meanwhile),
    ("its I/O thread is busy without a pause meanwhile, p99 / longest", "join_under_load", _turn),
    ("`SIGKILL` of a process with 1,000 members, until 4 others miss it", "detection", _kill),
    ("`SIGSTOP` of the same process", "detection", _stop),
    ("confirmed messages to 2 nodes while links break", "confirmed_under_resets", _confirmed),
    ("p99 latency of a healthy reader beside 5 stopped ones", "slow_reader", _slow),
    ("bytes on each link for one join, 10 nodes, without TCP headers", "growth", _growth_join),
    ("two halves of 1,000,000 memberships heal after 1 % changed", "growth", _heal),
    ("memberships sent again after a cut of 4,000", "growth", _cut),
    ("traffic of an idle link with 3 / 10 / 50 nodes", "idle", _idle("frame_bytes_per_s_link", 0)),
    ("CPU of an idle node with 3 / 10 / 50 nodes", "idle", _idle("cpu_percent", 2)),
)
"""What was measured, by which benchmark, and the result."""
