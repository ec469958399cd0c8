"""The harness and the table of `benchmarks.peers`, without processes."""

import json
from dataclasses import replace
from typing import Any

from benchmarks.harness.question import combined, run_case
from benchmarks.harness.roles import channels_of, rows_of
from benchmarks.harness.stats import percentile
from benchmarks.peers import QUESTIONS
from benchmarks.report.table import DETAILS, HEADLINES, summary
from benchmarks.report.wording import number
from benchmarks.systems.pg import term
from benchmarks.systems.registry import FLOORS, OURS, SYSTEMS


def line(system: str, **more: Any) -> dict[str, Any]:
    return {"benchmark": "throughput", "case": "1->1 100 B", "system": system, **more}


def test_percentiles_are_nearest_ranks() -> None:
    assert percentile([5.0, 1.0, 4.0, 2.0, 3.0], 50) == 3.0
    assert percentile(list(range(1, 101)), 99) == 99
    assert percentile([7.0], 99) == 7.0


def test_combined_takes_medians_and_sums_losses() -> None:
    rows = [
        {"per_s": 10.0, "lost": 1.0},
        {"per_s": 30.0, "lost": 0.0},
        {"per_s": 20.0, "lost": 2.0},
    ]
    assert combined(rows) == {"per_s": 20.0, "lost": 3.0}
    assert combined([{"seconds": 1.0}, {"seconds": None}]) == {"seconds": None}


def test_number_formatting() -> None:
    shown = [number(n) for n in (0.123456, 12.34, 99.7, 999.6, 9_949, 986_543)]
    assert shown == ["0.12", "12", "100", "1,000", "9,949", "987 k"]


def test_table_shows_losses_disorder_and_unfinished_runs() -> None:
    lines = [
        line(OURS, numbers={"per_s": 500_000.0, "lost": 0.0, "disordered": 2.0}),
        line("bare-batched", numbers={"per_s": 1_000_000.0, "lost": 0.0}),
        line("zenoh", numbers={"per_s": 400_000.0, "lost": 7.0}),
        line("pg", numbers={"per_s": None}, unfinished="45000 after 60 s"),
    ]
    cells = "| 500 k (**2 disordered**) | 400 k (**7 lost**) | **not done** | 1.0 M |"
    assert f"100 B, to one process {cells}" in summary(lines, HEADLINES)


def test_async_for_is_compared_with_the_throughput_of_the_others() -> None:
    lines = [
        line(OURS, numbers={"per_s": 900.0}),
        line("zenoh", numbers={"per_s": 500.0}),
        line(OURS, benchmark="plain-loop", numbers={"per_s": 400.0}),
        line("zenoh", benchmark="plain-loop", reason="see throughput"),
    ]
    row = "| messages/s of 100 B, to one process that reads with `async for` | 400 | 500 |"
    assert row in summary(lines, HEADLINES)


def test_table_rows_refer_to_known_cases() -> None:
    for row in (*HEADLINES, *DETAILS):
        assert row.case in QUESTIONS[row.question].cases
        assert row.floor in FLOORS
    for question in QUESTIONS.values():
        assert set(question.slow) < set(question.cases)


def test_every_unsupported_question_has_a_reason() -> None:
    for system in SYSTEMS.values():
        assert {key.partition(",")[0] for key in system.cannot} <= set(QUESTIONS)
        assert all(system.cannot.values())
    gone = [s.name for s in SYSTEMS.values() if s.missing() and not s.get]
    assert gone == []


def test_failing_system_does_not_abort_the_run() -> None:
    def breaks(system: str, *args: object) -> dict[str, float | None]:
        if system == "bare":
            raise RuntimeError("first line\nit broke")
        return {"ms": 1.0}

    question = replace(QUESTIONS["join"], measure=breaks)
    ours, bare, batched = run_case(question, "seen elsewhere", (), [OURS, *FLOORS], 3)
    assert ours["numbers"] == {"ms": 1.0}
    assert bare["failed"]
    assert bare["reason"] == "failed: it broke"
    assert batched["reason"] == SYSTEMS["bare-batched"].cannot["join"]
    assert not batched["failed"]
    assert json.loads(json.dumps(ours)) == ours


def test_our_line_has_the_ratios_to_the_baseline() -> None:
    def measure(system: str) -> dict[str, float]:
        return {"ms": 3.0 if system == OURS else 2.0, "lost": 0}

    ours, _ = run_case(replace(QUESTIONS["join"], measure=measure), "a case", (), [OURS, "bare"], 1)
    assert ours["ratios"] == {"bare": {"ms": 1.5}}


def test_erlang_term_encoding() -> None:
    assert term(["subscriber", [], [1, 0.5, None]]) == '[<<"subscriber">>,[],[1,0.5,none]]'
    assert term({"ten": 10}) == '[{<<"ten">>,10}]'


def test_membership_rows_match_their_shape() -> None:
    assert len(rows_of([3, 4])) == 12
    assert {channel for channel, _ in rows_of([3, 4])} == set(channels_of([3, 4]))
    assert len({client for _, client in rows_of([3, 4], shared=True)}) == 4
