"""A reader that also publishes keeps to the pace of its subscribers, and never waits for itself."""

import asyncio

import pytest

from tests.contract.messages.floods import (
    FLOOD,
    flood,
    read_slowly,
    waits_of,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@pytest.mark.slow
@pytest.mark.parametrize("has_read", [False, True])
@async_test
async def test_task_does_not_wait_for_its_own_queue(has_read):
    async with nodes(1) as (node,), node.subscribe("feed") as messages:
        if has_read:
            await node.publish("feed", "first")
            await messages.get()
        await flood(node, count=40)
        assert waits_of(node) == 0
        async with asyncio.timeout(WAIT_S):  # it waits only briefly before the queue overflows
            await flood(node)


@pytest.mark.parametrize("has_read", [False, True])
@async_test
async def test_publisher_waits_for_the_task_to_which_it_has_handed_its_queue(has_read):
    async with nodes(1) as (node,), node.subscribe("feed") as messages:
        if has_read:
            await node.publish("feed", "first")
            await messages.get()

        async def read_late():
            await until(lambda: waits_of(node))
            return await read_slowly(messages)

        reading = asyncio.create_task(read_late())
        await flood(node)
        assert (await reading)[0] == [*range(FLOOD)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stages", "count"), [(2, 1), (2, 3), pytest.param(3, 3, marks=pytest.mark.nightly)]
)
@async_test
async def test_ring_with_a_feed_loses_nothing(stages, count):
    """Each message goes around twice, while the feed adds more than all queues hold."""
    total = 70 * stages
    finished = []
    reads = []
    async with nodes(count) as made, asyncio.TaskGroup() as tasks:

        async def forward(node, messages, to):
            async for message in messages:
                number, blob, *hops = message.data
                reads.append(number)
                if len(hops) == 2 * stages:
                    finished.append(number)
                else:
                    await node.publish(to, [number, blob, *hops, None])

        queues = [await made[at % count].subscribe(f"ring{at}") for at in range(stages)]
        for at, messages in enumerate(queues):
            tasks.create_task(forward(made[at % count], messages, f"ring{(at + 1) % stages}"))
        tasks.create_task(flood(made[-1], "ring0", total))
        while len(finished) < total:  # copying gigabytes may take long, but must not stop
            await until(lambda: reads)
            reads.clear()
        assert finished == [*range(total)]
        for messages in queues:
            await messages.close()
