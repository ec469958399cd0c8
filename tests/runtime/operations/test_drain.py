"""`drain`, `flush` and `healthy`, with peers that stall."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    Config,
    DrainError,
    Exit,
    Message,
    Node,
    UnreachableError,
)
from crdtpubsub._protocol.delivery.buffers import sender
from crdtpubsub._protocol.engine.messaging import accounting
from crdtpubsub._runtime.operations.drain import Drain
from crdtpubsub._runtime.operations.flush import FinalFlush
from tests.support.cancelling import Outcome, cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of, open_questions, runtime_of
from tests.support.nodes import PATIENT, WAIT_S, Resources, joined, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_drain_delivers_earlier_messages_and_refuses_new_ones() -> None:
    async with nodes(2, config=PATIENT) as (node, other):
        theirs = other.client("theirs")
        await theirs.join("room")
        mine = node.client("mine")
        await mine.join("room")
        await node.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(other):
            for number in range(2000):
                node.publish_nowait("room", [number, b"x" * 1000])
            draining = asyncio.create_task(node.drain(timeout=WAIT_S))
            await until(lambda: runtime_of(node).status.sealed)
            assert not node.local_members("room")
            with pytest.raises(ClosedError, match="draining"):
                await node.publish("room", "late")
            with pytest.raises(ClosedError, match="draining"):
                await mine.join("room")
            with pytest.raises(ClosedError, match="draining"):
                node.client("new")
            with pytest.raises(ClosedError, match="draining"):
                node.subscribe("room")
            assert [m.id for m in node.members("room")] == ["theirs"]  # it can be read
            assert not draining.done()
        await draining
        got = [(await message(theirs)).data[0] for _ in range(2000)]  # type: ignore[index]
        assert got == list(range(2000))
        assert mine.pending == 2000
        while mine.pending:
            assert isinstance(await mine.get(), Message)  # and no Exit
        await until(lambda: not other.peers())  # a goodbye
        with pytest.raises(ClosedError):
            await node.drain()


@pytest.mark.parametrize("is_removed", [True, False])
@async_test
async def test_membership_that_ends_between_the_steps_of_a_drain_gets_no_messages(
    *,
    is_removed: bool,
) -> None:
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
async def test_drain_timeout_names_the_stalled_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    should_wait, waits = FinalFlush.should_wait, list[bool]()

    def record(flush: FinalFlush, now: float) -> bool:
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
async def test_drain_reports_unacknowledged_replies_and_messages() -> None:
    async with nodes(2, config=PATIENT) as (node, stalls):
        worker, asker = node.client(), stalls.client()
        await worker.join("work")
        await asker.join("room")
        await asyncio.gather(node.wait_for("room"), stalls.wait_for("work"))
        asking = asyncio.create_task(stalls.request("work", "?", timeout=WAIT_S))
        question = await message(worker)
        async with stalled(stalls):
            assert question.reply("!")
            confirmed = asyncio.create_task(node.publish("room", 1, confirm=WAIT_S))
            await until(lambda: node.stats().counters.get("confirmed"))
            with pytest.raises(DrainError) as caught:
                await node.drain(timeout=0.1)
            assert caught.value.publications == {stalls.id: ("n1", 2)}
            assert (await confirmed).members == 0
        with contextlib.suppress(UnreachableError):
            await asking


@async_test
async def test_drain_asks_to_acknowledge_a_reply_that_is_sent_during_its_flush(monkeypatch) -> None:
    # No timer produces the acknowledgement, so the node has to ask for it.
    monkeypatch.setattr(accounting, "ACK_LATEST_S", 3600)
    monkeypatch.setattr(sender, "OVERDUE_S", 3600)
    # The flush gets the whole timeout, so the drain does not wait for the reply before it.
    monkeypatch.setattr("crdtpubsub._api.draining.FLUSH_SHARE", 1.0)
    monkeypatch.setattr("crdtpubsub._api.draining.FLUSH_MAX_S", WAIT_S)
    is_flushed, flushing = Drain.is_flushed, asyncio.Event()

    def signal_flush(drain: Drain) -> bool:
        flushing.set()
        return is_flushed(drain)

    monkeypatch.setattr(Drain, "is_flushed", signal_flush)
    config = Config(probe_interval_s=3600, forget_after_s=1e7)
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
async def test_drain_of_a_single_node_and_of_one_that_does_not_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node()
    with pytest.raises(ClosedError, match="not started"):
        await node.drain()
    await node.start()
    client = node.client()
    await client.join("room")
    await node.publish("room", "mine")
    monkeypatch.setattr("crdtpubsub._protocol.waits.departure.CONFIRM_S", 600.0)
    async with asyncio.timeout(WAIT_S):  # no wait runs to its end
        await node.drain(timeout=600)
    assert (await message(client)).data == "mine"
    with pytest.raises(ClosedError):
        await client.get()
    async with contextlib.AsyncExitStack() as stack:
        drained = await stack.enter_async_context(Node())
        await drained.drain()  # in its own block: closing it once more is nothing


@pytest.mark.slow
@async_test
async def test_close_ends_two_drains_with_an_error() -> None:
    async with nodes(2) as (node, other):
        await other.client("c").join("room")
        await node.wait_for("room", timeout=WAIT_S)
        async with stalled(other):
            node.publish_nowait("room", 1)
            draining = [asyncio.create_task(node.drain(timeout=WAIT_S)) for _ in range(2)]
            await until(lambda: runtime_of(node).status.draining)
            async with asyncio.timeout(WAIT_S):
                await node.close()
                outcomes = await asyncio.gather(*draining, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [ClosedError, ClosedError]


@async_test
async def test_drain_that_is_cancelled_anywhere_closes() -> None:
    async with Node(name="other") as other:
        await other.client("c").join("room")
        before = Resources()

        async def attempt(
            cancelling: Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Outcome]],
        ) -> None:
            node = await Node(seeds=[other.endpoint]).start()
            for number in range(200):
                await node.client().join(f"room{number}")
            await node.wait_for("room", timeout=WAIT_S)
            node.publish_nowait("room", 1)
            await cancelling(node.drain(timeout=WAIT_S))
            await until(runtime_of(node).stopped)
            assert len(runtime_of(node).bell) == 0

        assert await cancelled_everywhere(attempt) >= 3
        await until(before.no_new_threads)


@async_test
async def test_flush_timeout_names_peers_and_missing_messages() -> None:
    async with nodes(2, config=PATIENT) as (here, there):
        await there.client().join("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        with core_of(there).lock:  # it takes nothing meanwhile
            for _ in range(7):
                await here.publish("room", "hello")
            with pytest.raises(DrainError, match="still running") as caught:
                await here.flush(timeout=0.05)
        assert caught.value.publications == {there.id: ("n1", 7)}
        await here.flush(timeout=WAIT_S)
        assert here.healthy


@async_test
async def test_flush_timeout_counts_unanswered_confirmed_messages() -> None:
    async with nodes(2, config=PATIENT) as (here, there):
        await there.client().join("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        with core_of(there).lock:
            publishing = asyncio.create_task(here.publish("room", "hello", confirm=WAIT_S))
            await until(lambda: open_questions(here))
            with pytest.raises(DrainError) as caught:
                await here.flush(timeout=0.05)
        assert caught.value.publications == {there.id: ("n1", 1)}
        assert (await publishing).complete


@async_test
async def test_node_is_healthy_while_its_own_thread_keeps_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made = Node("tcp://127.0.0.1:*")
    assert not made.healthy
    async with made as node:
        assert node.healthy
        core = core_of(node)
        monkeypatch.setattr("crdtpubsub._runtime.runtime.LATE_MAX_S", -1e9)
        assert not node.healthy
        monkeypatch.undo()
        await until(lambda: core.wakeups.sleeping)
        assert node.healthy
    assert not node.healthy


@async_test
async def test_work_that_is_due_at_once_is_not_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    """The engine's deadline is minus infinity after a peer has left, for example."""
    async with Node() as node:
        seen: list[bool] = []

        def at_once(_: object) -> float:
            seen.append(node.healthy)
            return float("-inf")

        with monkeypatch.context() as patch:
            patch.setattr(type(core_of(node).engine), "next_deadline", at_once)
            await until(lambda: len(seen) > 2)
        assert all(seen)


@async_test
async def test_last_frames_of_a_closing_peer_precede_the_break_of_its_link() -> None:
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

        def lend() -> None:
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
