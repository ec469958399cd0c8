"""Garbage collection closes an abandoned subscription, but never one that is in use."""

import asyncio
import gc
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from crdtpubsub import Message, Node, SyncNode
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.interrupts import without_collections
from tests.support.nodes import WAIT_S, message, nodes, until

pytestmark = pytest.mark.net


class _JobError(Exception):
    """An error that ends a task or a thread of the application."""


@contextmanager
def expect_unclosed(to: str = "") -> Iterator[None]:
    """Expect the block to leave an unclosed subscription, which warns when collected."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
        gc.collect()
    texts = {str(warning.message) for warning in caught if warning.category is ResourceWarning}
    assert any(line.startswith(f"unclosed subscription{to} of client") for line in texts), texts


# ---------------------------------------------------------------- ways to forget one


async def takes_one_and_returns(node: Node) -> None:
    messages = await node.subscribe("room")
    await messages.get()


async def raises(node: Node) -> None:
    async for _ in await node.subscribe("room"):
        raise _JobError


async def raises_in_a_handler(node: Node) -> None:
    def fail(_: list[Message]) -> None:
        raise _JobError

    await node.subscribe("room").handle(fail)


@pytest.mark.parametrize(
    "forget",
    [takes_one_and_returns, raises, raises_in_a_handler],
)
@async_test
async def test_forgotten_subscription_ends_with_a_warning(
    forget: Callable[[Node], Coroutine[Any, Any, object]],
) -> None:
    """Otherwise it stays a member, and its queue fills."""
    async with nodes(2) as (node, other):
        with expect_unclosed(" to 'room'"):
            task = asyncio.create_task(forget(node))
            await other.wait_for("room", timeout=WAIT_S)
            await other.publish("room", 1)
            await asyncio.wait([task])
            assert task.exception() is None or isinstance(task.exception(), _JobError)
            del task
        await until(lambda: not node.count("room") and not other.count("room"))
        await until(lambda: not node.stats().clients)


async def raises_in_a_later_handler_call(node: Node) -> None:
    def fail(messages: list[Message]) -> None:
        if messages[0].data:
            raise _JobError

    await node.subscribe("room").handle(fail)


@pytest.mark.parametrize("cancel", [True, False])
@pytest.mark.parametrize("forget", [raises, raises_in_a_later_handler_call])
@async_test
async def test_ended_task_frees_its_subscription_without_the_cycle_collector(
    forget: Callable[[Node], Coroutine[Any, Any, object]], cancel: bool
) -> None:
    """An idle worker hardly ever collects, and would swallow jobs meanwhile."""
    async with nodes(1) as (node,):
        with expect_unclosed(" to 'room'"), ExitStack() as restore:
            restore.callback(gc.enable)
            gc.disable()
            task = asyncio.create_task(forget(node))
            await node.wait_for("room", timeout=WAIT_S)
            if cancel:
                task.cancel()
            number = 0
            while not (await asyncio.wait([task], timeout=0.01))[0]:
                await node.publish("room", number)
                number += 1
            assert task.cancelled() or isinstance(task.exception(), _JobError)
            del task
            await until(lambda: not node.count("room"))


@async_test
async def test_finalizer_may_run_while_its_own_thread_holds_the_lock() -> None:
    """The garbage collector runs in the middle of anything."""
    async with Node() as node:
        messages = [await node.subscribe("room") for _ in range(3)]
        with core_of(node).lock, expect_unclosed(" to 'room'"):
            del messages
        await until(lambda: not node.count("room"))


@async_test
async def test_thousands_of_memberships_end_and_the_id_is_free_at_once() -> None:
    async with Node() as node:
        rooms = [f"room-{n}" for n in range(2000)]
        with expect_unclosed(" to 'room-0', 'room-1', 'room-10', 'room-100'"):
            await node.subscribe(*rooms, id="ann")
        async with node.subscribe("room-7", id="ann") as messages:
            assert node.local_channels() == ("room-7",)
            await node.publish("room-7", 1)
            assert (await messages.get(timeout=WAIT_S)).data == 1


# ---------------------------------------------------------------- subscriptions in use


@async_test
async def test_subscription_in_use_is_not_collected() -> None:
    """A waiting task or a part of the subscription holds it."""
    got: list[object] = []

    def note(items: list[Message]) -> None:
        got.extend(item.data for item in items)

    async def read(node: Node) -> None:
        async for item in node.subscribe("room"):
            note([item])

    async with Node() as node:

        def begin() -> None:
            loop = asyncio.get_running_loop()
            loop.create_task(read(node))  # noqa: RUF006  (nobody keeps it: that is the point)
            loop.create_task(node.subscribe("room").handle(note))  # noqa: RUF006

        begin()
        client = (await node.subscribe("room")).client
        await until(lambda: node.count("room") == 3)
        for n in range(3):
            gc.collect()
            await node.publish("room", n)
            assert (await message(client)).data == n
            await until(lambda: len(got) == 2 * (n + 1))  # noqa: B023
        assert node.count("room") == 3
        await node.del_channel("room")  # the tasks end


@async_test
async def test_client_stays_a_member_until_it_is_closed() -> None:
    async with Node() as node:
        await node.client("ann").join("online")
        gc.collect()
        assert [member.id for member in node.members("online")] == ["ann"]


@async_test
async def test_full_queue_may_close_a_client_of_a_closed_scope() -> None:
    """The node takes this for no internal error, and runs on."""
    async with Node() as node:
        scope = node.scope("games")
        client = scope.client("narrow", max_pending=1, overflow="close")
        await client.join("room")
        await scope.close()
        for n in range(3):
            await node.send(client.address, n)
        await until(lambda: not node.stats().clients)
        assert client.closed
        async with node.subscribe("room") as messages:
            await node.publish("room", 1)
            assert (await messages.get(timeout=WAIT_S)).data == 1


def test_closed_subscription_is_collected_without_running_python_code() -> None:
    """Python would ignore the `sys.exit` of a SIGTERM handler that runs there."""
    with SyncNode() as node:
        subscription, calls = node.subscribe("room"), list[str]()
        subscription.close()
        with without_collections():
            sys.setprofile(lambda frame, _event, _arg: calls.append(frame.f_code.co_name))
            del subscription
            sys.setprofile(None)
    assert "__del__" not in calls
