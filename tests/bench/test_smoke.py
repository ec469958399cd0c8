"""Each benchmark runs, at its smallest: its `main`, real nodes, real processes."""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from importlib import import_module
from multiprocessing import forkserver
from typing import Any

import pytest

import benchmarks.__main__ as all_of_them
from benchmarks import growth, micro
from crdtpubsub import fast

pytestmark = pytest.mark.net

SHARDED = ("--sharded", "--quick")

QUICK: dict[str, tuple[str, ...]] = {
    "publish_throughput": (
        *("--repeat", "1", "--messages", "300"),
        *("--receivers", "1", "--payload-bytes", "100"),
    ),
    "publish_latency": ("--repeat", "1", "--messages", "50"),
    "join_visible": ("--repeat", "1", "--rounds", "3", "--pace-ms", "1"),
    "joins_bulk": ("--joins", "200"),
    "join_under_load": ("--memberships", "2000"),
    "slow_reader": ("--messages", "50"),
    "idle": ("--nodes", "2", "--seconds", "0.2"),
    "member_set": ("--channels", "3", "--clients", "10"),
    "confirmed_under_resets": ("--messages", "300", "--receivers", "1"),
    "detection": ("--kills", "1", "--silences", "0"),
    "cluster_size": ("--nodes", "3", "--batch", "2", "--killed-of", "4"),
    "failure_traffic": ("--nodes", "8"),
    "micro": ("--repeat", "1"),
    "channel_layers": (
        *("--repeat", "1", "--consumers", "3", "--messages", "40"),
        *("--calls", "3", "--layers", "ours"),
    ),
    "first_message": ("--repeat", "1", "--subscribers", "1"),
    "files_passed": ("--repeat", "2"),
    "growth": ("--quick", "--heal", "0", "--cut", "0"),  # a silence is waited for nightly
    "browsers": (*("--repeat", "1", "--browsers", "3", "--rounds", "2", "--connections", "3"),),
    "socketio_managers": ("--repeat", "1", "--emits", "50", "--servers", "2"),
}
LONGER: dict[str, tuple[str, ...]] = {
    "publish_throughput": ("--repeat", "1", "--messages", "900"),
    "detection": ("--kills", "1", "--silences", "1"),
    "idle": ("--nodes", "10", "--seconds", "2"),
    "confirmed_under_resets": ("--messages", "20000", "--reset-every-s", "0.5"),
    "growth": (
        *("--nodes", "5", "--simulated", "4", "10", "--channels", "10", "1000", "--idle-s", "1"),
        *("--members", "1000", "3000", "--churn", "10", "1000", "--heal", "20000", "--cut", "400"),
    ),
}


@pytest.fixture(scope="module", autouse=True)
def _small() -> Iterator[None]:
    patch = pytest.MonkeyPatch()
    patch.setattr(growth, "SETTLED_S", 0.1)
    patch.setattr(growth, "CHURN_S", 0.1)
    patch.setattr(micro, "SMALLER", 100)
    yield
    patch.undo()
    forkserver._forkserver._stop()  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", QUICK)
def test_benchmark_runs_and_prints_its_lines(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for line in lines_of(name, QUICK[name], monkeypatch, capsys):
        assert line["benchmark"] == name
        assert line["facts"]["python"]
        assert not any(line.get(key) for key in ("lost", "refused", "missing", "disordered"))


def test_full_and_sharded_scopes_are_compared(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    held, spread = lines_of("growth", SHARDED, monkeypatch, capsys)
    assert held["sharded_mb"] < held["full_mb"]
    assert spread["sharded_first_bytes_join"] < spread["full_first_bytes_join"]
    assert spread["sharded_second_frames_join"] <= 0.01


@pytest.mark.nightly
@pytest.mark.parametrize("name", LONGER)
def test_other_cases_of_a_benchmark_run(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert lines_of(name, LONGER[name], monkeypatch, capsys)


@contextmanager
def process_state_restored() -> Iterator[None]:
    """Undo what a benchmark sets for its whole process, which later tests share."""
    enabled, tracer, thread_tracer = fast.enabled, sys.gettrace(), threading.gettrace()
    try:
        yield
    finally:
        fast.enabled = enabled
        sys.settrace(tracer)
        threading.settrace(thread_tracer)


def lines_of(
    name: str,
    arguments: Sequence[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> list[dict[str, Any]]:
    monkeypatch.setattr("sys.argv", [name, *arguments])
    exits = pytest.raises(SystemExit) if name == "confirmed_under_resets" else nullcontext()
    with process_state_restored(), exits as end:
        assert not import_module(f"benchmarks.{name}").main()
    assert end is None or not end.value.code
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert lines
    return lines


def test_every_benchmark_is_tested() -> None:
    assert set(QUICK) >= set(all_of_them.ALL)
