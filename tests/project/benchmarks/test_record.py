"""The recorded run, and what the pages show of it."""

import json
from pathlib import Path
from typing import Any

import pytest

from benchmarks import record
from benchmarks.harness.output import build
from benchmarks.report.pages import BEGIN, END, MISSING, filled, rewritten
from benchmarks.report.wording import duration

FACTS: dict[str, Any] = {
    "commit": "abc",
    "python": "3.11",
    "build": "built with PGO",
    "pyzmq": "27",
    "libzmq": "4.3",
    "cpu": "a cpu",
    "cores": 2,
    "date": "2026-01-02",
    "load": [0.1, 0.1, 0.1],
    "versions": {},
}


def write(path: Path, *lines: dict[str, Any]) -> None:
    text = "".join(json.dumps({"facts": FACTS, **line}) + "\n" for line in lines)
    path.write_text(text, "utf-8")


def throughput(system: str, per_s: float) -> dict[str, Any]:
    numbers = {"per_s": per_s, "lost": 0}
    return {
        "benchmark": "throughput",
        "case": "1->1 100 B",
        "system": system,
        "numbers": numbers,
    }


def test_rewrite_replaces_only_the_marked_text() -> None:
    readme = f"before\n{BEGIN}old\n{END}after\n"
    once = rewritten(readme, "new\n")
    assert once == f"before\n{BEGIN}new\n{END}after\n"
    assert rewritten(once, "new\n") == once
    with pytest.raises(AssertionError, match="performance:end"):
        rewritten(f"before\n{BEGIN}old\n", "new\n")


def test_pages_show_recorded_figures_and_a_dash_for_the_others(tmp_path: Path) -> None:
    join = {"benchmark": "join", "case": "seen elsewhere, each 4 ms", "system": "redis-set"}
    write(
        tmp_path / "headlines.jsonl",
        throughput("ours", 499_910.0),
        throughput("redis", 50.0) | {"numbers": {"per_s": 50.0, "lost": 7}},
        throughput("bare-batched", 90.0),
        join | {"numbers": {"join_p50_us": 470.0}},
    )
    heal = {"benchmark": "growth", "case": "heal of 1000000", "heal_s": 0.26, "heal_bytes": 506_141}
    write(tmp_path / "growth.jsonl", heal)
    text = filled("performance.md", tmp_path)
    assert " on 2 cores of a cpu, CPython 3.11 (built with PGO)." in text
    assert "| same work | ours | Redis | bare ZeroMQ |" in text
    assert "| messages/s of 100 B, to one process | 500 k | 50 (**7 lost**) | 90 |" in text
    assert "| until another process sees a join, p50 | - | 470 µs | - |" in text
    assert "crdtpubsub lost 0 messages; redis lost 7." in text
    assert f"any benchmark: {MISSING}." in text
    further = filled("measurements.md", tmp_path)
    assert "| 260 ms, 506 kB |" in further
    assert f"| {MISSING} times the normal |" in further
    rooms = {"benchmark": "workloads", "case": "rooms"}
    write(tmp_path / "everyday.jsonl", throughput("nats", 499_910.0) | rooms)
    row = f"rooms in four processes | {MISSING} | {MISSING} | {MISSING} | 500 k |"
    assert row in filled("performance.md", tmp_path)
    assert f"sends {MISSING} messages" in filled("README.md", tmp_path)


def test_unit_of_a_duration_follows_its_value() -> None:
    shown = [duration(seconds) for seconds in (19.4e-6, 999.7e-6, 0.00264, 0.258, 11.348)]
    assert shown == ["19 µs", "1.0 ms", "2.6 ms", "258 ms", "11 s"]


def test_row_has_one_unit_and_the_verdict_follows_the_figures(tmp_path: Path) -> None:
    case = {"benchmark": "workloads", "case": "presence-paced"}
    redis = case | {"system": "redis", "p50_us": 2640}
    write(tmp_path / "everyday.jsonl", case | {"p50_us": 880}, redis)
    text = filled("performance.md", tmp_path)
    assert f"| 0.88 ms | {MISSING} | {MISSING} | {MISSING} | 2.6 ms |" in text
    assert "880 µs, 3.0× faster than Redis" in text


def test_parts_from_different_interpreters_name_both(tmp_path: Path) -> None:
    write(tmp_path / "everyday.jsonl", throughput("ours", 1.0))
    other = {"benchmark": "calls", "case": "join", "facts": FACTS | {"python": "3.13"}}
    write(tmp_path / "calls.jsonl", other)
    assert {"3.11", "3.13"} <= set(filled("performance.md", tmp_path).split())


@pytest.mark.parametrize(
    ("configure", "main_object", "expected"),
    [
        ("'--enable-optimizations' '--with-lto'", None, "built with PGO and LTO"),
        ("'--enable-optimizations' '--with-lto=no'", b"", "built with PGO"),
        ("'--enable-shared'", b"\0-O2 -flto -fprofile-use\0", "built with PGO and LTO"),
        ("'--enable-shared'", b"\0-O3\0", "no PGO or LTO detected"),
    ],
)
def test_build_is_read_from_the_configuration_and_the_main_object(
    tmp_path: Path, configure: str, main_object: bytes | None, expected: str
) -> None:
    if main_object is not None:
        (tmp_path / "python.o").write_bytes(main_object)
    # Every build defines PGO_PROF_USE_FLAG, whether it uses it or not.
    variables = {"CONFIG_ARGS": configure, "LIBPL": tmp_path, "PGO_PROF_USE_FLAG": "-fprofile-use"}
    assert build(variables) == expected


@pytest.mark.nightly
@pytest.mark.net
def test_failing_part_does_not_lose_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stale = {"benchmark": "slow_reader", "case": "5 stopped", "ratio_p99": 1.23}
    write(tmp_path / "slow_reader.jsonl", stale)
    write(tmp_path / "headlines.jsonl", throughput("ours", 50.0))
    monkeypatch.setenv("BENCH_COMMIT", "abc")
    monkeypatch.setitem(record.PARTS, "slow_reader", "slow_reader --no-such-option")
    argv = ["record", "--quick", "--only", "slow_reader,first_message", "--into", str(tmp_path)]
    monkeypatch.setattr("sys.argv", argv)
    assert record.main() == 1
    output = capsys.readouterr()
    assert "--only slow_reader\n" in output.err
    assert f"| {MISSING} times the normal |" in output.out
    assert "read_ms" in (tmp_path / "first_message.jsonl").read_text("utf-8")
    assert "| 50 |" in output.out


def test_quick_run_does_not_overwrite_the_recorded_one(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(record, "RECORDED", tmp_path)
    monkeypatch.setattr("sys.argv", ["record", "--quick"])
    with pytest.raises(SystemExit):
        record.main()
    assert "--quick needs --into" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        ("--pages", []),
        ("--only headlines,details", ["headlines", "details"]),
    ],
)
def test_options_select_their_parts(arguments, parts, tmp_path, monkeypatch):
    ran = []
    monkeypatch.setenv("BENCH_COMMIT", "abc")
    monkeypatch.setattr("sys.argv", ["record", "--into", str(tmp_path), *arguments.split()])
    monkeypatch.setattr(record, "run_part", lambda part, *_, **__: ran.append(part) or True)
    assert (record.main(), ran) == (0, parts)
