"""A large message on a slow link arrives without causing a false failure detection."""

import asyncio
import contextlib

import pytest

from crdtpubsub import Config
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.processes.cluster import Cluster, Process, until

pytestmark = [pytest.mark.net, pytest.mark.slow]

MBIT_BYTES_PER_S = 125_000
KIB = 1024


async def watch(processes: list[Process], seen: set[str]) -> None:
    """Record every peer state that the processes report for each other."""
    while True:
        for process in processes:
            seen.update((await process.peer_states()).values())
        await asyncio.sleep(0.05)


async def send_over_a_slow_line(size_bytes: int, patience_s: float) -> None:
    async with Cluster() as cluster, contextlib.AsyncExitStack() as lines:
        a, b = Process(cluster, "a", cluster.flags), Process(cluster, "b", cluster.flags)
        cluster.processes.update(a=a, b=b)
        ends = {
            process.name: await lines.enter_async_context(Line(process.port, MBIT_BYTES_PER_S))
            for process in (a, b)
        }
        await a.start([], advertise=ends["a"].endpoint)
        await b.start([ends["a"].endpoint], advertise=ends["b"].endpoint)
        await cluster.meshed(a, b)
        await b.join("room", "bob")
        await a.ask("wait_for", channel="room", count=1, timeout=10.0)

        states: set[str] = set()
        watching = asyncio.create_task(watch([a, b], states))
        await a.ask("flood", channel="room", size_bytes=size_bytes, count=1)
        await a.ask("publish", channel="room", data="after it")
        await a.join("other", "ann")

        async def arrived() -> bool:
            heard: dict[str, list[object]] = await b.ask("got")
            return heard.get("bob") == ["after it"]

        took_s = await until(arrived, timeout=patience_s, poll_s=0.05)
        assert (await b.ask("stats"))["bytes_read"] == size_bytes  # it came whole, and before
        await b.ask("wait_for", channel="other", count=1, timeout=10.0)
        watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await watching
        late_s = max(line.late_s for line in ends.values())
        print(f"{size_bytes / KIB:.0f} KiB took {took_s:.1f} s; {states}; stalled {late_s:.2f} s")
        # A line that stalls for as long as a probe may take justifies a suspicion, but no more.
        stalled = late_s >= Config().probe_timeout_min_s
        assert states <= ({"alive", "suspect"} if stalled else {"alive"})
        for process in (a, b):
            counters = await process.ask("stats")
            assert stalled or not counters.get("refuted")
            assert not counters.get("returned")
            assert not counters.get("dropped_publications")
            assert not counters.get("assemblies_dropped")
            await process.close()


@async_test
async def test_long_message_on_a_slow_link_causes_no_failure() -> None:
    """512 KiB at 1 Mbit take more than four seconds, in which all probes are answered."""
    await send_over_a_slow_line(512 * KIB, 30.0)


@pytest.mark.nightly
@pytest.mark.timeout(400)
@async_test
async def test_longest_message_on_a_slow_link_causes_no_failure() -> None:
    """16 MiB at 1 Mbit take more than two minutes."""
    await send_over_a_slow_line(16 * KIB * KIB - KIB, 300.0)
