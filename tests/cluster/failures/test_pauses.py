"""Real processes that are paused or CPU-bound for a while."""

import asyncio
import signal
import time
from functools import partial
from random import Random

import pytest

from crdtpubsub._protocol.delivery.buffers.queues import ABSENT_WAIT_S
from tests.conftest import NIGHTLY, scaled
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, Process, Refused, equals, until, until_down

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]


@async_test
async def test_blocked_application_causes_no_false_failure() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        await b.join("room", "busy")
        for process in (a, c):
            await equals(partial(process.sees, "room"), {("b", "busy")})
        for burn in (False, True):
            stalled = asyncio.create_task(b.ask("stall", seconds=5.0, burn=burn))
            while not stalled.done():
                assert await a.sees("room") == await c.sees("room") == {("b", "busy")}
                await asyncio.wait([stalled], timeout=0.2)
            assert (await stalled > 0) is burn
        for process in (a, b, c):
            assert await process.ask("downs") == 0
            assert (await process.ask("stats")).get("refuted", 0) == 0


@pytest.mark.parametrize("seconds", [4, pytest.param(20, marks=pytest.mark.nightly)])
@async_test
async def test_messages_published_after_a_pause_are_delivered(seconds: int) -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await b.join("room", "reader")
        await equals(partial(a.sees, "room"), {("b", "reader")})
        members = await a.ask("publish_after_pause", channel="room", seconds=seconds, patience_s=60)
        assert members == 1
        await equals(partial(b.ask, "got"), {"reader": ["plain", "confirmed"]})
        assert await a.ask("downs") == 0


@pytest.mark.nightly
@pytest.mark.timeout(120 + scaled(60))
@async_test
async def test_process_with_eight_computing_threads_stays_listed() -> None:
    async with Cluster() as cluster:
        processes = await cluster.start_all("a", "b", "c")
        await cluster.meshed(*processes)
        for _ in range(scaled(3) if NIGHTLY else 1):
            await processes[0].ask("compute", threads=8, seconds=6.0)
        assert [await process.ask("downs") for process in processes] == [0] * 3


@pytest.mark.nightly
@pytest.mark.timeout(150 + scaled(30))
@async_test
async def test_random_pauses_of_two_seconds_hide_no_member() -> None:
    """`tests/sim/failures/test_detection.py` has the same on simulated time."""
    rng = Random(1)
    async with Cluster() as cluster:
        processes = await cluster.start_all(*"abcdefgh")
        await cluster.meshed(*processes)
        ends_s = time.monotonic() + scaled(30)
        while time.monotonic() < ends_s:
            some = rng.sample(processes, 2)
            for process in some:
                process.signal(signal.SIGSTOP)
            await asyncio.sleep(2.0)
            for process in some:
                process.signal(signal.SIGCONT)
            # A process that gets no CPU before it is stopped again has paused for 4 s.
            await asyncio.sleep(rng.uniform(0.5, 3.0))
        assert [await process.ask("downs") for process in processes] == [0] * 8


async def has_received(process: Process, count: int) -> bool:
    return bool((await process.ask("stats"))["delivered"] >= count)


@async_test
async def test_wait_at_a_full_buffer_ends_when_the_paused_peer_is_killed() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        for process in (b, c):
            await process.join("room", "reader")
        await equals(partial(a.sees, "room"), {("b", "reader"), ("c", "reader")})
        b.signal(signal.SIGSTOP)
        # A down peer has ended at its first refusal. That of a suspect needs a confirmation.
        await until_down(a, b.id)
        flooding = asyncio.create_task(a.ask("flood", channel="room", size_bytes=2**20, count=40))
        await until(partial(has_received, c, 17))  # so the buffer for b is full
        await b.kill()
        async with asyncio.timeout(ABSENT_WAIT_S / 2):
            await flooding


@async_test
async def test_publisher_waits_through_a_pause_and_loses_nothing() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        for process in (b, c):
            await process.join("room", "reader")
        await equals(partial(a.sees, "room"), {("b", "reader"), ("c", "reader")})
        b.signal(signal.SIGSTOP)
        try:

            async def silent() -> bool:  # frames sent before the stop may still be in flight
                try:
                    await a.ask("converged", timeout=0.2)
                except Refused as refused:
                    assert "TimeoutError: not converged with b after 0.2 s" in str(refused)  # noqa: PT017
                    return True
                return False

            await until(silent)
            flooding = asyncio.create_task(
                a.ask("flood", channel="room", size_bytes=65_536, count=400, patience_s=60)
            )

            await until(partial(has_received, c, 256))
            await until_down(c, b.id)
            assert not flooding.done()
        finally:
            b.signal(signal.SIGCONT)
        assert (await flooding)["outcomes"].keys() == {"queued"}
        assert (await a.ask("stats"))["dropped_publications"] == 0
        await equals(partial(a.sees, "room"), {("b", "reader"), ("c", "reader")})

        async def drained() -> bool:
            receipt = await a.ask("publish", channel="room", data="again")
            return bool(receipt["owners"].get(b.id) == "queued")

        await until(drained, poll_s=0.05)

        async def delivered() -> bool:
            return "again" in (await b.ask("got")).get("reader", [])

        await until(delivered)
        assert (await a.peer_states())[b.id] == "alive"
