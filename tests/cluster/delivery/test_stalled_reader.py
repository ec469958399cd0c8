"""A stalled reader costs other nodes bounded memory, and at most one wait."""

import asyncio
import signal
import time
from statistics import median

import pytest

from crdtpubsub import Config
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, Process, rss_bytes, until

pytestmark = pytest.mark.net

MIB = 1024 * 1024
SLACK_BYTES = 24 * MIB
"""What an allocator keeps, the frames inside ZeroMQ (4 MiB a link), and one message in the making.
Without the bounds each of the two floods below is 160 MB."""


async def median_latency_s(a: Process, b: Process, count: int) -> float:
    """Return how long a small message takes from `a` to a reader at `b`."""
    took_s = []
    for number in range(count):
        said = f"{time.monotonic()} {number}"
        began_s = time.monotonic()
        await a.ask("publish", channel="other", data=said)

        async def delivered(said: str = said) -> bool:
            got: dict[str, list[object]] = await b.ask("got")
            return said in got.get("bob", [])

        await until(delivered, poll_s=0.001)
        took_s.append(time.monotonic() - began_s)
    return median(took_s)


@pytest.mark.nightly
@async_test
async def test_consumer_that_never_reads_costs_bounded_memory() -> None:
    """First a client that never reads its queue, then a whole process that is stopped."""
    async with Cluster(flags=()) as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        await c.ask("join_deaf", channel="room", client="cid")
        await b.join("other", "bob")
        await a.ask("wait_for", channel="room", count=1, timeout=10.0)
        await a.ask("wait_for", channel="other", count=1, timeout=10.0)
        await a.ask("flood", channel="room", size_bytes=MIB, count=3)
        quiet_s = await median_latency_s(a, b, 20)
        before = {process.name: rss_bytes(process) for process in (a, c)}

        flooding = asyncio.create_task(
            a.ask("flood", channel="room", size_bytes=1_000_000, count=160, patience_s=60.0)
        )
        await flooding

        async def all_arrived() -> bool:
            counters = await c.ask("stats")
            return bool(counters["mailbox_dropped"] + 16 >= 160)

        await until(all_arrived)
        counters = await c.ask("stats")
        assert counters["mailbox_bytes"] <= 16 * MIB
        grown_at_c = rss_bytes(c) - before["c"]
        assert grown_at_c <= 16 * MIB + SLACK_BYTES
        assert rss_bytes(a) - before["a"] <= 16 * MIB + SLACK_BYTES

        c.signal(signal.SIGSTOP)
        try:
            flooded = await a.ask(
                "flood", channel="room", size_bytes=1_000_000, count=160, patience_s=60.0
            )
            loaded_s = await median_latency_s(a, b, 20)
            counters = await a.ask("stats")
            grown_at_a = rss_bytes(a) - before["a"]
        finally:
            c.signal(signal.SIGCONT)
        assert counters["outbox_bytes"] <= 17 * MIB  # one message may exceed the limit
        assert grown_at_a <= 16 * MIB + SLACK_BYTES
        assert flooded["stalls"] <= 2  # at the high-water mark, and at the full buffer
        assert counters["dropped_publications"] > 100
        print(
            f"grown at the publisher {grown_at_a / MIB:.1f} MiB, at the consumer "
            f"{grown_at_c / MIB:.1f} MiB; a small message {quiet_s * 1000:.0f} ms before, "
            f"{loaded_s * 1000:.0f} ms beside the stopped one"
        )
        # A wait for the stopped node would take `publish_stall_s`, for every message.
        assert loaded_s < max(4 * quiet_s, Config().publish_stall_s)
        for process in (a, b, c):
            await process.close()
