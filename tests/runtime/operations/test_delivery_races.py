"""Rare interleavings in the delivery of messages, which only internals can stage."""

import asyncio
import threading
from dataclasses import replace
from functools import partial

import pytest

from crdtpubsub import ClosedError, Config, Node
from crdtpubsub._protocol.delivery.buffers import sender
from crdtpubsub._protocol.delivery.pacing import grants
from crdtpubsub._protocol.engine.membership.doubts import Doubts
from crdtpubsub._protocol.engine.messaging import accounting
from crdtpubsub.names import DEFAULT_SCOPE
from tests.contract.messages.buffers import PADDING, SMALL, behind_a_line, call_in_turn, numbers
from tests.contract.messages.helpers import ANY_PORT, read, running_worker
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, engine_of, is_learning, runtime_of
from tests.support.nodes import WAIT_S, joined, nodes, until
from tests.support.processes.remote import networks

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
