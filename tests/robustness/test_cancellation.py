"""Cancellation at every await point of the public API loses no message and no wake-up."""

import asyncio
import gc
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from crdtpubsub import Change, Client, ClosedError, Config, Member, Message, Node, PeerLeft, PeerUp
from tests.support.cancelling import Outcome, cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import (
    core_of,
    engine_of,
    expecting,
    feed_of,
    mailbox_of,
    open_questions,
    reader_of,
    runtime_of,
)
from tests.support.nodes import WAIT_S, held, message, nodes, until

pytestmark = pytest.mark.net

Cancelling = Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Outcome]]


def assert_no_waiters(*made: Node) -> None:
    for node in made:
        assert len(runtime_of(node).bell) == expecting(node) == 0
        for mailbox in core_of(node).mailboxes.values():
            assert len(mailbox.bell) == 0


async def whole(call: Coroutine[Any, Any, Any]) -> Outcome:
    """Run the call without cancelling it."""
    outcome = Outcome(place=0, late=False)
    outcome.result = await call
    return outcome


@async_test
async def test_start_and_close() -> None:
    async def start(cancelling: Cancelling) -> None:
        node = Node()
        outcome = await cancelling(node.start())
        if outcome.cancelled:
            with pytest.raises(ClosedError):
                node.members("room")
        await node.close()
        assert len(runtime_of(node).bell) == expecting(node) == 0

    async def close(cancelling: Cancelling) -> None:
        node = await Node().start()
        await cancelling(node.close())
        with pytest.raises(ClosedError):
            node.members("room")
        await until(runtime_of(node).stopped)

    await start(whole)
    gc.collect()
    await until(lambda: not held()[0])
    before = held()
    for attempt in (start, close):  # its thread may be so quick that there is nothing to wait for
        places = 0
        while not places:
            places = await cancelled_everywhere(attempt)
    gc.collect()
    await until(lambda: not held()[0])
    await until(lambda: held()[2] <= before[2])


@async_test
async def test_calls_that_do_not_wait_cannot_be_cancelled() -> None:
    async with nodes(1) as (node,):
        client = node.client("c")
        theirs = Member("room", "c", node.id)
        calls: list[Callable[[], Coroutine[Any, Any, Any]]] = [
            lambda: node.add_channel("other"),
            lambda: node.join("room", client),
            lambda: client.update("room", meta=1),
            lambda: node.leave("room", theirs),
            lambda: client.join("room"),
            lambda: client.leave("room"),
            lambda: node.del_channel("other"),
            client.get,  # its Exit is there
            lambda: node.publish("room", 1),
            lambda: node.wait_for("room", 0),
            client.close,
        ]
        for call in calls:

            async def attempt(
                cancelling: Cancelling, call: Callable[[], Coroutine[Any, Any, Any]] = call
            ) -> None:
                if not client.pending and not client.closed:
                    await client.join("room")
                    await node.leave("room", theirs)
                await cancelling(call())

            assert await cancelled_everywhere(attempt) == 0


@async_test
async def test_get_and_both_ways_to_iterate() -> None:
    async with nodes(2) as (node, other):
        client = node.client("c")
        await client.join("room")
        subscription = await node.subscribe("room", id="s")
        await other.wait_for("room", 2, timeout=WAIT_S)
        sent = 0

        async def first(items: AsyncIterator[object]) -> object:
            return await anext(items)

        async def attempt(
            cancelling: Cancelling, call: Callable[[], Coroutine[Any, Any, Any]], reader: Client
        ) -> None:
            nonlocal sent
            sent += 1
            getting = asyncio.create_task(cancelling(call()))
            await until(lambda: len(mailbox_of(reader).bell) or getting.done())
            await other.publish("room", sent)
            outcome = await getting
            read = await message(reader) if outcome.cancelled else outcome.result
            if isinstance(read, list):
                (read,) = read
            assert read.data == sent, outcome
            (idle,) = {client, subscription.client} - {reader}
            assert (await message(idle)).data == sent
            assert not reader.pending

        ways: list[tuple[Callable[[], Coroutine[Any, Any, Any]], Client]] = [
            (client.get, client),
            (lambda: client.get(timeout=WAIT_S), client),
            (lambda: subscription.get(timeout=WAIT_S), subscription.client),
            (client.get_many, client),
            (lambda: subscription.get_many(timeout=WAIT_S), subscription.client),
            (lambda: first(aiter(client)), client),
            (lambda: first(aiter(subscription)), subscription.client),
        ]
        for call, reader in ways:
            with_this = partial(attempt, call=call, reader=reader)
            assert await cancelled_everywhere(with_this) == 2
        assert_no_waiters(node, other)


@async_test
async def test_subscription_that_is_entered_and_left() -> None:
    async with nodes(1) as (node,):

        async def use() -> list[object]:
            got: list[object] = []
            async with node.subscribe("room", "other", id="s") as messages:
                await node.publish("room", "one")
                async for item in messages:
                    got.append(item.data)
                    if len(got) == 2:
                        break
            return got

        async def attempt(cancelling: Cancelling) -> None:
            using = asyncio.create_task(cancelling(use()))
            await until(lambda: node.count("room") or using.done())
            if node.count("room"):
                await node.publish("room", "two")
            await using
            assert node.count("room") == node.count("other") == 0
            await node.client("s").close()  # its id is free again

        assert await cancelled_everywhere(attempt) >= 2
        assert_no_waiters(node)


@async_test
async def test_wait_for_converged_and_events() -> None:
    async with nodes(2) as (node, other):
        client = other.client("c")
        events = node.events()

        async def wait_for(cancelling: Cancelling) -> None:
            waiting = asyncio.create_task(cancelling(node.wait_for("room", timeout=WAIT_S)))
            await until(lambda: expecting(node) or waiting.done())
            await client.join("room")
            await waiting
            await client.leave("room")
            await until(lambda: not node.count("room"))

        async def converged(cancelling: Cancelling) -> None:
            await client.join("room", meta=1)
            await cancelling(node.converged(timeout=WAIT_S))
            await node.converged(timeout=WAIT_S)

        async def met(cancelling: Cancelling) -> None:
            await cancelling(node.met(timeout=WAIT_S))
            await node.met(timeout=WAIT_S)

        async def next_event(cancelling: Cancelling) -> None:
            waiting = asyncio.create_task(cancelling(anext(events)))
            await until(lambda: len(feed_of(events).bell) or waiting.done())
            async with Node(name="passing", seeds=[node.endpoint]) as passing:
                outcome = await waiting
                seen = [] if outcome.cancelled else [outcome.result]
                async with asyncio.timeout(WAIT_S):
                    while not any(isinstance(e, PeerUp) and e.node == passing.id for e in seen):
                        seen.append(await anext(events))
            async with asyncio.timeout(WAIT_S):
                async for event in events:
                    if isinstance(event, PeerLeft) and event.node == passing.id:
                        break

        assert await cancelled_everywhere(wait_for) >= 2
        assert await cancelled_everywhere(converged) >= 1
        assert await cancelled_everywhere(met) >= 1
        assert await cancelled_everywhere(next_event) >= 1
        await until(lambda: len(feed_of(events).bell) == 0)
        assert_no_waiters(node, other)


@async_test
async def test_publication_that_waits_for_room_was_queued() -> None:
    config = Config(outbox_high_water_bytes=1024, publish_wait_max_s=0.05, publish_stall_s=0.2)
    async with nodes(2, config=config) as (node, other):
        client = other.client("c")
        await client.join("room")
        await node.wait_for("room", timeout=WAIT_S)
        line = core_of(node).sender.links[other.endpoint]
        progress_if_full = core_of(node).sender.backpressure.progress_if_full
        sent = 0

        async def attempt(cancelling: Cancelling) -> None:
            nonlocal sent
            # All was read, and is perhaps not acknowledged yet: to a link that stalled a publisher
            # nothing is given before.
            await until(lambda: progress_if_full(other.id) is None and not line.stalled)
            async with stalled(other):
                while progress_if_full(other.id) is None:
                    while progress_if_full(other.id) is None:
                        sent += node.publish_nowait("room", [sent, b"x" * 4096])
                    await until(lambda: not line.outbox)  # it is all under way
                outcome = await cancelling(node.publish("room", [sent, b"x"]))
                sent += 1
            for _ in range(sent - read()):
                item = await message(client)
                assert isinstance(item, Message)
                got.append(item.data[0])  # type: ignore[index]
            assert got == list(range(sent)), outcome

        got: list[int] = []

        def read() -> int:
            return len(got)

        assert await cancelled_everywhere(attempt) >= 2
        assert_no_waiters(node, other)


@async_test
async def test_cancelled_confirmed_message_is_delivered_at_most_once() -> None:
    async with nodes(2) as (node, other):
        client = other.client("c")
        await client.join("room")
        await node.wait_for("room", timeout=WAIT_S)
        sent = 0

        async def attempt(
            cancelling: Cancelling, make: Callable[[int], Coroutine[Any, Any, Any]]
        ) -> None:
            nonlocal sent
            sent += 1
            outcome = await cancelling(make(sent))
            if not outcome.cancelled:
                assert outcome.result.members == 1
            await node.publish("room", "last", confirm=WAIT_S)
            got = []
            while client.pending:
                item = await message(client)
                got.append(item.data)
            # It was queued before anything could be cancelled, and the next came behind it.
            assert sorted(map(str, got)) == [str(sent), "last"], outcome
            await until(lambda: not open_questions(node))

        def publish(number: int) -> Coroutine[Any, Any, Any]:
            return node.publish("room", number, confirm=WAIT_S)

        def send(number: int) -> Coroutine[Any, Any, Any]:
            return node.send(client.address, number, confirm=WAIT_S)

        for make in (publish, send):
            assert await cancelled_everywhere(partial(attempt, make=make)) >= 1
        assert_no_waiters(node, other)


@async_test
async def test_cancelled_waits_for_peers_leave_no_open_question() -> None:
    async with nodes(2) as (node, other):
        client, theirs = node.client("c"), other.client("ears")
        await theirs.join("ears", wait="all", timeout=WAIT_S)
        sent = 0

        async def synced(cancelling: Cancelling) -> None:
            await client.join("room")
            async with stalled(other):
                waiting = asyncio.create_task(cancelling(node.synced(timeout=WAIT_S)))
                await until(lambda: len(runtime_of(node).bell) or waiting.done())
            await waiting
            await client.leave("room")

        async def join(cancelling: Cancelling) -> None:
            async with stalled(other):
                call = client.join("room", wait="all", timeout=WAIT_S)
                waiting = asyncio.create_task(cancelling(call))
                await until(lambda: len(runtime_of(node).bell) or waiting.done())
            await waiting
            await node.synced(timeout=WAIT_S)  # the write took effect despite the cancellation
            assert other.count("room") == 1
            await client.leave("room")

        async def published_after(cancelling: Cancelling) -> None:
            nonlocal sent
            sent += 1
            # What it writes is on its way when its token is known here: waited for, or there by
            # now. Its lock cannot be held meanwhile: its I/O thread would stand before it, and
            # the join behind that.
            await theirs.join("room")
            outcome = await cancelling(node.publish("ears", sent, after=other.token()))
            await node.publish("ears", "last")
            got = [(await message(theirs)).data]
            while got[-1] != "last":
                got.append((await message(theirs)).data)
            assert got == (["last"] if outcome.cancelled else [sent, "last"]), outcome
            await theirs.leave("room")

        for attempt in (synced, join):
            assert await cancelled_everywhere(attempt) >= 1
        await cancelled_everywhere(published_after)
        await until(lambda: not core_of(node).read(engine_of(node).queries.still_open))
        assert_no_waiters(node, other)


@async_test
async def test_watcher_loses_no_change() -> None:
    async with nodes(1) as (node,):
        client, watch = node.client("c"), node.watch("room")
        await anext(watch)

        async def attempt(cancelling: Cancelling) -> None:
            waiting = asyncio.create_task(cancelling(anext(watch)))
            await until(lambda: len(reader_of(watch).feed.bell) or waiting.done())
            await client.join("room")
            outcome = await waiting
            change = await anext(watch) if outcome.cancelled else outcome.result
            assert isinstance(change, Change)
            assert [member.id for member in change.joined] == ["c"]
            await client.leave("room")
            change = await anext(watch)
            assert isinstance(change, Change)
            assert [member.id for member in change.left] == ["c"]

        assert await cancelled_everywhere(attempt) >= 2
        assert len(reader_of(watch).feed.bell) == 0


@async_test
async def test_timeouts_work_while_a_cancelled_task_cleans_up() -> None:
    async with Node() as node:
        task = asyncio.current_task()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Future()
        for wait in (node.client().get, partial(node.wait_for, "room")):
            with pytest.raises(TimeoutError):
                await wait(timeout=0.01)
        asyncio.get_running_loop().call_soon(task.cancel)
        with pytest.raises(asyncio.CancelledError):
            await node.wait_for("room", timeout=WAIT_S)
