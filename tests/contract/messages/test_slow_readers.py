"""A slow reader slows the publishers of its channel, and so loses nothing."""

import asyncio
from contextlib import asynccontextmanager
from itertools import product

import pytest

from crdtpubsub import Config, Node
from tests.contract.messages.floods import (
    BLOB,
    FLOOD,
    LIMIT,
    MIB,
    blocked,
    flood,
    read_slowly,
    waits_of,
)
from tests.contract.messages.helpers import read, running_worker, warnings_in
from tests.contract.setups import also_on, not_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, stop_reading, until

pytestmark = pytest.mark.net

one_or_two_nodes = pytest.mark.parametrize("size", [1, 2], ids=["same node", "other node"])
needs_tasks = not_on("blocking", reason="the test orders or cancels its calls as tasks")


CALLS = {
    "publish": lambda scope, _, data: scope.publish("feed", data),
    "key": lambda scope, _, data: scope.publish("feed", data, key="k"),
    "confirm": lambda scope, _, data: scope.publish("feed", data, confirm=6 * WAIT_S),
    "send": lambda scope, address, data: scope.send(address, data),
    "new channels": lambda scope, _, data: scope.publish(f"feed.{data[0]}", data),
}


async def check_that_a_flood_waits_for_its_reader(publisher, subscriber, call):
    async def send_all():
        for number in range(FLOOD):
            await CALLS[call](publisher, messages.client.address, [number, BLOB])

    options = {"pattern": "feed.*"} if call == "new channels" else {}
    async with await subscriber.subscribe("feed", **options) as messages:
        sending = await blocked(send_all(), messages)
        await until(lambda: waits_of(publisher))
        (numbers, peak_bytes), _ = await asyncio.gather(read_slowly(messages), sending)
    assert numbers == [*range(FLOOD)]
    assert peak_bytes <= LIMIT


@pytest.mark.slow
@also_on("sharded")
@async_test
async def test_slow_reader_gets_all_in_order(setup):
    async with setup.scopes(2) as [publisher, subscriber]:
        await check_that_a_flood_waits_for_its_reader(publisher, subscriber, "publish")


@pytest.mark.slow
@one_or_two_nodes
@pytest.mark.parametrize("call", CALLS)
@async_test
async def test_each_kind_of_call_waits_for_a_slow_reader(call, size):
    async with nodes(size) as cluster:
        await check_that_a_flood_waits_for_its_reader(cluster[0], cluster[-1], call)


# ---------------------------------------------------------------- a small queue that waits


@asynccontextmanager
async def waiting_publisher(publisher, subscriber):
    """Yield a small queue, and a task that waits to publish the rest of 100 numbers to it."""

    async def publish_all():
        for number in range(100):
            await publisher.publish("feed", number)
            await publisher.node.flush()  # or all would be on their way before the queue is full

    async with await subscriber.subscribe("feed", max_pending=8, overflow="wait") as messages:
        await stop_reading(messages)
        publishing = asyncio.create_task(publish_all())
        await until(lambda: waits_of(publisher))
        yield messages, publishing


@one_or_two_nodes
@needs_tasks
@async_test
async def test_small_queue_that_waits_loses_nothing_of_a_burst(setup, size):
    async def publish_all():
        for number in range(100):
            await scopes[0].publish("feed", [number])

    async with setup.scopes(size) as scopes:
        messages = await scopes[-1].subscribe("feed", max_pending=8, overflow="wait")
        (numbers, _), _ = await asyncio.gather(read_slowly(messages, 100), publish_all())
        assert numbers == [*range(100)]


@one_or_two_nodes
@needs_tasks
@async_test
async def test_other_channels_requests_and_presence_do_not_wait(setup, size):
    async with setup.scopes(size) as scopes, asyncio.timeout(3 * WAIT_S):
        publisher, subscriber = scopes[0], scopes[-1]
        chat = await subscriber.subscribe("chat")
        async with waiting_publisher(publisher, subscriber) as (messages, publishing):
            await publisher.publish("chat", "hello")
            assert await read(chat, 1) == ["hello"]
            asking = asyncio.create_task(publisher.request("chat", "ping", timeout=WAIT_S))
            await (await chat.get()).reply("pong")
            assert (await asking).data == "pong"
            await publisher.client("ann").join("lobby")
            await subscriber.wait_for("lobby")
            assert not publishing.done()
            assert await read(messages, 100) == [*range(100)]
            await publishing


@pytest.mark.parametrize(("size", "end"), [*product([1, 2], ["close", "leave"]), (2, "close node")])
@needs_tasks
@async_test
async def test_end_of_the_reader_ends_the_wait(setup, size, end):
    async with (
        setup.scopes(size) as scopes,
        waiting_publisher(scopes[0], scopes[-1]) as (messages, publishing),
    ):
        if end == "leave":
            await messages.client.leave("feed")
        else:
            await (messages if end == "close" else scopes[-1].node).close()
        await asyncio.wait_for(publishing, WAIT_S)


# ---------------------------------------------------------------- where the publisher does not wait


@pytest.mark.slow
@one_or_two_nodes
@async_test
async def test_reader_that_stalls_for_resume_s_drops_and_then_paces_again(size):
    gaps = []
    async with nodes(size, config=Config(resume_s=2)) as cluster:
        publisher, subscriber = cluster[0], cluster[-1]
        async with subscriber.subscribe("feed", on_gap=lambda: gaps.append(None)) as messages:
            await stop_reading(messages)
            await asyncio.wait_for(flood(publisher), WAIT_S)
            await publisher.flush()
            dropped = messages.client.dropped
            assert dropped >= FLOOD - LIMIT // MIB
            assert messages.client.pending_bytes <= LIMIT

            async def read_to_the_end():
                while (await messages.get(timeout=WAIT_S)).data != "end":  # noqa: ASYNC110
                    await asyncio.sleep(0.005)

            reading = asyncio.create_task(read_to_the_end())
            await until(lambda: gaps)
            await flood(publisher)
            await publisher.publish("feed", "end")
            await reading
            assert messages.client.dropped == dropped


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "fast", "overflow", "paces"),
    [(1, 3, None, False), (2, 3, None, False), (2, 2, None, True), (2, 3, "wait", True)],
)
@async_test
async def test_straggler_holds_up_no_crowd(size, fast, overflow, paces):
    async with nodes(size) as cluster, asyncio.TaskGroup() as tasks:
        publisher, subscriber = cluster[0], cluster[-1]
        for _ in range(3):  # these keep up with nothing
            await subscriber.client(max_pending=0).join("feed")
        crowd = [await subscriber.subscribe("feed") for _ in range(fast)]
        counts = [0] * fast

        async def count(index):
            async for _ in crowd[index]:
                counts[index] += 1

        for index in range(fast):
            tasks.create_task(count(index))
        async with subscriber.subscribe("feed", overflow=overflow) as straggler:
            flooding = await blocked(flood(publisher), straggler)
            if paces:
                assert (await read_slowly(straggler))[0] == [*range(FLOOD)]
            await asyncio.wait_for(flooding, WAIT_S)
            await until(lambda: counts == [FLOOD] * fast)
            assert bool(straggler.client.dropped) != paces
        for messages in crowd:
            await messages.close()


@pytest.mark.parametrize(
    "options",
    [{"max_pending": 10}, {"max_pending_bytes": MIB}, {"overflow": "drop_oldest"}],
    ids=str,
)
@async_test
async def test_queue_with_its_own_limit_or_policy_slows_nobody(options):
    async with nodes(1) as (node,), node.subscribe("feed", **options) as messages:
        await stop_reading(messages)
        await flood(node, count=30)
        assert waits_of(node) == 0
        assert messages.client.pending_bytes <= 16 * MIB


@async_test
async def test_publisher_that_cannot_wait_overflows_the_queue():
    async with nodes(1) as (node,), node.subscribe("feed") as messages:
        await stop_reading(messages)
        for number in range(FLOOD):
            node.publish_nowait("feed", [number, BLOB])
        assert LIMIT - 2 * MIB < messages.client.pending_bytes <= LIMIT


@async_test
async def test_small_messages_that_do_not_wait_keep_to_the_limit_in_messages():
    async with (
        nodes(1) as (node,),
        node.subscribe("feed", max_pending=1000, overflow="wait") as feed,
    ):
        for number in range(5000):
            node.publish_nowait("feed", number)
        assert feed.client.pending == 1000


# ---------------------------------------------------------------- warnings and pauses


@pytest.mark.nightly
@async_test
async def test_throttled_warning_names_the_slow_reader(caplog):
    async with nodes(2) as [publisher, subscriber], subscriber.subscribe("feed", id="ann") as feed:
        flooding = await blocked(flood(publisher, count=10 * FLOOD), feed)
        async with asyncio.timeout(9 * WAIT_S):
            while publisher.stats().counters.get("slow_reader", 0) < 2:
                await feed.get()
                await asyncio.sleep(0.25)  # the work
        flooding.cancel()
        (warning,) = warnings_in(caplog)
        assert "client 'ann' of n1 has slowed channel 'feed' for 15 s" in warning


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["local", "seeds", "redis"])
@async_test
async def test_slow_reader_whose_process_is_paused_loses_nothing(kind):
    with running_worker(kind) as (reader, options):
        async with Node(**options) as node:
            flooding = asyncio.create_task(flood(node, "room"))
            await until(lambda: waits_of(node))
            with reader.paused():
                await until(lambda: not node.count("room"), timeout=6 * WAIT_S)
            read_all = f"[worker.get(timeout=30).data[0] for _ in range({FLOOD})]"
            assert await asyncio.to_thread(reader.ask, read_all) == [*range(FLOOD)]
            await flooding
