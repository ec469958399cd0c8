"""Races and waits in the start, the drain and the close of a node, and what `healthy` means."""

import asyncio
import threading

import pytest
import zmq

from crdtpubsub import (
    Address,
    ClosedError,
    Config,
    DrainError,
    Exit,
    Node,
    SyncNode,
    WouldBlockError,
)
from crdtpubsub._protocol.delivery.buffers import sender
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub._protocol.engine.membership.doubts import Reason
from crdtpubsub._protocol.engine.messaging import accounting
from crdtpubsub._runtime.operations.drain import Drain
from crdtpubsub._runtime.operations.flush import FinalFlush
from crdtpubsub._runtime.status import Status
from crdtpubsub._runtime.unread_jobs import log_deferred_warnings
from tests.support.clocks import AGE_S, age  # noqa: F401
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, runtime_of
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, until, wait_until
from tests.support.ports import free_port

pytestmark = pytest.mark.net


def test_close_just_before_the_thread_runs_returns(monkeypatch):
    """The start gives up and must wake the waiting `close`."""
    node = SyncNode()
    closer = threading.Thread(target=node.close, daemon=True)

    def close_meanwhile(runtime):
        closer.start()
        wait_until(lambda: runtime.status.closing and runtime.end_bell)

    monkeypatch.setattr("crdtpubsub._api.node.register_started", close_meanwhile)
    with pytest.raises(ClosedError):
        node.start()
    closer.join(WAIT_S)
    assert not closer.is_alive()


@pytest.mark.parametrize("is_removed", [True, False])
@async_test
async def test_membership_that_ends_between_the_steps_of_a_drain_gets_no_messages(*, is_removed):
    async with nodes(3, config=PATIENT) as (node, other, _):
        await joined(node, "first", "lobby")
        scope, theirs = node.scope("last"), other.scope("last")
        guest = await joined(scope, "guest", "room")
        witness = await scope.subscribe("room", outlives_drain=True)
        await theirs.wait_for("room", 2, timeout=WAIT_S)
        steps = runtime_of(node).drain.leave_channels()
        next(steps)  # has listed all scopes, and left the default one
        assert len(scope.local_members("room")) == 2
        if is_removed:
            await theirs.leave("room", Address(node.id, "guest"))
            assert await guest.get(timeout=WAIT_S) == Exit("room", "removed")
        else:
            await guest.leave("room")
        for _ in steps:
            pass
        await theirs.publish("room", "secret")
        assert (await message(witness)).data == "secret"
        assert not guest.pending


@async_test
async def test_drain_timeout_names_the_stalled_peer(monkeypatch):
    should_wait, waits = FinalFlush.should_wait, []

    def record(flush, now):
        waits.append(should_wait(flush, now))
        return waits[-1]

    monkeypatch.setattr(FinalFlush, "should_wait", record)
    async with nodes(3, config=PATIENT) as (node, stalls, reads):
        clients = [other.client(other.name, max_pending_bytes=2**30) for other in (stalls, reads)]
        for client in clients:
            await client.join("room")
        await node.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(stalls):
            for number in range(100):
                node.publish_nowait("room", [number, b"x" * 10_000])
            await until(lambda: node.stats().counters["publications_acknowledged"] == 100)
            with pytest.raises(DrainError, match="100 by n1; the node is closed") as caught:
                await node.drain(timeout=0.3)
            assert waits == [False], "the close after it does not wait for that peer again"
            assert caught.value.publications == {stalls.id: ("n1", 100)}
        assert runtime_of(node).stopped()
        assert clients[1].pending == 100


@async_test
async def test_drain_asks_to_acknowledge_a_reply_that_is_sent_during_its_flush(monkeypatch):
    # No timer produces the acknowledgement, so the node has to ask for it.
    monkeypatch.setattr(accounting, "ACK_LATEST_S", 3600)
    monkeypatch.setattr(sender, "OVERDUE_S", 3600)
    # The flush gets the whole timeout, so the drain does not wait for the reply before it.
    monkeypatch.setattr("crdtpubsub._api.draining.FLUSH_SHARE", 1.0)
    monkeypatch.setattr("crdtpubsub._api.draining.FLUSH_MAX_S", WAIT_S)
    is_flushed, flushing = Drain.is_flushed, asyncio.Event()

    def signal_flush(drain):
        flushing.set()
        return is_flushed(drain)

    monkeypatch.setattr(Drain, "is_flushed", signal_flush)
    config = Config(probe_interval_s=3600, forget_after_s=1e7)  # nor does a probe
    async with nodes(2, config=config) as (node, caller):
        worker = await joined(node, "worker", "work")
        asking = asyncio.create_task(caller.request("work", "?", timeout=2 * WAIT_S))
        question = await message(worker)
        drained = asyncio.create_task(node.drain(timeout=WAIT_S))
        await flushing.wait()
        assert question.reply("!")
        assert (await asking).data == "!"
        await drained


@async_test
async def test_node_is_healthy_while_its_own_thread_keeps_up(monkeypatch):
    async with Node() as node:
        assert node.healthy
        core = core_of(node)
        monkeypatch.setattr("crdtpubsub._runtime.runtime.LATE_MAX_S", -1e9)
        assert not node.healthy
        monkeypatch.undo()
        await until(lambda: core.wakeups.sleeping)
        assert node.healthy


@async_test
async def test_work_that_is_due_at_once_is_not_overdue(monkeypatch):
    """The engine's deadline is minus infinity after a peer has left, for example."""
    async with Node() as node:
        seen = []

        def at_once(_):
            seen.append(node.healthy)
            return float("-inf")

        with monkeypatch.context() as patch:
            patch.setattr(type(core_of(node).engine), "next_deadline", at_once)
            await until(lambda: len(seen) > 2)
        assert all(seen)


@async_test
async def test_last_frames_of_a_closing_peer_precede_the_break_of_its_link():
    async with nodes(2, config=PATIENT) as (node, peer):
        client = peer.client()
        await client.join("room")
        await node.wait_for("room", timeout=WAIT_S)
        async with stalled(peer):
            for number in range(3):
                await node.publish("room", number)
        # As when the event loop has borrowed the socket, and is busy.
        transport, lent = core_of(node).transport, []
        receiver = runtime_of(node).loop_receiver

        def lend():
            receiver.take_back()
            receiver.take_back = transport.take_back
            lent.append(transport.lend())

        runtime_of(node).call_soon("lead", lend)
        await until(lambda: lent and client.pending == 3)
        await peer.close()
        await until(lambda: not node.peers())
        counters = node.stats().counters
        assert counters["publications_acknowledged"] == 3
        assert counters["publications_unacknowledged"] == 0


def test_thread_may_wait_once_it_is_not_the_io_thread():
    status = Status("web")
    status.on_thread_started()
    with pytest.raises(WouldBlockError, match="I/O thread"):
        status.check_can_wait()
    status.on_thread_finished()
    status.check_can_wait()


# ---------------------------------------------------------------- jobs of a node that closes


@async_test
async def test_group_of_a_command_is_not_remembered():
    async with nodes(1, bind="tcp://127.0.0.1:*") as [witness]:
        command = Node(seeds=[witness.endpoint])
        runtime_of(command).become_observer()
        async with command, command.subscribe("jobs", queue="mail"):
            await witness.wait_for("jobs", timeout=WAIT_S)
        await until(lambda: not witness.peers())
        assert (await witness.publish("jobs", "dropped")).groups == {}


@async_test
async def test_messages_that_expire_while_a_loop_outlives_its_node_are_logged(age, caplog):  # noqa: F811
    async with nodes(1) as [node]:
        jobs = await node.subscribe("jobs", max_age_s=AGE_S)
        for number in range(4):
            await node.publish("jobs", number, key="k")
        async for _ in jobs:
            await node.close()
            age()
    log_deferred_warnings()
    (warning,) = caplog.messages
    assert "3 job(s) or direct message(s) for channel 'jobs' expired in a queue" in warning


# ---------------------------------------------------------------- a seed that waits for its cluster


@async_test
async def test_only_seeds_are_redialled_within_the_wait_of_a_restarted_seed(monkeypatch):
    backoff_max_ms = {}
    connect = zmq.Socket.connect

    def record_backoff(socket, endpoint):
        backoff_max_ms[endpoint] = socket.get(zmq.RECONNECT_IVL_MAX)
        return connect(socket, endpoint)

    monkeypatch.setattr(zmq.Socket, "connect", record_backoff)
    async with nodes(2, bind="tcp://127.0.0.1:*") as (seed, worker):
        quick, slow = backoff_max_ms[seed.endpoint], backoff_max_ms[worker.endpoint]
    assert 2 * quick <= 1000 * discovery.SEED_REDIAL_S < slow


@pytest.fixture
def seed_address(monkeypatch):
    """An address that other hosts could dial."""
    monkeypatch.setattr(discovery, "is_local", lambda _endpoint: False)
    monkeypatch.setattr(discovery, "SEED_REDIAL_FROM_AFAR_S", 10 * WAIT_S)
    return f"tcp://127.0.0.1:{free_port()}"


@pytest.mark.slow
@async_test
async def test_calls_whose_timeout_is_shorter_than_the_wait_succeed(seed_address, caplog):
    async with Node(seed_address, seeds=[seed_address], wait_for_peers=False) as seed:
        worker = await joined(seed, "worker", "jobs")
        assert (await seed.publish("jobs", 1, confirm=2.0)).complete
        assert (await seed.publish("jobs", 2, key="k", confirm=2.0)).complete
        await seed.synced(timeout=2.0)
        await seed.flush(timeout=0.1)
        assert core_of(seed).engine.unknown("default").awaited == [
            Reason.REDIALLING_FROM_AFAR.value
        ]
        assert [(await worker.get()).data for _ in range(2)] == [1, 2]
        await worker.close()
        await seed.drain(timeout=0.5)
    assert caplog.messages == []
