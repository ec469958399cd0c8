"""A secret is changed while the cluster works; real processes."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any, Final

import pytest

from tests.conftest import NIGHTLY
from tests.support.coroutines import async_test
from tests.support.processes.cluster import WAIT_S, Cluster, Process, until

pytestmark = [pytest.mark.net, pytest.mark.timeout(180), pytest.mark.slow]

OLD: Final = "the old secret of this cluster"
NEW: Final = "the new secret of this cluster"
NAMES: Final = ("a", "b", "c", "d", "e")[: 5 if NIGHTLY else 3]
ROLL: Final = ([OLD, NEW], [NEW, OLD], [NEW])


class Watch:
    """Checks on every running node that a member stays in the room until its node restarts.

    It uses watch events, so that no short absence is missed.
    """

    def __init__(self) -> None:
        self.ended: dict[Process, Counter[str]] = {}  # expected departures, by observer
        self.told = 0
        self.lost: list[str] = []

    async def begins(self, process: Process) -> None:
        """It lists everybody from now on."""
        self.ended[process] = Counter()
        await process.ask("follow", channel="room")

    async def restarts(self, process: Process) -> None:
        """Expect every other node to report this process's end exactly once."""
        await self.ends(process)
        for ended in self.ended.values():
            ended[process.name] += 1

    async def ends(self, process: Process) -> None:
        """Compare the reported departures with the expected ones."""
        due, left, told = self.ended.pop(process), Counter[str](), list[Any]()

        async def all_reported() -> bool:
            nonlocal left, told
            told = await process.ask("changes")
            left = Counter(name for what, names, *_ in told if what == "left" for name in names)
            return told[:1] == [["snapshot", sorted(NAMES)]] and left >= due

        try:
            await until(all_reported)
        except AssertionError as error:
            raise AssertionError(f"{process} was told {told}; due: {due}") from error
        self.told += due.total()
        self.lost += [f"{process} lost {name}" for name in (left - due).elements()]


async def all_arrived(processes: list[Process]) -> bool:
    """Everybody sees a member of everybody."""
    everybody = {(process.name, process.name) for process in processes}
    return all([await process.sees("room") == everybody for process in processes])


@pytest.mark.nightly
@async_test
async def test_a_rolling_rotation_loses_no_member() -> None:
    async with Cluster() as cluster:
        processes = await cluster.start_all(*NAMES, secret=OLD)
        for process in processes:
            await process.join("room", process.name)
        await until(lambda: all_arrived(processes))
        watch = Watch()
        for process in processes:
            await watch.begins(process)
        slowest_s = 0.0
        for secrets in ROLL:
            for process in processes:
                await watch.restarts(process)
                await process.close()
                others = [other.endpoint for other in processes if other is not process]
                await process.start(others, secret=secrets)
                await process.join("room", process.name)
                slowest_s = max(slowest_s, await until(lambda: all_arrived(processes)))
                await watch.begins(process)
        for process in processes:
            await watch.ends(process)
        print(
            f"{watch.told} times told of a restart, lost: {len(watch.lost)}; "
            f"slowest to be seen by all again: {slowest_s:.2f} s"
        )
        assert watch.lost == []
        assert watch.told == len(ROLL) * len(NAMES) * (len(NAMES) - 1)

        # The rotation is over: a node without the new secret is rejected.
        late = await cluster.start("x", seeds=[p.endpoint for p in processes], secret=OLD)
        await late.join("room", "x")

        async def refused() -> bool:
            counters = await late.ask("stats")
            return bool(counters["transport_handshakes_failed"] >= 3 * len(processes))

        await until(refused)
        assert await late.ask("peers") == []
        assert await late.clients("room") == {"x"}
        assert await all_arrived(processes)


@async_test
async def test_handshakes_are_checked_while_the_application_is_blocked(tmp_path: Path) -> None:
    """The node, its sockets and its ZAP handler run in threads that no event loop holds up."""
    async with Cluster() as cluster:
        busy = await cluster.start("busy", secret=NEW)
        await busy.join("room", "ann")
        go_on = tmp_path / "go on"
        stall = asyncio.create_task(
            busy.ask("stall_until", path=str(go_on), patience_s=10 * WAIT_S)
        )
        holder = await cluster.start("holder", seeds=[busy.endpoint], secret=NEW)
        await until(lambda: holder.clients("room"))
        stranger = await cluster.start("stranger", seeds=[busy.endpoint], secret=OLD)

        async def refused() -> bool:
            return bool((await stranger.ask("stats"))["transport_handshakes_failed"])

        await until(refused)
        assert not stall.done()
        go_on.touch()
        await stall
        assert await stranger.ask("peers") == []
        assert stranger.id not in await busy.linked()
        assert await busy.linked() == {holder.id}
