"""Publishing and receiving in one process: receipts, order, overflow and recipients."""

import asyncio
import copy
import pickle
import random
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgpack
import pytest

from crdtpubsub import (
    Client,
    ClosedError,
    ConfigError,
    Exit,
    Message,
    Node,
    PayloadError,
    PayloadTooLargeError,
)
from tests.contract.helpers import SENDER
from tests.support.coroutines import async_test
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_in_order_per_publisher() -> None:
    async with nodes(2) as (a, b):
        client = b.client()
        await client.join("room")
        await a.wait_for("room", timeout=WAIT_S)
        for n in range(3000):
            if n % 3:
                await a.publish("room", n)
            else:
                a.publish_nowait("room", n)
        assert [(await message(client)).data for _ in range(3000)] == list(range(3000))


@async_test
async def test_message_arrives_after_the_joins_made_before_it() -> None:
    async with nodes(2) as (a, b):
        listener = b.client("listener")
        await listener.join("news")
        await a.wait_for("news", timeout=WAIT_S)
        for n in range(100):
            client = a.client(f"c{n}")
            await client.join("room")
            await a.publish("news", n)
            assert (await message(listener)).data == n
            assert b.count("room") == n + 1


@async_test
async def test_headers_and_exclude() -> None:
    async with nodes(2) as (a, b):
        mine, theirs = a.client("mine"), b.client("theirs")
        for client in (mine, theirs):
            await client.join("room")
        await b.wait_for("room", 2, timeout=WAIT_S)
        await a.wait_for("room", 2, timeout=WAIT_S)
        headers = {"traceparent": "00-ab"}
        await a.publish("room", 0, headers={"baggage": "k=v," * 2000}, exclude=mine)
        assert (await message(theirs)).headers == {"baggage": "k=v," * 2000}
        receipt = await a.publish("room", 1, headers=headers, exclude=mine)
        headers["traceparent"] = "changed afterwards"
        assert receipt.members == 1
        got = await message(theirs)
        assert dict(got.headers) == {"traceparent": "00-ab"}
        assert got.size_bytes == len(got.payload) + len("traceparent" + "00-ab")
        (member,) = (m for m in a.members("room") if m.id == "theirs")
        assert (await a.publish("room", 2, exclude=member)).members == 1
        assert (await message(mine)).data == 2
        await b.publish("room", 3, exclude=mine)
        await b.publish("room", 4)
        assert [(await message(theirs)).data for _ in range(2)] == [3, 4]
        assert (await message(mine)).data == 4
        with pytest.raises(ConfigError, match="headers"):
            await a.publish("room", 1, headers={"a": "\ud800"})
        outsider = a.client("outsider")
        assert (await a.publish("room", 5, exclude=outsider)).members == 2
        elsewhere = b.client("elsewhere")  # no member, though its node has one
        assert (await a.publish("room", 6, exclude=elsewhere)).members == 2


@async_test
async def test_invalid_payloads_are_rejected() -> None:
    async with Node() as node:
        client = node.client()
        await client.join("room")
        circle: list[Any] = []
        circle.append(circle)
        for data in (object(), {1, 2}, circle, 2**64, "\ud800", [msgpack.Timestamp(1)]):
            with pytest.raises(PayloadError):
                await node.publish("room", data)
            with pytest.raises(PayloadError):
                node.publish_nowait("room", data)
            with pytest.raises(PayloadError):
                await node.join("hall", client, meta=data)
        with pytest.raises(PayloadTooLargeError, match="payload is 16777221 bytes"):
            await node.publish("room", b"x" * 2**24)
        assert client.pending == 0
        await node.publish("room", "still usable")
        assert (await message(client)).data == "still usable"


@pytest.mark.slow
@async_test
async def test_longest_payloads_in_a_row_arrive_whole() -> None:
    """With its header each is longer than an outbox may be, so the publisher must wait between."""
    config = replace(PATIENT, publish_stall_s=WAIT_S, publish_wait_max_s=WAIT_S)
    async with nodes(2, config=config) as (a, b):
        client = b.client(max_pending_bytes=2**26)
        await client.join("room")
        await a.wait_for("room", timeout=WAIT_S)
        longest = random.Random(1).randbytes(16 * 2**20 - 5)
        payloads = [bytes(500_000), longest, longest[::-1]]
        for payload in payloads:
            await a.publish("room", payload)
        assert [(await message(client)).data for _ in payloads] == payloads


@async_test
async def test_full_queue_is_full_in_bytes_too() -> None:
    """A limit of 1,024 messages alone would allow 16 GiB."""
    async with Node() as node:
        client = node.client("c", max_pending_bytes=1_000_000)
        await client.join("room")
        for n in range(10):
            await node.publish("room", bytes([n]) * 300_000)
        assert (client.pending, client.dropped) == (3, 7)
        counters = node.stats().counters
        assert counters["mailbox_dropped"] == 7
        assert 900_000 <= client.pending_bytes == counters["mailbox_bytes"] < 1_000_000
        kept = [(await message(client)).data for _ in range(3)]
        assert [data[0] for data in kept if isinstance(data, bytes)] == [7, 8, 9]
        assert client.pending_bytes == 0


@async_test
async def test_cancelled_get_loses_nothing() -> None:
    async with Node() as node:
        client = node.client()
        await client.join("room")
        rng, got = random.Random(3), list[object]()
        for n in range(500):
            getting = asyncio.create_task(client.get())
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
            await node.publish("room", n)
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
            getting.cancel()
            (outcome,) = await asyncio.gather(getting, return_exceptions=True)
            if isinstance(outcome, Message):
                got.append(outcome.data)
        while client.pending:
            got.append((await message(client)).data)
        assert got == list(range(500))


@async_test
async def test_loops_that_share_a_client_read_each_item_once() -> None:
    async with nodes(2) as (a, b):
        client = a.client()
        await client.join("room")
        await b.wait_for("room", timeout=WAIT_S)
        taken: list[list[Any]] = [[] for _ in range(4)]

        async def read(mine: list[Any]) -> None:
            async for item in client:
                assert isinstance(item, Message)
                mine.append(item.data)

        readers = [threading.Thread(target=lambda m=m: asyncio.run(read(m))) for m in taken]
        for reader in readers:
            reader.start()
        for n in range(2000):
            await b.publish("room", n)
            if n % 50 == 0:  # not faster than they read
                await until(lambda: sum(map(len, taken)) >= n - 50)  # noqa: B023
        await until(lambda: sum(map(len, taken)) == 2000)
        await client.close()
        for reader in readers:
            await asyncio.to_thread(reader.join)
        assert sorted(n for mine in taken for n in mine) == list(range(2000))
        assert all(mine == sorted(mine) for mine in taken)


@async_test
async def test_many_threads_write_at_the_same_time() -> None:
    async with nodes(2) as (a, b):
        listener = b.client()
        await listener.join("news")
        await a.wait_for("news", timeout=WAIT_S)
        failed: list[BaseException] = []

        async def work(n: int) -> None:
            client = a.client(f"c{n}")
            for step in range(100):
                await client.join(f"room-{n % 2}")
                a.publish_nowait("news", [n, step])
                assert f"c{n}" in {m.id for m in a.members(f"room-{n % 2}")}
                if step < 99:
                    assert await client.leave(f"room-{n % 2}")

        def run(n: int) -> None:
            try:
                asyncio.run(work(n))
            except BaseException as error:  # noqa: BLE001 - passed to the test's own thread
                failed.append(error)

        threads = [threading.Thread(target=run, args=(n,)) for n in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            await asyncio.to_thread(thread.join)
        assert failed == []
        received: list[Any] = [(await message(listener)).data for _ in range(600)]
        for n in range(6):
            assert [step for who, step in received if who == n] == list(range(100))
        await b.converged(timeout=WAIT_S)
        assert b.count("room-0") == b.count("room-1") == 3


@async_test
async def test_subscription_that_is_read_without_await_has_joined() -> None:
    async with Node() as node:
        one, many = node.subscribe("room"), node.subscribe("room")
        with pytest.raises(TimeoutError):
            await one.get(timeout=0.01)
        with pytest.raises(TimeoutError):
            await many.get_many(timeout=0.01)
        assert node.count("room") == 2


@async_test
async def test_subscription_as_a_context() -> None:
    async with Node() as node:
        async with node.subscribe("room", id="s") as messages:
            assert [m.id for m in node.members("room")] == ["s"]
            await node.publish("room", 1)
            assert (await messages.get(timeout=WAIT_S)).data == 1
            with pytest.raises(TimeoutError):
                await messages.get(timeout=0.01)
        assert node.members("room") == ()
        await messages.close()
        unused = node.subscribe("room")
        assert node.count("room") == 1
        await unused.close()
        assert node.members("room") == ()


@async_test
async def test_loop_that_is_left_early_keeps_the_rest() -> None:
    async with Node() as node:
        client: Client = node.client()
        await client.join("room")
        for n in range(3):
            await node.publish("room", n)
        async for item in client:
            assert isinstance(item, Message)
            assert item.data == 0
            break
        assert client.pending == 2
        assert (await message(client)).data == 1


@async_test
async def test_all_that_waits_is_taken_at_once_and_in_order() -> None:
    async with Node() as node:
        client = node.client("c")
        await client.join("room")
        with pytest.raises(TimeoutError):
            await client.get_many(timeout=0.0)
        waiting = asyncio.create_task(client.get_many(2, timeout=WAIT_S))
        await asyncio.sleep(0)
        for n in range(5):
            node.publish_nowait("room", n)
        await node.leave("room", node.members("room")[0])
        assert [item.data for item in await waiting if isinstance(item, Message)] == [0, 1]
        *rest, last = await client.get_many()
        assert [item.data for item in rest if isinstance(item, Message)] == [2, 3, 4]
        assert last == Exit("room", "removed")
        assert (client.pending, client.pending_bytes) == (0, 0)
        await client.close()
        with pytest.raises(ClosedError):
            await client.get_many()


@async_test
async def test_get_many_of_a_subscription_records_exits() -> None:
    async with Node() as node:
        subscription = await node.subscribe("one", "two", id="s")
        await node.publish("one", 1)
        await node.del_channel("one")
        await node.publish("two", 2)
        await node.publish("two", 3)
        assert [item.data for item in await subscription.get_many(3)] == [1, 2]
        assert subscription.exits == [Exit("one", "removed")]
        assert [item.data for item in await subscription.get_many()] == [3]
        await node.del_channel("two")
        with pytest.raises(ClosedError):
            await subscription.get_many()
        assert subscription.client.closed


@async_test
async def test_id_of_a_client_closed_by_its_full_queue_is_free_at_once() -> None:
    """A new client may take the id before the I/O thread has ended the old memberships."""
    async with nodes(1) as [node]:
        for number in range(50):
            client = node.client("ann", max_pending=1, overflow="close")
            await client.join("room")
            node.publish_nowait("room", number)
            node.publish_nowait("room", number)
            assert client.closed
            again = node.client("ann")
            assert not node.count("room")
            await again.join("room")
            node.publish_nowait("room", number)
            assert (await message(again)).data == number
            assert node.count("room") == 1
            await again.close()
        assert node.stats().counters["mailbox_dropped"] == 50


# ---------------------------------------------------------------- a message by itself


def pickled(thing: Any) -> Any:
    """Return a copy made by pickling, as another process would receive it."""
    return pickle.loads(pickle.dumps(thing))


COPIES: list[Callable[[Any], Any]] = [copy.copy, copy.deepcopy, pickled]


@pytest.mark.parametrize("copied", COPIES)
def test_message_can_be_copied_and_pickled(copied: Callable[[Any], Any]) -> None:
    original = Message("room", b"\x93\x01\x02\x03", SENDER, {"trace": "1"})
    assert original.data == [1, 2, 3]
    for made in (copied(original), copied(copied(original))):
        assert (made.channel, made.sender, made.payload) == ("room", SENDER, original.payload)
        assert (made.data, made.size_bytes) == ([1, 2, 3], original.size_bytes)
        made.headers["note"] = "mine"
    assert dict(original.headers) == {"trace": "1"}
    unreadable = copied(Message("room", b"\xc1", SENDER, {}))
    with pytest.raises(PayloadError):
        unreadable.data  # noqa: B018


@async_test
async def test_copy_of_a_request_can_reply_but_not_in_another_process() -> None:
    async with nodes(1) as [node]:
        client = node.client()
        for copied in COPIES:
            asking = asyncio.create_task(node.request(client.address, 7, timeout=WAIT_S))
            question = await message(client)
            made = copied(question)
            assert (made.data, made.channel, made.sender) == (7, question.channel, node.id)
            if copied is pickled:
                assert not made.wants_reply
                with pytest.raises(ConfigError, match="another process received"):
                    made.reply("from elsewhere")
                made = question
            assert made.wants_reply
            assert await made.reply("done")
            assert (await asking).data == "done"
            assert not question.wants_reply
            with pytest.raises(ConfigError, match="already answered"):
                question.reply("again")
