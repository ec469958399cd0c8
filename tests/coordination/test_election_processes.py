"""Elections among real processes. Each job writes to a journal when it begins and ends."""

import asyncio
import os
import re
import signal
import tempfile
from contextlib import asynccontextmanager
from multiprocessing import forkserver
from pathlib import Path
from time import monotonic

import pytest

from benchmarks.harness.processes import Child
from tests.conftest import scaled
from tests.coordination.election_worker import record, work
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.ports import free_port
from tests.support.processes.cluster import suspend

pytestmark = [pytest.mark.net, pytest.mark.slow]

WAIT_S = 60.0
LONG_S = 600.0
"""A grace period that outlasts every wait of a test."""


@pytest.fixture(scope="module", autouse=True)
def _fork_server():
    yield
    forkserver._forkserver._stop()  # noqa: SLF001


class Workers:
    def __init__(self, directory):
        self.directory = directory
        self.ids = {}
        Path(directory, "journal").touch()

    async def start(self, count, *, sharded=None, grace_s=0.0, **options):
        """Start so many workers in the same millisecond."""
        created = []
        for _ in range(count):
            child = Child(work, self.directory, options, grace_s, sharded)
            self.ids[child] = await child.receive_async()
            created.append(child)
        start_at = monotonic() + 0.02
        for child in created:
            child.send(start_at)
        return created

    async def ask(self, child, command="state"):
        child.send(command)
        return await child.receive_async()

    async def leader(self, *among):
        """Return the leader on which these agree, if its job runs."""
        named = {(await self.ask(child))["leader"] for child in among}
        leader = next((x for x in among if named == {self.ids[x]}), None)
        return leader if leader and self.events(leader)[-1:] == ["begin"] else None

    async def elected(self, *among):
        async with asyncio.timeout(WAIT_S):
            while (leader := await self.leader(*among or self.ids)) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return leader

    async def until(self, child, event):
        await until(lambda: self.events(child)[-1:] == [event], timeout=WAIT_S, poll_s=0.02)

    def kill(self, child):
        del self.ids[child]
        if self.events(child)[-1:] == ["begin"]:
            record(self.directory, child.pid, "end")
        child.process.kill()
        child.process.join()

    def journal(self):
        """Return the events in the order of the machine's monotonic clock."""
        rows = map(str.split, Path(self.directory, "journal").read_text("ascii").splitlines())
        return [(int(pid), event) for _, pid, event in sorted(rows, key=lambda row: float(row[0]))]

    def events(self, child):
        return [event for pid, event in self.journal() if pid == child.pid]

    def log(self, child):
        return Path(self.directory, f"{child.pid}.log").read_text("utf-8")

    async def until_hidden(self, *among):
        """Wait until none of these sees a leader."""
        async with asyncio.timeout(WAIT_S):
            while any([(await self.ask(x))["leader"] for x in among]):  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    def assert_one_after_the_other(self, *leaders):
        expected = [(leader.pid, event) for leader in leaders for event in ("begin", "end")]
        assert self.journal() == expected[:-1]


@asynccontextmanager
async def workers():
    with tempfile.TemporaryDirectory(prefix="el-") as directory:
        made = Workers(directory)
        try:
            yield made
        finally:
            for child in [*made.ids]:
                made.kill(child)


def _options(discovery):
    if discovery != "seed":
        return {"sharded": True if discovery == "sharded" else None}
    port = free_port(10)
    return {"bind": f"tcp://127.0.0.1:{port}-{port + 9}", "seeds": [f"tcp://127.0.0.1:{port}"]}


@pytest.mark.nightly
@pytest.mark.parametrize("discovery", ["host", "seed", "sharded"])
@async_test
async def test_ten_workers_that_start_at_once_have_one_leader(discovery):
    for _ in range(scaled(1)):
        async with workers() as fleet:
            await fleet.start(10, **_options(discovery))
            fleet.assert_one_after_the_other(await fleet.elected())


@pytest.mark.parametrize("sharded", [None, pytest.param(True, marks=pytest.mark.nightly)])
@async_test
async def test_stopped_leader_does_not_act_when_it_wakes(sharded):
    async with workers() as fleet:
        started = await fleet.start(3, sharded=sharded)
        old = await fleet.elected()
        answer = asyncio.create_task(fleet.ask(old, "stop"))
        new = await fleet.elected(*[x for x in started if x is not old])
        woken_at = monotonic()
        os.kill(old.pid, signal.SIGCONT)
        assert await answer is False
        await fleet.until(old, "end")
        assert (await fleet.ask(old))["resumed_at"] < woken_at
        assert await fleet.elected() is new
        assert fleet.journal() == [(old.pid, "begin"), (new.pid, "begin"), (old.pid, "end")]


# ---------------------------------------------------------------- grace periods


@pytest.mark.parametrize("sharded", [None, pytest.param(True, marks=pytest.mark.nightly)])
@async_test
async def test_others_wait_for_a_stopped_leader_but_not_for_a_killed_one(sharded):
    async with workers() as fleet:
        started = await fleet.start(3, sharded=sharded, grace_s=LONG_S)
        old = await fleet.elected()
        others = [x for x in started if x is not old]
        suspend(old.pid)
        await fleet.until_hidden(*others)
        await asyncio.sleep(1)  # the rest of the pause, in which they could elect
        os.kill(old.pid, signal.SIGCONT)
        assert await fleet.elected() is old
        fleet.kill(old)
        fleet.assert_one_after_the_other(old, await fleet.elected())


@pytest.mark.nightly
@async_test
async def test_leader_keeps_its_job_through_c_calls():
    async with workers() as fleet:
        await fleet.start(3, grace_s=12)
        old = await fleet.elected()
        for _ in range(3):  # together they exceed the grace period
            assert await fleet.ask(old, [6.0]) is True
            await asyncio.sleep(2)  # the break between the calls, without which they add up
            assert await fleet.elected() is old
        fleet.assert_one_after_the_other(old)
        assert "no longer leads" not in fleet.log(old)


@pytest.mark.parametrize(
    ("graces", "cause"),
    [
        ([0], "this candidate has grace_s=0"),
        pytest.param([LONG_S, 2], "another candidate has grace_s=2", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_restart_after_a_c_call_is_logged(graces, cause):
    async with workers() as fleet:
        for grace_s in graces:
            await fleet.start(1, grace_s=grace_s)
            old = await fleet.elected()
        assert await fleet.ask(old, [2.6]) is False
        await until(lambda: "no longer leads election:cron" in fleet.log(old), timeout=WAIT_S)
        pause = re.search(rf"for ([0-9.]+) s, as during a C call .* {cause}\.", fleet.log(old))
        assert pause is not None
        assert float(pause[1]) >= 2.6
