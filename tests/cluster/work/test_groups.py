"""Work shared by real processes, one of which is killed in the middle."""

import asyncio
from collections import Counter
from itertools import cycle
from pathlib import Path
from unittest.mock import ANY

import pytest

from crdtpubsub._protocol.delivery.jobs.table import RETRY_DELAY_S
from tests.cluster.journalling import Journalling
from tests.conftest import scaled
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, Process, until

JOBS = 1200
SOME = 600
MANY = scaled(12_000)
BATCH = 2000
KILLS_MIN = 5


async def jobs_of(process: Process) -> dict[str, list[int]]:
    got: dict[str, list[int]] = await process.ask("got")
    return got


@pytest.mark.nightly
@async_test
async def test_many_jobs_each_once_and_spread_evenly() -> None:
    async with Cluster() as cluster:
        a, *homes = await cluster.start_all("a", "b", "c", "d")
        for home in homes:
            await home.ask("join", channel="jobs", client="w", queue="workers")
            await home.ask("join", channel="jobs", client="x", queue="workers")
        await a.ask("wait_for", channel="jobs", count=6, timeout=20)
        told = await a.ask(
            "confirm_many", patience_s=60, channel="jobs", first=0, count=JOBS, confirm=50.0
        )
        assert sorted(told) == ["delivered"]

        async def all_read() -> bool:
            return sum([sum(map(len, (await jobs_of(home)).values())) for home in homes]) >= JOBS

        await until(all_read)
        done = [jobs for home in homes for jobs in (await jobs_of(home)).values()]
        assert sorted(job for jobs in done for job in jobs) == list(range(JOBS))
        assert len(done) == 6
        assert all(0.8 * JOBS / 6 <= len(jobs) <= 1.2 * JOBS / 6 for jobs in done)


class Journals(Cluster):
    """A cluster in which each worker process journals the jobs that it takes."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory

    def make(self, name: str) -> Process:
        return Journalling(self, name, self.flags)

    async def works(self, home: Process) -> None:
        await home.ask("journal", path=str(self.directory / f"{home.name}-{home.id}"))
        for client in ("w", "x"):
            await home.ask("join", channel="jobs", client=client, queue="workers")

    def taken(self, *, only_unflagged: bool = False) -> Counter[int]:
        """Count the runs of each job in all processes, or only those without `redelivered`."""
        lines = [x for path in self.directory.iterdir() for x in path.read_text().split("\n")[:-1]]
        runs = [map(int, line.split()) for line in lines]
        return Counter(job for job, redelivered in runs if not (only_unflagged and redelivered))


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_killed_workers_lose_no_job_and_flag_each_repeat(tmp_path: Path) -> None:
    @async_test
    async def kills() -> None:
        async with Journals(tmp_path) as cluster:
            a, *homes = await cluster.start_all("a", "b", "c", "d", "e")
            for home in homes:
                await cluster.works(home)
            await a.ask("wait_for", channel="jobs", count=8, timeout=20)
            killed, restarting = 0, asyncio.Lock()

            async def keep_killing() -> None:
                nonlocal killed
                for victim, witness in cycle(zip(homes, homes[1:] + homes[:1], strict=True)):
                    before = sum(cluster.taken().values())

                    async def progressed(before: int = before) -> bool:
                        return sum(cluster.taken().values()) > before + 200

                    await until(progressed, timeout=120.0, poll_s=0.05)
                    async with restarting:
                        await victim.kill()
                        killed += 1
                        await victim.start([a.endpoint])
                        await cluster.works(victim)

                    async def sees_all(witness: Process = witness) -> bool:
                        return len(await witness.sees("jobs")) >= 8

                    await until(sees_all)  # a cancelled `wait_for` would go on in the child

            killing = asyncio.create_task(keep_killing())
            told: dict[str, set[int]] = {}
            first = 0
            try:
                while first < MANY or (killed < KILLS_MIN and first < MANY + 200_000):
                    said = await a.ask(
                        "confirm_many",
                        patience_s=120.0,
                        channel="jobs",
                        first=first,
                        count=BATCH,
                        confirm=10.0,
                    )
                    for word, jobs in said.items():
                        told.setdefault(word, set()).update(jobs)
                    first += BATCH
                    assert not killing.done(), killing.result()
            finally:
                async with restarting:  # a process that is half killed cannot close cleanly
                    killing.cancel()
                await asyncio.wait([killing])
            delivered, refused = told["delivered"], told.get("refused", set())
            unknown = told.get("unknown", set())
            # A job that was with two killed workers waits for its third run.
            await until(
                lambda: delivered | unknown <= cluster.taken().keys(),
                timeout=2 * RETRY_DELAY_S,
                poll_s=0.2,
            )
            taken = cluster.taken()
            print(
                f"{first} jobs, {killed} kills and restarts: {len(delivered)} delivered, "
                f"{sum(times > 1 for times in taken.values())} twice, {len(refused)} refused, "
                f"{len(unknown)} unknown"
            )
            assert sum(map(len, told.values())) == first
            assert killed >= KILLS_MIN
            assert max(cluster.taken(only_unflagged=True).values()) == 1
            assert not refused & taken.keys(), "refused, and done"
            assert len(delivered) > 0.9 * first

    kills()


@pytest.mark.nightly
@async_test
async def test_remaining_workers_take_over_from_a_killed_one(tmp_path: Path) -> None:
    async with Journals(tmp_path) as cluster:
        a, *homes = await cluster.start_all("a", "b", "c", "d")
        for home in homes:
            await cluster.works(home)
        await a.ask("wait_for", channel="jobs", count=6, timeout=20)
        publishing = asyncio.create_task(
            a.ask("confirm_many", patience_s=60, channel="jobs", first=0, count=SOME, confirm=20.0)
        )
        await until(lambda: len(cluster.taken()) > 60)
        await homes[-1].kill()
        assert await publishing == {"delivered": ANY}
        last = await a.ask("confirm_many", channel="jobs", first=SOME, count=300, confirm=20.0)
        assert {word: len(jobs) for word, jobs in last.items()} == {"delivered": 300}
        await until(lambda: len(cluster.taken()) == SOME + 300)
        assert max(cluster.taken(only_unflagged=True).values()) == 1
