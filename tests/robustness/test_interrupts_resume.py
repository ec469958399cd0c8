"""A KeyboardInterrupt in a publication that is kept for later, and in a read that meets a gap."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from crdtpubsub import Client, Node
from crdtpubsub._protocol.engine.effects import GapCause
from tests.robustness.interrupting import breaks, check, everywhere
from tests.support.coroutines import async_test
from tests.support.gaps import GAP, Log
from tests.support.internals import core_of, mailbox_of
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes
from tests.support.pairs import existing, newcomer, pair_of

pytestmark = pytest.mark.net

Call = Callable[[int], Coroutine[Any, Any, object]]


async def publish_everywhere(node: Node, ann: Client) -> tuple[list[int], set[int]]:
    """Interrupt each way of publishing; return the numbers, and those that may be missing."""
    numbers: list[int] = []
    optional: set[int] = set()

    async def at(call: Call, place: int) -> bool:
        numbers.extend(range(first := len(numbers), first + 3))
        await node.publish("room", first)  # leaves a batch open
        if broken := breaks(place, call(first + 1)):
            optional.add(first + 1)
        check(node)
        await node.publish("room", first + 2)
        return broken

    for call in (
        partial(node.publish, "room"),
        partial(node.publish, "room", headers={"k": "v"}),
        partial(node.send, ann.address),
    ):
        await everywhere(partial(at, call))
    return numbers, optional


async def check_delivery(ann: Client, numbers: list[int], optional: set[int]) -> None:
    got = Log()
    while numbers[-1] not in got:
        got.add(await ann.get_many(timeout=WAIT_S))
    assert got == [number for number in numbers if number not in optional or number in got]


@async_test
async def test_interrupt_anywhere_in_a_publication_that_is_held() -> None:
    async with pair_of("node") as pair:
        await pair.cut()
        published = await publish_everywhere(pair.here, pair.ann)
        pair.line.mend()
        await check_delivery(pair.ann, *published)
        assert (pair.log, pair.counter("outboxes_bytes")) == ([], 0)


@async_test
async def test_interrupt_anywhere_in_a_publication_that_is_kept_for_replay() -> None:
    async with existing("node", 1) as others:
        ann = await joined(others[0], "ann", "room")
        async with newcomer("node", others) as new:
            published = await publish_everywhere(new.scope, ann)
        await check_delivery(ann, *published)


@pytest.mark.parametrize("read", ["get", "get_many"])
@pytest.mark.parametrize("cause", ["drop_oldest", "drop_newest", "link"])
@async_test
async def test_interrupt_anywhere_in_a_read_loses_neither_gap_nor_message(
    cause: str, read: str
) -> None:
    """`on_gap` is repeated if it may not have finished."""
    async with nodes(1, config=PATIENT) as [node]:
        log, core = Log(), core_of(node)
        overflow: Any = "drop_oldest" if cause == "link" else cause
        client = node.client(max_pending=3, overflow=overflow, on_gap=log.gap)
        await client.join("room")
        taken: list[Any] = []

        async def read_once() -> None:
            nonlocal taken
            taken += await client.get_many() if read == "get_many" else (await client.get(),)

        async def prepare() -> list[object]:
            """Queue messages and a gap, and return what the reader must see."""
            for number in range(1 if cause == "link" else 4):
                await node.publish("room", number)
            if cause == "drop_oldest":
                return [GAP, 1, 2, 3]
            if cause == "link":
                with core.lock:
                    core.clients.signal_gap(GapCause.PAUSE)
                await node.publish("room", 1)
                return [0, GAP, 1]
            await client.get()
            await client.get()
            await node.publish("room", 4)
            return [2, GAP, 4]

        async def at(reads_before: int, place: int) -> bool:
            log.clear()
            expected, broken, reads = await prepare(), False, 0
            while log[-1:] != expected[-1:]:
                assert client.pending, (place, log)
                if reads == reads_before:
                    broken = breaks(place, read_once())
                else:
                    await read_once()
                log.add(taken)
                taken.clear()
                reads += 1
                check(node)
            once = [x for n, x in enumerate(log) if x != GAP or GAP not in log[:n]]
            assert once == expected, place
            assert (client.pending, mailbox_of(client).ready()) == (0, False), place
            return broken

        for reads_before in range(1 if cause == "drop_oldest" else 2):
            await everywhere(partial(at, reads_before))
