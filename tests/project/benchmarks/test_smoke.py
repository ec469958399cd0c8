"""Each benchmark runs, at its smallest: its `main`, real nodes, real processes."""

import json
import shutil
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import count
from multiprocessing import forkserver
from pathlib import Path
from typing import Any

import pytest

import benchmarks
from benchmarks import detection, growth, growth_sharded, micro, publish_throughput
from benchmarks.harness import namespace
from benchmarks.harness.board import Board
from benchmarks.harness.output import ROOT
from benchmarks.suite import BENCHMARKS
from benchmarks.systems.registry import SYSTEMS
from benchmarks.workload.cases import CASES
from tests.conftest import NIGHTLY

wide = pytest.importorskip("benchmarks.wide_cases.cases", reason="pydantic is not installed")

pytestmark = pytest.mark.net

Run = Callable[[str, str], list[dict[str, Any]]]

LONGER = {
    "publish_throughput": "--repeat 1 --only ours --receivers 4 --payload-bytes 4096",
    "connections": "--quick --warm --no-pipes-too",
    "joins_bulk": "--joins 200 --tracemalloc",
    "detection": "--kills 1 --silences 1",
    "confirmed_under_resets": "--messages 20000 --reset-every-s 0.5",
    "growth": "--nodes 5 --idle-s 1 --heal 20000",
}


@pytest.fixture(scope="module", autouse=True)
def _small() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(namespace.VARIABLE, "0")  # entering one would replace this process
        patch.setattr(detection, "MEMBERS", 10)
        patch.setattr(growth, "SETTLED_S", 0.1)
        patch.setattr(micro, "SMALLER", 100)
        patch.setattr(publish_throughput, "WARM", 50)
        patch.setattr(publish_throughput, "RUN_S", 0.05)
        yield
    forkserver._forkserver._stop()  # noqa: SLF001


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs a benchmark, checks its lines, and returns them."""

    def run(name: str, arguments: str) -> list[dict[str, Any]]:
        monkeypatch.setattr("sys.argv", [name, *arguments.split()])
        exit_code = import_module(f"benchmarks.{name}").main()
        output = capsys.readouterr()
        assert not exit_code, output
        lines = [json.loads(line) for line in output.out.splitlines()]
        assert lines
        for line in lines:
            assert line["facts"]["python"]
            assert "unfinished" not in line
            assert not any(line.get("numbers", line).get(key) for key in ("lost", "disordered"))
        return lines

    return run


@pytest.mark.parametrize("name", BENCHMARKS if NIGHTLY else ["micro", "publish_latency"])
def test_benchmark_runs_at_its_smallest(name: str, run: Run) -> None:
    for line in run(name, "--quick"):
        assert "system" in line if BENCHMARKS[name].compared else line["benchmark"] == name


@pytest.mark.nightly
def test_full_and_sharded_scopes_are_compared(run: Run) -> None:
    held, spread = run("growth", "--sharded 10")
    assert held["sharded_mb"] < held["full_mb"]
    assert spread["sharded_first_bytes_join"] < spread["full_first_bytes_join"]
    assert spread["sharded_second_frames_join"] <= 0.01


def test_join_costs_exclude_idle_cpu_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # With this clock, a period with joins costs as much as an idle one.
    monkeypatch.setattr(growth_sharded, "process_time", count().__next__)
    ((_, costs),) = growth_sharded.spread([2])
    assert costs["full_first_cpu_us_join"] == costs["sharded_first_cpu_us_join"] == 0
    assert costs["full_first_bytes_join"] > 0


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", LONGER)
def test_benchmark_runs_its_other_cases(name: str, run: Run) -> None:
    run(name, LONGER[name])


@pytest.mark.nightly
@pytest.mark.parametrize("system", ["pg", "redis", "nats", "zenoh"])
@pytest.mark.outside
def test_installed_system_runs_the_latency_question(system: str, run: Run) -> None:
    if missing := SYSTEMS[system].missing():
        pytest.skip(f"{', '.join(missing)} is not installed: {SYSTEMS[system].get}")
    _, line = run("publish_latency", f"--only {system} --repeat 1 --messages 50")
    assert line["numbers"]["samples"] == 50


@pytest.mark.parametrize("case", CASES if NIGHTLY else ["rpc"])
def test_workload_runs_on_the_installed_systems(case, run):
    ours, *rivals = run("workloads", f"--cases {case} --repeat 1 --scale 0.002")
    assert ours["numbers"]["cpu_us"] > ours["numbers"]["rank0_us"] > 0
    for rival in rivals:
        ratio = ours["numbers"]["cpu_us"] / rival["numbers"]["cpu_us"]
        assert ours["ratios"][rival["system"]]["cpu_us"] == round(ratio, 3)
        assert (rival["numbers"]["broker_us"] > 0) != rival["system"].startswith("ours-")


@pytest.mark.parametrize("case", wide.CASES if NIGHTLY else ["dataclass"])
def test_wide_case_is_compared_with_its_better_rival(case, run):
    lines = run("wide", f"--cases {case} --repeat 1 --scale 0.002")
    numbers = {line["system"]: line["numbers"] for line in lines if line["case"] == case}
    ours = numbers["ours"]
    assert ours["cpu_us"] == pytest.approx(ours["rank0_us"] + ours["others_us"], abs=0.001)
    if rivals_us := [numbers[name]["cpu_us"] for name in wide.RIVALS if name in numbers]:
        assert ours["cpu_ratio"] == round(ours["cpu_us"] / min(rivals_us), 3)
        assert lines[-1]["cpu_ratio"] == ours["cpu_ratio"]


def test_workload_fails_on_another_tree_that_alters_messages(tmp_path, monkeypatch, capsys):
    package = shutil.copytree(ROOT / "crdtpubsub", tmp_path / "crdtpubsub")
    with (package / "_api" / "node.py").open("a") as file:
        file.write("Node.publish = lambda self, to, _: ScopeBase.publish(self, to, {'n': 0})\n")
    argv = f"workloads --cases rooms --only ours --repeat 1 --scale 0 --tree broken={tmp_path}"
    monkeypatch.setattr("sys.argv", argv.split())
    assert import_module("benchmarks.workloads").main() == 1
    ours, broken = map(json.loads, capsys.readouterr().out.splitlines())
    assert ours["numbers"]["operations"] == 8
    assert broken["reason"].endswith("must be (2, 1), got (2, 0)")


@pytest.mark.parametrize("delivered", [[1, 2], [0, 0, 1, 2], [0, 1, 1]])
def test_board_detects_lost_and_repeated_messages(delivered, tmp_path):
    for number in delivered:
        Board(tmp_path, 2, rank=number % 2).add(number)
    with pytest.raises(ValueError, match=rf"got \({len(delivered)}, {sum(delivered)}\)"):
        Board(tmp_path, 2).check(range(3), 1)


@pytest.mark.slow
def test_every_runnable_module_is_listed() -> None:
    modules = Path(benchmarks.__file__).parent.glob("*.py")
    runnable = {path.stem for path in modules if "\ndef main(" in path.read_text("utf-8")}
    assert runnable == {*BENCHMARKS, "__main__", "peers", "record"}
    for name in runnable - {"__main__", "record"}:  # those two start the others
        assert (
            (ROOT / "benchmarks" / f"{name}.py").read_text("utf-8").endswith("run_command(main)\n")
        )
