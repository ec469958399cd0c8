"""Rare interleavings in the delivery of messages, which only internals can stage."""

import asyncio
import signal
import threading
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from crdtpubsub import ClosedError, Config, Node, Outcome, SyncNode
from crdtpubsub._protocol.delivery.buffers import sender
from crdtpubsub._protocol.delivery.pacing import grants
from crdtpubsub._protocol.engine.membership.doubts import Doubts
from crdtpubsub._protocol.engine.messaging import accounting
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub.names import DEFAULT_SCOPE
from tests.contract.helpers import data_of
from tests.contract.messages.buffers import PADDING, SMALL, behind_a_line, call_in_turn, numbers
from tests.contract.messages.helpers import ANY_PORT, read, running_worker
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy, never_skip_peers, stalled
from tests.support.internals import core_of, engine_of, is_learning, open_questions, runtime_of
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes, until, wait_until
from tests.support.processes.remote import Remote, network, networks

pytestmark = pytest.mark.net

# ---------------------------------------------------------------- a starting or closing node


@networks("local", "seeds", "nats")
@async_test
async def test_calls_wait_for_members_also_in_the_instant_when_a_dial_ends(kind, monkeypatch):
    """A caller decides without the lock, so it may run in the middle of a step of the engine."""
    finish = Doubts.resolve
    would_wait = []

    def finish_and_look(self, key):
        finish(self, key)
        runtime = runtime_of(script)
        is_running = runtime.status.endpoint and not runtime.status.closing
        if is_running and not engine_of(script).members(DEFAULT_SCOPE, "jobs"):
            would_wait.append(runtime.is_learning(DEFAULT_SCOPE))

    with running_worker(kind) as (worker, options):
        script = Node(wait_for_peers=False, **options)
        monkeypatch.setattr(Doubts, "resolve", finish_and_look)
        async with script:
            await script.publish("jobs", "job", key=1)
            await script.met(timeout=WAIT_S)
            await until(lambda: not is_learning(script))
        assert worker.read(1) == ["job"]
    assert set(would_wait) == {True}


@async_test
async def test_starting_node_waits_at_a_full_replay_log():
    config = replace(SMALL, publish_stall_s=0.02)
    async with behind_a_line() as (line, there):
        reader = await joined(there, "reader", "room")
        line.silence()
        async with Node(
            ANY_PORT, seeds=[line.endpoint], config=config, wait_for_peers=False
        ) as new:
            buffers = core_of(new).sender
            await until(buffers.is_replay_awaited)
            burst = asyncio.create_task(call_in_turn(partial(new.publish, "room")))
            await until(lambda: buffers.replay.overflows)
            calls = [asyncio.create_task(new.publish("room", [-1, PADDING])) for _ in range(9)]
            await until(lambda: buffers.replay.publications == 3 + len(calls))
            assert not any(call.done() for call in (burst, *calls))
            line.mend()
            await asyncio.gather(burst, *calls)
            assert await numbers(reader, 39) == [0, 1, 2, *[-1] * 9, *range(3, 30)]


@async_test
async def test_close_asks_newly_discovered_peers_to_acknowledge(monkeypatch, caplog):
    # No timer produces the acknowledgement, so `close` has to ask for it.
    monkeypatch.setattr(accounting, "ACK_LATEST_S", 3600)
    monkeypatch.setattr(sender, "OVERDUE_S", 3600)
    config = Config(probe_interval_s=60, forget_after_s=10_000)
    async with (
        Node(config=config, wait_for_peers=False) as there,
        there.subscribe("room") as messages,
    ):
        async with stalled(there):
            script = Node(config=config, wait_for_peers=False)
            await script.start()
            script.publish_nowait("room", 1)
            closing = asyncio.create_task(script.close())
            await until(lambda: runtime_of(script).status.closing)
        await closing
        assert (await messages.get(timeout=WAIT_S)).data == 1
    assert "dropped messages" not in caplog.text


@async_test
async def test_flush_and_drain_do_not_wait_for_an_unanswered_request():
    async with nodes(2) as (here, there):
        await joined(there, "ann", "room")
        await here.wait_for("room", timeout=WAIT_S)
        async with stalled(there):
            asking = asyncio.create_task(here.request("room", 1, timeout=WAIT_S))
            await until(lambda: open_questions(here))
            flush = runtime_of(here).begin_flush()
            assert flush.is_settled()
            assert flush.end() == {}
            asking.cancel()


@async_test
async def test_confirmed_publish_while_the_node_closes_is_refused():
    """The call finds an open node, but takes the lock after all tickets were settled."""
    async with nodes(2) as [a, b]:
        await b.client("c").join("room")
        await a.wait_for("room", 1, timeout=WAIT_S)
        status, passed, ended = runtime_of(a).status, threading.Event(), threading.Event()
        check, raised = status.check, []

        def check_and_be_slow():
            check()
            passed.set()
            assert ended.wait(10)

        def ask():
            try:
                asyncio.run(asyncio.wait_for(a.publish("room", 1, confirm=1), 5))
            except (ClosedError, TimeoutError) as error:
                raised.append(error)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(status, "check", check_and_be_slow)
            thread = threading.Thread(target=ask)
            thread.start()
            assert await asyncio.to_thread(passed.wait, 10)
            await a.close()
            ended.set()
            await asyncio.to_thread(thread.join)
        assert [type(error) for error in raised] == [ClosedError]
        assert "closed" in str(raised[0])


# ---------------------------------------------------------------- confirmations and credit


@async_test
async def test_call_that_is_cancelled_or_gets_no_answer_frees_its_ticket():
    async with nodes(2, config=PATIENT) as [a, b]:
        worker = b.client("worker", max_pending=1000)
        await worker.join("jobs", queue="workers", wait="all")
        await joined(b, "ann", "room")
        for number in range(40):
            task = asyncio.create_task(a.publish("jobs", number, confirm=WAIT_S))
            for _ in range(number % 4):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
        await until(lambda: not open_questions(a))
        jobs = data_of(await worker.get_many(timeout=WAIT_S))
        assert len(jobs) == len(set(jobs))

        async with stalled(b):
            await a.publish("room", 1, confirm=0.05)
            task = asyncio.create_task(a.publish("room", 2, confirm=0.2))
            await asyncio.sleep(0)
            task.cancel()
            await until(lambda: not open_questions(a))
            last = asyncio.create_task(a.publish("room", 3, confirm=60))
            await until(lambda: open_questions(a))
            core_of(a).status.limit_close(0.0)
            await a.close()
            assert (await last).owners == {b.id: Outcome.UNKNOWN}


@async_test
async def test_publisher_goes_on_if_the_end_of_its_limit_is_lost(monkeypatch):
    """A record about a reader's credit may be lost with its link."""
    on_credit = grants.Grants.on_credit

    def lose_lifts(self, node_id, record):
        if record.amount is not None:
            on_credit(self, node_id, record)

    monkeypatch.setattr(grants.Grants, "on_credit", lose_lifts)
    monkeypatch.setattr(grants, "LAPSE_S", 10 * WAIT_S)  # as on an overloaded node
    async with (
        nodes(2) as (publisher, subscriber),
        subscriber.subscribe("feed", overflow="wait", max_pending=8) as messages,
    ):

        async def publish_all():
            for number in range(20):
                await publisher.publish("feed", number)
                await publisher.flush()

        publishing = asyncio.create_task(publish_all())
        await until(lambda: publisher.stats().counters["waited_for_reader"])
        assert await read(messages, 20) == [*range(20)]
        await publishing


# ---------------------------------------------------------------- a blocking subscribe


@pytest.fixture
def node_and_peer(monkeypatch):
    """Provide a node, and a process that it never skips."""
    never_skip_peers(monkeypatch)
    with network("seeds") as (first, others), Remote("peer") as peer:
        peer.start(**first)
        with SyncNode(config=PATIENT, **others) as node:
            node.met(1, timeout=WAIT_S)
            yield node, peer


def read_until_gap(messages, gaps):
    def has_gap():
        with suppress(TimeoutError):
            messages.get(timeout=0)  # `on_gap` runs in a read
        return gaps

    wait_until(has_gap)


def test_signal_handler_inside_another_call_does_not_wait_and_gets_a_gap(node_and_peer):
    node, peer = node_and_peer
    made, gaps = [], []

    def subscribe(*_):
        made.append(node.subscribe("a", on_gap=lambda: gaps.append(1)))

    before = signal.signal(signal.SIGINT, subscribe)
    try:
        with core_of(node).lock:
            signal.raise_signal(signal.SIGINT)
            assert made
    finally:
        signal.signal(signal.SIGINT, before)
    read_until_gap(made[0], gaps)
    node.synced(timeout=WAIT_S)
    peer.ask("node.publish('a', 'later').members")
    assert made[0].get(timeout=WAIT_S).data == "later"
    made[0].close()


def test_subscribe_waits_for_a_slow_peer_while_its_own_node_runs(node_and_peer, monkeypatch):
    node, peer = node_and_peer
    checks = []

    def is_healthy(_runtime):
        checks.append(1)
        if len(checks) == 5:  # the call has outlasted `CLOSE_WAIT_MAX_S` five times
            peer.signal(signal.SIGCONT)
        return True

    with monkeypatch.context() as patch, peer.paused():
        patch.setattr("crdtpubsub._api.suspending.CLOSE_WAIT_MAX_S", 0.01)
        patch.setattr(Runtime, "healthy", property(is_healthy))
        messages = node.subscribe("a")
    assert len(checks) >= 5
    peer.ask("node.publish('a', 'first').members")
    assert messages.get(timeout=WAIT_S).data == "first"
    messages.close()


def test_subscribe_that_stops_waiting_for_its_own_node_gives_a_gap(node_and_peer, monkeypatch):
    node, _ = node_and_peer
    gaps = []
    with monkeypatch.context() as patch, io_thread_busy(node):
        patch.setattr("crdtpubsub._api.suspending.CLOSE_WAIT_MAX_S", 0.01)
        patch.setattr("crdtpubsub._runtime.runtime.LATE_MAX_S", 0.01)
        messages = node.subscribe("a", on_gap=lambda: gaps.append(1))
    read_until_gap(messages, gaps)
    messages.close()
