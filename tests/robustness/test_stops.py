"""Starts and stops at random moments, short-lived event loops, and user code that raises."""

import asyncio
import contextlib
import gc
import random
import threading
import time
import warnings
from collections.abc import Callable
from typing import Any, Final

import pytest

from crdtpubsub import ClosedError, Message, Node, PayloadError
from tests.conftest import scaled
from tests.support.coroutines import async_test
from tests.support.internals import runtime_of
from tests.support.nodes import WAIT_S, held, message, nodes, until

pytestmark = pytest.mark.net

STOPS: Final = 60
LOOPS: Final = 50
CALLERS: Final = 4


# ---------------------------------------------------------------- random moments


async def _work(seed: str) -> None:
    """Repeat every kind of call that waits."""
    async with Node(seeds=[seed]) as node:
        client = node.client()
        async with node.subscribe("room", id="s") as messages:
            while True:
                await client.join("room")
                await node.wait_for("room", 3, timeout=WAIT_S)
                await node.converged(timeout=WAIT_S)
                receipt = await node.publish("room", "tick")
                assert receipt.members >= 2
                await client.get()
                await messages.get()
                await client.leave("room")


async def _cancelled(seed: str, after_s: float) -> None:
    working = asyncio.create_task(_work(seed))
    await asyncio.sleep(after_s)
    working.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await working


async def _closed_elsewhere(seed: str, after_s: float) -> None:
    """Close the node from another thread's event loop while this thread reads."""
    node = Node(seeds=[seed])

    def close() -> None:
        time.sleep(after_s)
        asyncio.run(node.close())

    closer = threading.Thread(target=close)
    closer.start()
    with contextlib.suppress(ClosedError):
        await node.start()
        client = node.client()
        await client.join("room")
        while True:
            await node.publish("room", "tick")
            await client.get()
    await asyncio.to_thread(closer.join)
    await node.close()


async def _forgotten(seed: str, after_s: float) -> None:
    """Abandon the node without closing it."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        node = await Node(seeds=[seed]).start()
        await node.client().join("room")
        await asyncio.sleep(after_s)
        del node
        gc.collect()


async def _loop_closed(seed: str, after_s: float) -> None:
    """End the node's event loop, then close the node from another loop."""
    made: list[Node] = []

    async def begin() -> None:
        made.append(Node(seeds=[seed]))
        await made[0].start()
        client = made[0].client()
        await client.join("room")
        while True:
            await client.get()

    def run() -> None:
        loop = asyncio.new_event_loop()
        beginning: Any = loop.create_task(begin())
        loop.run_until_complete(asyncio.sleep(after_s))
        beginning._log_destroy_pending = False  # noqa: SLF001
        loop.close()

    await asyncio.to_thread(run)
    await made[0].close()


WAYS: Final = (_cancelled, _closed_elsewhere, _forgotten, _loop_closed)


async def stop_at_random(seed: int, times: int) -> None:
    """Repeatedly start a node and stop it in a random way, and check for leaks."""
    rng = random.Random(seed)
    before: tuple[list[str], int, int] | None = None
    for stops in (len(WAYS), times):
        async with Node(name="witness") as witness:
            await witness.client("w").join("room")
            for number in range(stops):
                way = WAYS[number % len(WAYS)]
                after_s = rng.choice((0.0, rng.uniform(0.0, 0.005), rng.uniform(0.0, 0.03)))
                async with asyncio.timeout(WAIT_S):
                    await way(witness.endpoint, after_s)
                await until(lambda: held()[0] == ["crdtpubsub-witness"])
                await until(lambda: [m.id for m in witness.members("room")] == ["w"])
        gc.collect()
        before = before or held()  # after the first few, everything that stays is there
    assert before is not None
    _, threads, files = before
    await until(lambda: held()[2] <= files)
    await until(lambda: held()[1] <= threads)


@pytest.mark.slow
@async_test
async def test_node_that_is_stopped_at_random_moments_leaves_nothing() -> None:
    await stop_at_random(1, STOPS)


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@async_test
async def test_stopping_a_node_at_many_moments_leaves_nothing() -> None:
    await stop_at_random(2, scaled(1000))


# ---------------------------------------------------------------- many short loops


@pytest.mark.slow
@async_test
async def test_each_call_may_run_in_an_event_loop_of_its_own() -> None:
    """Use a new event loop for each call, from several threads, as `async_to_sync` does."""
    async with nodes(2) as (node, other):
        client = node.client("c")

        def call(number: int) -> None:
            reader = node.client(f"reader{number}")
            asyncio.run(reader.join("room"))
            for turn in range(LOOPS):
                asyncio.run(other.wait_for("room", 1, timeout=WAIT_S))
                asyncio.run(other.publish("room", [number, turn]))
                asyncio.run(node.converged(timeout=WAIT_S))
                item = asyncio.run(reader.get(timeout=WAIT_S))
                assert isinstance(item, Message)
            asyncio.run(reader.close())

        await client.join("room")
        await asyncio.gather(*(asyncio.to_thread(call, number) for number in range(CALLERS)))
        got = [(await message(client)).data for _ in range(CALLERS * LOOPS)]
        for number in range(CALLERS):
            assert [d for d in got if d[0] == number] == [[number, t] for t in range(LOOPS)]  # type: ignore[index]
        assert len(runtime_of(node).bell) == len(runtime_of(other).bell) == 0


@async_test
async def test_node_survives_a_closed_loop_with_waiting_tasks() -> None:
    async with Node() as node:
        waits: list[Callable[[], Any]] = [
            lambda: node.wait_for("room", 9),
            node.client().get,
            lambda: anext(node.events()),
            lambda: anext(aiter(node.client())),
        ]

        def wait_and_go(wait: Callable[[], Any]) -> None:
            loop = asyncio.new_event_loop()
            waiting: Any = loop.create_task(wait())
            loop.run_until_complete(asyncio.sleep(0))
            assert not waiting.done()
            waiting._log_destroy_pending = False  # noqa: SLF001
            loop.close()

        for wait in waits:
            await asyncio.to_thread(wait_and_go, wait)
        client = node.client("c")
        await client.join("room")  # wakes waiters that no longer exist
        await node.publish("room", 1)
        assert (await message(client)).data == 1


# ---------------------------------------------------------------- user code that raises


class Unpackable:
    """A value whose packing fails without a useful reason."""

    def __repr__(self) -> str:
        raise LookupError("no repr either")

    __str__ = __repr__


class Unreadable(dict[str, int]):
    """Raises while it is packed."""

    def items(self) -> Any:
        raise LookupError("mine")


class UnreadableError(Exception):
    def __str__(self) -> str:
        raise LookupError("no words")


class RaisesUnreadableError(dict[str, int]):
    """Raises an unprintable error while it is packed."""

    def items(self) -> Any:
        raise UnreadableError


@async_test
async def test_payload_that_raises_is_refused_and_spoils_no_other() -> None:
    async with Node() as node:
        client = node.client("c")
        await client.join("room")
        for raises in (
            Unpackable(),
            Unreadable(a=1),
            RaisesUnreadableError(a=1),
            [1, Unpackable()],
            {1, 2},
        ):
            with pytest.raises(PayloadError):
                await node.publish("room", raises)
            with pytest.raises(PayloadError):
                node.publish_nowait("room", {"before": raises})
            with pytest.raises(PayloadError):
                await client.join("room", meta=raises)
            await node.publish("room", "next")
            assert (await message(client)).data == "next"
        assert not client.pending
