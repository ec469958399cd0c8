"""The counters of `Node.stats` exist from the start, never decrease, and agree with each other."""

import sys
import threading
import time
from itertools import count

import pytest

from crdtpubsub import LIMITS, Node
from crdtpubsub._protocol.delivery.buffers.outbox import URGENT_MAX
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import MESSAGE
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import cluster_of, core_of
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_dropped_counters_stay_when_a_peer_has_left():
    """Prometheus takes a counter that falls for a restart, which spoils its rates."""
    async with nodes(2) as [here, there]:
        core = core_of(here)
        row = envelope_of(MESSAGE, DEFAULT_SCOPE, "room"), bytes(1 << 20), {}, 0, 0
        with core.lock:  # nothing is sent meanwhile
            for _ in range(URGENT_MAX + 3):
                core.sender.put_urgent(there.endpoint, b"x")
            for _ in range(70):
                core.sender.put_gossip([there.endpoint], bytes(1 << 20))
                core.sender.backpressure.publish(there.id, core.sender.entry(row), [])
            before = core.snapshot()
        dropped = ("dropped_urgent", "dropped_gossip", "dropped_publications")
        assert all(before[counter] for counter in dropped)
        await there.close()
        await until(lambda: core.sender.links.get(there.endpoint) is None)
        after = here.stats().counters
        assert all(after[counter] >= before[counter] for counter in dropped)


@async_test
async def test_stats_can_be_read_while_a_new_counter_appears():
    """The I/O thread adds counters without the lock."""
    switch_s = sys.getswitchinterval()
    async with nodes(2) as [node, _]:  # else the engine has counted nothing, and it went well
        counters, stop = core_of(node).counters, threading.Event()

        def count():
            for number in range(5_000):
                counters[f"noted_{number}"] += 1
                if number % 50 == 0:
                    time.sleep(0)
            stop.set()

        thread = threading.Thread(target=count)
        sys.setswitchinterval(1e-6)
        try:
            thread.start()
            while not stop.is_set():
                node.stats()
        finally:
            sys.setswitchinterval(switch_s)
            thread.join()
        assert node.stats().counters["noted_0"] == 1


@pytest.mark.parametrize("fails_after_release", [1, 2, 3])
@async_test
async def test_stats_are_an_atomic_snapshot(monkeypatch, fails_after_release):
    """A peer that fails during the call must not count as `down` while its members still count."""
    async with nodes(2) as [here, there]:
        await there.client("ann").join("room")
        await here.wait_for("room", timeout=WAIT_S)
        core, lock = core_of(here), core_of(here).lock
        releases = count(1)

        class Overtaken:
            def __enter__(self):
                lock.__enter__()

            def __exit__(self, *raised):
                lock.__exit__(*raised)
                if next(releases) == fails_after_release:
                    cluster_of(core.engine).peers[there.id].state = PeerState.DOWN
                    cluster_of(core.engine).clear_up_cache()

        with io_thread_busy(here), monkeypatch.context() as patched:
            patched.setattr(core, "lock", Overtaken())
            stats = here.stats()
            cluster_of(core.engine).peers[there.id].state = PeerState.ALIVE
            cluster_of(core.engine).clear_up_cache()
        assert (stats.members, dict(stats.peers)) in [(1, {"alive": 1}), (0, {"down": 1})]


@async_test
async def test_counters_of_events_that_never_happened_are_0():
    """An alarm on the growth of a missing counter would miss its first event."""
    async with Node() as node:
        counters = node.stats().counters
        assert [limit for limit in LIMITS if counters[limit]] == []
        await node.publish("room", "for nobody", confirm=WAIT_S)
        async with Node() as other, other.subscribe("room"):
            await node.wait_for("room", timeout=WAIT_S)
            await node.publish("room", "for one", confirm=WAIT_S)
        assert node.stats().counters.keys() == counters.keys()
        assert counters["publications_nobody"] == 0
        metrics = pytest.importorskip("crdtpubsub.metrics", exc_type=ImportError)
        assert counters.keys() >= {*metrics.COUNTERS, *metrics.GAUGES}
