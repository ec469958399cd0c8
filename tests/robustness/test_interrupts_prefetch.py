"""An interrupt or a cancellation at every point of the calls that move waiting jobs.

No job arrives twice or vanishes without a report, and no place stays reserved or counted as free.
"""

import asyncio
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.names import DEFAULT_SCOPE
from tests.robustness.interrupting import PLACES_MIN, SPARED, check
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.internals import core_of, mailbox_of, node_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, nodes, until, wait_until

pytestmark = [
    pytest.mark.net,
    # Python itself swallows what comes while it drops a generator that was not run to its end.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

anywhere = pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])


def counter(node, name):
    return node.stats().counters[name]


class Crew:
    """A publisher, and one worker with `prefetch=0` that reads only when a test does."""

    def __init__(self, boss, worker):
        self.boss = boss
        self.worker = worker
        self.read = []
        self._reported = 0

    def let_wait(self, *jobs):
        for job in jobs:
            self.boss.publish("jobs", job)
        wait_until(lambda: counter(self.boss, "jobs_waiting") == len(jobs))

    def get(self):
        job = self.worker.get(timeout=WAIT_S)
        self.read.append(job)

    def hand_over(self):
        core = core_of(self.boss)
        waiting = core.dispatcher.waiting
        core.submit(lambda: waiting.hand_over(waiting.pools_with_jobs(DEFAULT_SCOPE)))

    def finish(self):
        """Read all jobs; return their data, and the number that the publisher has reported lost."""
        assert not mailbox_of(self.worker.client)._waiting_readers
        self.boss.publish("jobs", "last")
        while not self.read or self.read[-1].data != "last":
            self.get()
        check(node_of(self.boss))
        wait_until(lambda: not core_of(self.boss).dispatcher.questions.open)
        assert counter(self.boss, "jobs_waiting") == 0
        data = [job.data for job in self.read[:-1]]
        self.read.clear()
        before, self._reported = self._reported, counter(self.boss, "publications_unacknowledged")
        return data, self._reported - before


@contextmanager
def crew(is_local):
    with (
        SyncNode("tcp://127.0.0.1:*", seeds=[]) as boss,
        SyncNode(seeds=[boss.endpoint]) as other,
        (boss if is_local else other).subscribe("jobs", queue="g", prefetch=0) as worker,
    ):
        boss.wait_for("jobs", timeout=WAIT_S)
        yield Crew(boss, worker)


def places():
    """Yield a function for each place, which interrupts a call there, until one completes."""
    for place in count():
        results = []
        yield lambda act: results.append(interrupted(place, act, spared=SPARED))  # noqa: B023
        if results == [False]:
            assert place > PLACES_MIN
            return


def assert_accounted_for(jobs, got, reported):
    assert got == [job for job in jobs if job in got]
    assert len(got) + reported >= len(jobs)


@pytest.mark.slow
@anywhere
@pytest.mark.parametrize("what", ["publish", "confirm", "request"])
def test_interrupted_sender_disturbs_no_waiting_job(is_local, what):
    def send(boss):
        with suppress(TimeoutError):
            if what == "request":
                boss.request("jobs", "new", timeout=0.01)
            else:
                boss.publish("jobs", "new", confirm=0.01 if what == "confirm" else None)

    with crew(is_local) as stage:
        for interrupt in places():
            stage.let_wait(1, 2)
            interrupt(lambda: send(stage.boss))
            got, _ = stage.finish()
            assert got.count("new") <= 1
            assert [job for job in got if job != "new"] == [1, 2]


@pytest.mark.slow
@anywhere
def test_interrupted_reader_loses_no_job_in_silence(is_local):
    with crew(is_local) as stage:
        for interrupt in places():
            stage.let_wait(1, 2, 3)
            interrupt(stage.get)
            got, reported = stage.finish()
            # As without a prefetch, an interrupt loses the item that `get` is about to return.
            assert_accounted_for([2, 3], [job for job in got if job != 1], reported)
            assert got.count(1) <= 1


@pytest.mark.slow
@anywhere
def test_interrupted_hand_over_loses_no_job_in_silence(is_local):
    with crew(is_local) as stage:
        for interrupt in places():
            stage.let_wait(1, 2, 3)
            interrupt(stage.hand_over)
            assert_accounted_for([1, 2, 3], *stage.finish())


@anywhere
@async_test
async def test_cancelled_reader_loses_no_job_and_keeps_no_place(is_local):
    async with nodes(2) as (boss, other):
        worker = await (boss if is_local else other).subscribe("jobs", queue="g", prefetch=0)
        await boss.wait_for("jobs", timeout=WAIT_S)

        async def attempt(cancelling):
            reading = asyncio.create_task(cancelling(worker.get()))
            for job in range(3):
                await boss.publish("jobs", job)
            outcome = await reading
            got = [] if outcome.cancelled else [outcome.result.data]
            await until(
                lambda: counter(boss, "jobs_waiting") + worker.client.pending + len(got) == 3
            )
            assert worker.client.pending + len(got) <= 1
            while len(got) < 3:
                got.append((await worker.get(timeout=WAIT_S)).data)
            assert got == [0, 1, 2]

        await cancelled_everywhere(attempt)
