"""Peers that never answer cost a publisher one wait, and bounded memory of its real process."""

import asyncio
from typing import Final

import pytest

from crdtpubsub import Config
from crdtpubsub._protocol.delivery.buffers.window import WINDOW_MIN_BYTES
from tests.chaos.arena import Arena
from tests.chaos.helpers import assert_read_all, heard
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, Process, equals, rss_bytes, suspend
from tests.support.systems import FREE_THREADED

pytestmark = [pytest.mark.net, pytest.mark.timeout(400), pytest.mark.slow]

MIB: Final = 1024 * 1024
SLACK_BYTES: Final = 2 * Config().link_credit_bytes + (26 if FREE_THREADED else 10) * MIB
"""What is in flight to the healthy peer and its copy inside ZeroMQ; the message in the making, and
what the allocator keeps. That of free-threaded CPython keeps 14 MiB more for the same objects."""
NODES_PER_PROCESS: Final = 10


class Direct(Process):
    """A process without a proxy, which would limit the rate."""

    module = Arena.module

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
        pytest.param(20, 17, 10_000, 4000, marks=pytest.mark.nightly),
        pytest.param(10, 17, 10, 200_000, marks=pytest.mark.nightly),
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
    # However long the burst takes, only the budget may free memory.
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
