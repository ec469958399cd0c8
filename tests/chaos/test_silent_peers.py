"""Peers that never answer cost a publisher one wait, and bounded memory for a bounded time."""

import asyncio
from functools import partial
from typing import Final

import pytest

from crdtpubsub import Config
from crdtpubsub._protocol.delivery.buffers.window import WINDOW_MIN_BYTES
from tests.chaos.helpers import QUICK, assert_read_all, heard, streaming_arena, subscribed
from tests.chaos.schedule import Rules, between
from tests.chaos.streaming import MODULE
from tests.support.coroutines import async_test
from tests.support.processes.cluster import (
    Cluster,
    Process,
    equals,
    rss_bytes,
    suspend,
    until,
    until_down,
)
from tests.support.systems import FREE_THREADED

pytestmark = [pytest.mark.net, pytest.mark.timeout(400), pytest.mark.slow]

MIB: Final = 1024 * 1024
SLACK_BYTES: Final = 2 * Config().link_credit_bytes + (26 if FREE_THREADED else 10) * MIB
"""What is in flight to the healthy peer and its copy inside ZeroMQ; the message in the making, and
what the allocator keeps. That of free-threaded CPython keeps 14 MiB more for the same objects."""
NODES_PER_PROCESS: Final = 10


async def counter(process: Process, name: str) -> int:
    count: int = (await process.ask("stats")).get(name, 0)
    return count


@pytest.mark.nightly
@pytest.mark.parametrize(
    "config",
    [
        pytest.param({**QUICK, "resume_s": 2.0}, id="short"),
        pytest.param({}, id="defaults"),
    ],
)
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_host_that_never_reconnects(config: dict[str, float]) -> None:
    async with streaming_arena("abc") as arena:
        a, b, c = await arena.start_all("a", "b", "c", config=config)
        await subscribed([a, b, c])
        await arena.impose(Rules(drop=between("ab", "c")))
        await until_down(a, c.id)
        burst = await a.ask("burst", channels=["room"], count=300, size_bytes=20_000)
        assert burst["waits"] == 0
        assert burst["peak"] > 5_000_000
        await a.ask("flush", timeout=20)
        await assert_read_all(b, {a.id: 300})

        async def free() -> bool:
            return await counter(a, "publications_held") == 0

        took_s = await until(free, timeout=Config(**config).resume_s + 20, poll_s=0.05)
        print(f"free after {took_s:.1f} s")
        await until(partial(below, a, "outboxes_bytes", 10_000))
        assert c.id not in (await a.ask("publish", channel="room", data=["", 0, ""]))["held"]
        await c.kill()


async def below(process: Process, name: str, limit: int) -> bool:
    return await counter(process, name) < limit


class Direct(Process):
    """A process without a proxy, which would limit the rate."""

    module = MODULE

    @property
    def endpoint(self) -> str:
        return f"tcp://127.0.0.1:{self.port}"

    async def address(self) -> dict[str, object]:
        return {"bind": self.endpoint}


class DirectCluster(Cluster):
    def make(self, name: str) -> Process:
        return Direct(self, name, ())


@pytest.mark.parametrize(
    ("peers", "budget_mib", "size_bytes", "count"),
    [
        (10, 17, 1_000_000, 100),
        pytest.param(50, 64, 1_000_000, 1000, marks=pytest.mark.nightly),
        pytest.param(50, 64, 10_000, 30_000, marks=pytest.mark.nightly),
        pytest.param(50, 17, 10, 500_000, marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_silent_peers_stay_within_the_budget(
    peers: int, budget_mib: int, size_bytes: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each silent peer has its own channel, so their queues share no message."""
    # The publisher and the I/O thread both encode, and glibc would keep freed memory for each.
    monkeypatch.setenv("MALLOC_ARENA_MAX", "1")
    channels = [f"room-{number}" for number in range(peers)]
    config = {"outboxes_bytes_max": budget_mib * MIB, "resume_s": 600.0}
    async with DirectCluster() as cluster:
        a, b = await cluster.start_all("a", "b", config=config)
        await b.ask("listen", channels=channels)
        hosts: list[Process] = []
        for first in range(0, peers, NODES_PER_PROCESS):
            hosts.append(await cluster.start(f"host{first}"))
            some = channels[first : first + NODES_PER_PROCESS]
            await hosts[-1].ask("add_nodes", channels=some, patience_s=120)
        for channel in channels:
            await a.ask("wait_for", channel=channel, count=2, timeout=120, patience_s=130)

        async def linked() -> int:
            return len(await a.linked())

        await equals(linked, peers + len(hosts) + 1, timeout=120)
        # A new seed also has a replay log, whose limit is `outbox_bytes_max`.
        await equals(lambda: a.ask("is_starting"), False, timeout=120)
        for host in hosts:
            suspend(host.pid)
        before = rss_bytes(a)
        burst = await a.ask(
            "burst", channels=channels, count=count, size_bytes=size_bytes, patience_s=300
        )
        grown = rss_bytes(a, peak=True) - before
        print(f"{burst}; counted {burst['peak'] / MIB:.1f} MiB, RSS grew {grown / MIB:.1f} MiB")
        await assert_read_all(b, {a.id: count})
        assert await heard(b, "gaps") == 0
        assert burst["waits"] < peers / 2, "silent peers share a wait"
        # When a peer is hidden, its send window returns to the queue. The next message trims that.
        excess_bytes = size_bytes + peers * WINDOW_MIN_BYTES
        assert budget_mib * MIB / 2 < burst["peak"] <= budget_mib * MIB + excess_bytes
        assert grown <= budget_mib * MIB + SLACK_BYTES
        await asyncio.gather(*(host.kill() for host in hosts))
