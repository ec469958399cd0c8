"""`drain` delivers or counts every published message, and then closes the node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from crdtpubsub import ClosedError, ConfigError, DrainError, Exit, Message, Node, UnreachableError
from tests.api.helpers import WAIT_S, held, message, nodes, until
from tests.api.test_cancellation import stalled
from tests.cancelling import Outcome, cancelled_everywhere
from tests.coroutines import async_test
from tests.internals import mailbox_of, runtime_of

pytestmark = pytest.mark.net


@async_test
async def test_drain_delivers_earlier_messages_and_refuses_new_ones() -> None:
    async with nodes(2) as (node, other):
        theirs = other.client("theirs")
        await theirs.join("room")
        mine = node.client("mine")
        await mine.join("room")
        await node.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(other):
            for number in range(2000):
                node.publish_nowait("room", [number, b"x" * 1000])
            draining = asyncio.create_task(node.drain(timeout=WAIT_S))
            await until(lambda: not node.local_members("room"))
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


@async_test
async def test_restart_of_workers_loses_no_message_of_a_queue_group() -> None:
    """Messages are on their way to a worker when it begins to drain; it still does these jobs."""
    done: list[int] = []

    async def work(node: Node) -> None:
        async with node.subscribe("jobs", queue="workers") as jobs:
            async for job in jobs:
                done.append(job.data)  # noqa: PERF401  (it is read meanwhile)

    async with Node() as boss, asyncio.TaskGroup() as tasks:
        workers = [await Node().start() for _ in range(4)]
        for worker in workers:
            tasks.create_task(work(worker))
        await boss.wait_for("jobs", 4, timeout=WAIT_S)
        sent = 0
        for worker in workers[1:]:
            draining = tasks.create_task(worker.drain())
            while not draining.done():
                for _ in range(50):
                    await boss.publish("jobs", sent)
                    sent += 1
                await asyncio.sleep(0)
        await until(lambda: len(done) >= sent)
        assert sorted(done) == list(range(sent))
        await workers[0].close()


@async_test
async def test_a_peer_that_takes_nothing_is_named_after_the_timeout() -> None:
    async with nodes(3) as (node, stalls, reads):
        clients = [other.client(other.name, max_pending_bytes=2**30) for other in (stalls, reads)]
        for client in clients:
            await client.join("room")
        await node.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(stalls):
            for number in range(100):
                node.publish_nowait("room", [number, b"x" * 10_000])
            began_s = time.monotonic()
            with pytest.raises(DrainError, match="100 by n1; the node is closed") as caught:
                await node.drain(timeout=0.3)
            assert time.monotonic() - began_s < 0.3 + 1.0
            assert caught.value.publications == {stalls.id: ("n1", 100)}
        assert runtime_of(node).ended()
        assert clients[1].pending == 100


@async_test
async def test_drain_reports_unacknowledged_replies_and_messages() -> None:
    async with nodes(2) as (node, stalls):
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
async def test_drain_of_a_single_node_and_of_one_that_does_not_run() -> None:
    node = Node()
    with pytest.raises(ClosedError, match="not started"):
        await node.drain()
    await node.start()
    client = node.client()
    await client.join("room")
    await node.publish("room", "mine")
    began_s = time.monotonic()
    await node.drain(timeout=WAIT_S)
    assert time.monotonic() - began_s < 1.0
    assert (await message(client)).data == "mine"
    with pytest.raises(ClosedError):
        await client.get()
    async with contextlib.AsyncExitStack() as stack:
        drained = await stack.enter_async_context(Node())
        await drained.drain()  # in its own block: closing it once more is nothing


@async_test
async def test_close_ends_two_drains_with_an_error() -> None:
    async with nodes(2) as (node, other):
        await other.client("c").join("room")
        await node.wait_for("room", timeout=WAIT_S)
        async with stalled(other):
            node.publish_nowait("room", 1)
            draining = [asyncio.create_task(node.drain(timeout=WAIT_S)) for _ in range(2)]
            await until(lambda: runtime_of(node).draining)
            async with asyncio.timeout(WAIT_S):
                await node.close()
                outcomes = await asyncio.gather(*draining, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [ClosedError, ClosedError]


@async_test
async def test_a_drain_that_is_cancelled_anywhere_closes() -> None:
    async with Node(name="other") as other:
        await other.client("c").join("room")
        before = held()[0]

        async def attempt(
            cancelling: Callable[[Coroutine[Any, Any, Any]], Coroutine[Any, Any, Outcome]],
        ) -> None:
            node = await Node(seeds=[other.endpoint]).start()
            for number in range(200):
                await node.client().join(f"room{number}")
            await node.wait_for("room", timeout=WAIT_S)
            node.publish_nowait("room", 1)
            await cancelling(node.drain(timeout=WAIT_S))
            await until(runtime_of(node).ended)
            assert len(runtime_of(node).bell) == 0

        assert await cancelled_everywhere(attempt) >= 3
        assert held()[0] == before


@async_test
async def test_drain_ends_many_memberships_without_exits() -> None:
    async with nodes(2) as (node, other):
        clients = [node.client(f"c{number}") for number in range(300)]
        for client in clients:
            await client.join("room")
        await other.wait_for("room", 300, timeout=WAIT_S)
        watched = other.client("watches")
        await node.drain(timeout=WAIT_S)
        await until(lambda: not other.count("room"))
        assert not any(client.pending for client in clients)
        with pytest.raises(ConfigError):
            await node.start()
        assert not isinstance(mailbox_of(watched).take(), Exit)


@async_test
async def test_a_drain_without_an_end_is_refused_and_the_node_goes_on() -> None:
    """`timeout=None` must be rejected before the node stops accepting new work."""
    async with nodes(1) as [node]:
        client = node.client()
        await client.join("room")
        with pytest.raises(ConfigError, match="number of seconds"):
            await node.drain(timeout=None)  # type: ignore[arg-type]
        await node.publish("room", "still here")
        assert (await message(client)).data == "still here"
