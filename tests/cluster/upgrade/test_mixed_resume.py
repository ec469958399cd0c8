"""First messages and link resets in a cluster with nodes of all earlier releases."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.cluster import ROOT, Cluster, Process, equals, until
from tests.support.coroutines import async_test
from tests.support.releases import RELEASES, RELEASES_0_1, unpack_release

pytestmark = [pytest.mark.net, pytest.mark.timeout(120)]

RESETS: Final = 3
BURST: Final = 2000


class Mixed(Cluster):
    """A process that is named after a release runs the code of that release."""

    def __init__(self, packages: dict[str, Path]) -> None:
        super().__init__(flags=())
        self.packages = packages

    def make(self, name: str) -> Process:
        process = super().make(name)
        if name in self.packages:
            process.wrapper = ("env", "-C", str(self.packages[name]), f"PYTHONPATH={ROOT}")
        return process


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return {commit: unpack_release(commit, tmp_path_factory) for commit in RELEASES}


async def assert_understood_everything(process: Process) -> None:
    counters = await process.ask("stats")
    assert ("publications_resent" in counters) == (process.name not in RELEASES_0_1)
    assert not counters.get("frames_malformed"), process
    assert not counters.get("records_unknown"), process


@pytest.mark.slow
@async_test
async def test_first_message_reaches_subscribers_on_all_releases(packages: dict[str, Path]) -> None:
    """Each node is the only seed once, so that the script finds the others through it."""
    async with Mixed(packages) as cluster:
        processes = await cluster.start_all(*RELEASES, "current")
        for process in processes:
            await process.join("room", "reader")
        for seed in processes:
            script = await cluster.start(
                f"script-{seed.name}", seeds=[seed.endpoint], first=["room", seed.name]
            )
            await script.close()
        for process in processes:
            await equals(partial(process.ask, "got"), {"reader": [*RELEASES, "current"]})
            await assert_understood_everything(process)


@pytest.mark.nightly
@async_test
async def test_resets_repeat_nothing_between_releases(packages: dict[str, Path]) -> None:
    """Messages from or to version 0.1.0 may be lost. The others all arrive."""
    async with Mixed(packages) as cluster:
        processes = await cluster.start_all(*RELEASES, "current", "other")
        publishers = processes[:-1]
        for process in processes:
            for publisher in publishers:
                await process.join(publisher.name, publisher.name)
        await cluster.settle(*processes)

        async def read(process: Process, publisher: Process) -> list[int]:
            numbers: list[int] = (await process.ask("got")).get(publisher.name, [])
            return numbers

        async def has_read(process: Process, publisher: Process, number: int) -> bool:
            return max(await read(process, publisher), default=-1) >= number

        for first in range(0, RESETS * BURST, BURST):
            bursts = asyncio.gather(
                *(p.ask("count_up", channel=p.name, first=first, count=BURST) for p in publishers)
            )
            await until(partial(has_read, processes[-1], publishers[-1], first))
            for process in processes:
                await process.proxy.drop(cluster.processes)
            await bursts
            await cluster.meshed(*processes)
            await cluster.settle(*processes)
        last = RESETS * BURST
        for publisher in publishers:
            await publisher.ask("count_up", channel=publisher.name, first=last, count=1)
            for process in processes:
                await until(partial(has_read, process, publisher, last))
                numbers = await read(process, publisher)
                assert numbers == sorted(set(numbers)), f"{publisher.name} to {process.name}"
                if {process.name, publisher.name}.isdisjoint(RELEASES_0_1):
                    assert numbers == [*range(last + 1)], f"{publisher.name} to {process.name}"
        for process in processes:
            await assert_understood_everything(process)
