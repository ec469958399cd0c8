"""`crdtpubsub bench`: two real processes, every message counted."""

import asyncio
import json
import signal
from pathlib import Path

import pytest

from crdtpubsub._util import system
from crdtpubsub.cli import bench_child
from crdtpubsub.cli.__main__ import main
from tests.cli.helpers import UNUSABLE_SETTINGS, run_process, running, wait_gone
from tests.support.coroutines import async_test
from tests.support.nodes import wait_until
from tests.support.systems import needs_linux, short_directory
from tests.support.waiting import until

net = pytest.mark.net


@pytest.mark.slow
@net
def test_every_message_is_counted(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "--messages", "2000", "--size", "64", "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert said.pop("seconds") > 0
    assert said.pop("bytes_per_s") >= said.pop("messages_per_s") > 0
    assert said == {
        "messages": 2000, "size_bytes": 64, "lost": 0, "refused": 0, "disordered": 0,
    }  # fmt: skip


@pytest.mark.slow
@net
def test_cli_bench_prints_one_line() -> None:
    with short_directory() as world:
        done = run_process(world, "bench", "--messages", "500", **UNUSABLE_SETTINGS)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("500 messages of 128 B from one process to another: ")
    assert done.stdout.endswith(", 0 lost\n")
    assert "msgs/sec" in done.stdout


@net
@async_test
async def test_slow_start_of_the_sender_is_no_loss(monkeypatch):
    reports = {}
    monkeypatch.setattr(bench_child, "_report", reports.update)
    async with asyncio.TaskGroup() as tasks:
        with monkeypatch.context() as impatient:
            impatient.setattr(bench_child, "STALLED_S", 0.01)
            receiver = tasks.create_task(bench_child._receive("bench", 3))
            await until(lambda: reports)
            await asyncio.sleep(0.1)  # the start of the sender
        sender = tasks.create_task(bench_child._send("bench", 3, 8, reports["endpoint"]))
        await until(lambda: "disordered" in reports)
        receiver.cancel()
        sender.cancel()
    assert reports["received"] == 3


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def threads(pid: int) -> int:
    return len(list(Path(f"/proc/{pid}/task").iterdir()))


@pytest.mark.nightly
@net
@pytest.mark.parametrize("how", [signal.SIGINT, system.KILL_SIGNAL])
@needs_linux("/proc")
def test_no_process_outlives_a_bench_that_was_ended(how: signal.Signals) -> None:
    with (
        short_directory() as world,
        running(world, "bench", "--messages", "100000000") as bench,
    ):
        pid = bench.process.pid
        # A child that has a second thread has fully started its node.
        wait_until(
            lambda: len([child for child in children(pid) if threads(child) > 1]) == 2, timeout=20
        )
        started = children(pid)
        code, out, err = bench.end(how)
        assert (code, out, err) == (130 if how is signal.SIGINT else -how, "", "")
        wait_gone(started)


@pytest.mark.parametrize("option", [["--messages", "0"], ["--size", "7"], ["--size", "x"]])
def test_limits_exit_with_2(option: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as left:
        main(["bench", *option])
    assert left.value.code == 2
    assert "usage: crdtpubsub" in capsys.readouterr().err
