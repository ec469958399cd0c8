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
@async_test
async def test_pipeline_keeps_to_the_pace_of_its_end():
    async with nodes(3) as (first, middle, last):

        async def forward(messages):
            async for message in messages:
                await middle.publish("out", message.data)

        async with middle.subscribe("feed") as messages, last.subscribe("out") as results:
            forwarding = asyncio.create_task(forward(messages))
            (numbers, _), _ = await asyncio.gather(
                read_slowly(results, 2 * FLOOD), flood(first, count=2 * FLOOD)
            )
        await forwarding
        assert numbers == [*range(2 * FLOOD)]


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


async def in_task(awaitable):
    (task,), _ = await asyncio.wait([asyncio.ensure_future(awaitable)])
    return task.result()


async def in_group(coroutine):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(coroutine)


@pytest.mark.slow
@pytest.mark.parametrize("style", ["get in a task", "step in a task", "group", "second loop"])
@async_test
async def test_reader_that_publishes_to_its_flooded_channel_goes_on(style):
    async with nodes(2) as (node, feeder), node.subscribe("feed") as messages:
        steps = aiter(messages)
        await node.publish("feed", "first")
        await anext(steps)
        if style == "second loop":
            await node.publish("feed", "second")

            async def read_one():
                await anext(aiter(messages))

            await asyncio.create_task(read_one())
        flooding = asyncio.create_task(flood(feeder))
        finished = []
        async with asyncio.timeout(2 * WAIT_S):
            while len(finished) < FLOOD:
                reading = messages.get() if style == "get in a task" else anext(steps)
                number, blob, *hops = (
                    await (in_task(reading) if "task" in style else reading)
                ).data
                await asyncio.sleep(0.003)  # the work
                if hops:
                    finished.append(number)
                else:
                    publishing = node.publish("feed", [number, blob, None])
                    await (in_group(publishing) if style == "group" else publishing)
        await flooding
        assert finished == [*range(FLOOD)]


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
