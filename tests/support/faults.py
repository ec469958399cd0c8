"""Faults of a node in the test's own process: a stall, a silent peer, a wait that ends early."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from math import inf
from unittest.mock import patch

import pytest

from crdtpubsub import Node, NodeId, SyncNode
from crdtpubsub._protocol.engine.membership.peers import TRANSITIONS, PeerEvent, PeerState
from crdtpubsub._protocol.engine.replication import queries, silent_peers
from crdtpubsub._runtime.io.loop_receiver import _Loan
from crdtpubsub._util.system import monotonic
from tests.support.internals import cluster_of, core_of, runtime_of


def hide(here: Node, there: Node) -> None:
    """Make `here` mark `there` as down, and hold nothing for it, until `there` answers."""
    core = core_of(here)
    with core.lock:
        peer = cluster_of(core.engine).peers[there.id]
        cluster_of(core.engine).transition(peer, PeerEvent.REFUSED_TWICE, monotonic())
        core.perform()
    core.wakeups.run_deferred(wake=True)


def silence(here: Node | SyncNode, node_id: NodeId) -> None:
    """Make `here` mark a peer as down, as if it had answered no probe for the suspicion time."""
    core = core_of(here)
    with core.lock:
        cluster = cluster_of(core.engine)
        for event in (PeerEvent.PROBE_FAILED, PeerEvent.EXPIRED):
            cluster.transition(cluster.peers[node_id], event, cluster.clock.now)
        core.perform()
    core.wakeups.run_deferred(wake=True)


@contextmanager
def paused_and_hidden(here: Node | SyncNode, there: Node | SyncNode) -> Iterator[None]:
    """Stall `there`, and hide it from `here`. An answer still in flight does not undo that."""
    stays_hidden = patch.dict(TRANSITIONS[PeerState.DOWN], {PeerEvent.VERIFIED: PeerState.DOWN})
    with _not_receiving(there), stays_hidden:
        silence(here, there.id)
        yield


def shorten_absent_wait(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Set how long publishers wait at the full buffer of a peer that is down."""
    monkeypatch.setattr("crdtpubsub._protocol.delivery.buffers.queues.ABSENT_WAIT_S", seconds)


def end_holds(node: Node | SyncNode) -> None:
    """Let `Config.resume_s` be over for all peers without a link."""
    core = core_of(node)
    with core.lock:
        cluster_of(core.engine).hidden_strangers.expire(inf)
        cluster_of(core.engine).holds.expire(inf)
        core.perform()
    core.wakeups.run_deferred(wake=True)


@asynccontextmanager
async def stalled(node: Node) -> AsyncIterator[None]:
    """Stall the node's I/O thread, so that the node receives nothing."""
    # New tasks reach their first wait now. Under the lock, the node would refuse it as reentrant.
    await asyncio.sleep(0)
    with _not_receiving(node):
        yield


@contextmanager
def _not_receiving(node: Node | SyncNode) -> Iterator[None]:
    """Hold the node's lock, and have its event loop decline the sockets: it could reenter it."""
    receiver = runtime_of(node).loop_receiver

    def decline(loop: asyncio.AbstractEventLoop, loan: _Loan, _read: object) -> bool:
        receiver._decline(loop, loan)
        return False

    with patch.object(receiver, "_read", decline), core_of(node).lock:
        yield


@contextmanager
def io_thread_busy(node: Node | SyncNode) -> Iterator[None]:
    """Occupy the node's I/O thread outside the lock, so that new messages stay in their batch."""
    started, released = threading.Event(), threading.Event()

    def occupy() -> None:
        started.set()
        released.wait()

    core_of(node).wakeups.call_soon("test", occupy, wake=True)
    try:
        started.wait()
        yield
    finally:
        released.set()


def never_skip_peers(monkeypatch) -> None:
    """Let callers wait for a peer that does not answer, but repeat their questions as usual.

    A peer answers no if a question overtakes the change, which a third node sends.
    """
    factor = 2000
    monkeypatch.setattr(silent_peers, "SILENT_S", factor * silent_peers.SILENT_S)
    monkeypatch.setattr(queries, "REPEATS_IN_PATIENCE", factor * queries.REPEATS_IN_PATIENCE)
