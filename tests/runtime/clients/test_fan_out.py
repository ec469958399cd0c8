"""Local fan-out fills the clients' queues in batches, with no visible difference."""

import asyncio
import os
import random
import threading
from typing import Any

import pytest

from crdtpubsub import Client, Exit, Message, Node
from tests.support.coroutines import async_test
from tests.support.internals import core_of, mailbox_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, at_once, forked, message, nodes, until

pytestmark = pytest.mark.net

TRIED = 200
"""An upper bound on interrupt points: the I/O thread may already have done the work."""


def numbers(client: Client) -> list[object]:
    """Return the queued items: published numbers, and the channels of exits."""
    items = mailbox_of(client).take_many(1024)
    return [item.data if isinstance(item, Message) else item.channel for item in items]


@async_test
async def test_message_is_readable_when_publish_returns() -> None:
    """Compared with one list for each client, with every other use of a queue in between."""
    rng = random.Random(5)
    async with Node() as node:
        clients = [node.client(f"c{n}") for n in range(5)]
        expected: dict[str, list[object]] = {client.id: [] for client in clients}
        joined: dict[str, set[str]] = {"red": set(), "blue": set()}
        for number in range(1500):
            channel, client = rng.choice(["red", "blue"]), rng.choice(clients)
            there = joined[channel]
            match rng.randrange(10):
                case 0 if client.id not in there:
                    await client.join(channel)
                    there.add(client.id)
                case 1 if client.id in there:
                    await client.leave(channel)
                    there.discard(client.id)
                case 2 if client.id in there and rng.random() < 0.3:
                    for member in node.members(channel):
                        if member.id == client.id:
                            await node.leave(channel, member)
                    there.discard(client.id)
                    expected[client.id].append(channel)
                case 3:
                    node.publish_nowait(channel, number, exclude=client)
                    for name in there - {client.id}:
                        expected[name].append(number)
                case 4:
                    await node.send(client.address, number)
                    expected[client.id].append(number)
                case 5:
                    await node.publish(channel, number, confirm=WAIT_S)
                    for name in there:
                        expected[name].append(number)
                case 6:
                    assert client.pending == len(expected[client.id])
                case 7 if rng.random() < 0.5:
                    assert numbers(client) == expected[client.id]
                    expected[client.id] = []
                case _:
                    node.publish_nowait(channel, number)
                    for name in there:
                        expected[name].append(number)
        for client in clients:
            assert numbers(client) == expected[client.id]


@pytest.mark.parametrize(
    ("name", "when_full", "after_overflow"),
    [("pending", 3, 3), ("pending_bytes", 18, 18), ("dropped", 0, 1), ("closed", False, True)],
)
@async_test
async def test_properties_of_a_client_count_pending_messages(name, when_full, after_overflow):
    async with Node() as node:
        client = node.client(max_pending=3, overflow="close")
        await client.join("room")
        for _ in range(3):
            node.publish_nowait("room", b"1234")
        assert getattr(client, name) == when_full
        node.publish_nowait("room", b"1234")
        assert getattr(client, name) == after_overflow


@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_full_queues_among_others_drop_the_same_as_alone(overflow: Any) -> None:
    async with Node() as node:
        roomy = node.client(max_pending=1000)
        tight = node.client(max_pending=10, overflow=overflow)
        few = node.client(max_pending_bytes=5, overflow=overflow)
        for client in (roomy, tight, few):
            await client.join("room")
        for number in range(100):
            node.publish_nowait("room", number)
        closes = overflow == "close"
        assert (tight.closed, few.closed) == (closes, closes)
        assert (roomy.dropped, tight.dropped, few.dropped) == ((0, 1, 1) if closes else (0, 90, 95))
        oldest = overflow == "drop_oldest"
        assert numbers(roomy) == list(range(100))
        assert numbers(tight) == list(range(90, 100) if oldest else range(10))
        assert numbers(few) == list(range(95, 100) if oldest else range(5))
        await until(lambda: node.count("room") == (1 if closes else 3))
        assert node.stats().counters["delivered"] == (300 if oldest else 115)


@async_test
async def test_unread_messages_cost_bounded_memory() -> None:
    async with Node() as node:
        client = node.client(max_pending=10)
        await client.join("room")
        for _ in range(20):
            node.publish_nowait("room", bytes(60_000))
        assert len(core_of(node).fan_out.messages) <= 2
        for _ in range(1000):
            node.publish_nowait("room", 1)
        assert len(core_of(node).fan_out.messages) <= 64
        assert client.dropped == 1010


@async_test
async def test_interrupt_anywhere_loses_and_doubles_nothing() -> None:
    """An interrupt during one client's read must not lose another client's messages."""
    async with Node() as node:
        clients = [node.client(max_pending=1000) for _ in range(4)]
        for client in clients:
            await client.join("room")
        number, broken = 0, list[bool]()
        for place in range(TRIED):
            for _ in range(3):
                node.publish_nowait("room", number)
                number += 1
            broken.append(interrupted(place, lambda: clients[0].pending))
        assert any(broken)
        assert not broken[-1], "there are more places"
        for client in clients:
            assert numbers(client) == list(range(number))
        assert node.stats().counters["delivered"] == 4 * number


@pytest.mark.slow
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_interrupt_with_full_queues_loses_only_counted_messages(
    overflow: Any,
) -> None:
    async with Node() as node:
        broken = list[bool]()
        for place in range(TRIED):
            clients = [node.client(max_pending=2, overflow=overflow) for _ in range(3)]
            for client in clients:
                await client.join("room")
            for number in range(3):
                node.publish_nowait("room", number)
            broken.append(interrupted(place, lambda: clients[0].pending))  # noqa: B023
            for client in clients:
                assert numbers(client) == ([1, 2] if overflow == "drop_oldest" else [0, 1])
                assert (client.dropped, client.closed) == (1, overflow == "close")
                await client.close()
        assert any(broken)
        assert not broken[-1], "there are more places"
        assert node.stats().counters["mailbox_dropped"] == 3 * TRIED


@pytest.mark.parametrize("first", [True, False])
@async_test
async def test_interrupt_anywhere_in_a_read_loses_and_repeats_nothing(first: bool) -> None:
    """An immediate read bypasses the queue, whether its client reads first or after another."""
    async with Node() as node:
        clients = [node.client(max_pending=1000) for _ in range(3)]
        read: list[list[Any]] = [[] for _ in clients]
        for client in clients:
            await client.join("room")

        def take(number: int) -> None:
            read[number] += mailbox_of(clients[number]).take_many(1024)

        place, sent, broken = 0, 0, True
        while broken:
            for _ in range(3):
                node.publish_nowait("room", sent)
                sent += 1
            if not first:
                take(1)
            broken = interrupted(place, lambda: take(0))
            take(0)
            place += 1
        assert place >= 3
        for number in range(3):
            take(number)
            assert [message.data for message in read[number]] == list(range(sent))
        assert node.stats().counters["delivered"] == 3 * sent


@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_immediate_reader_gets_what_a_full_queue_would_keep(overflow: Any) -> None:
    async with Node() as node:
        clients = [
            node.client(max_pending=1000),
            node.client(max_pending=10, overflow=overflow),
            node.client(max_pending_bytes=5, overflow=overflow),
        ]
        for client in clients:
            await client.join("room")
        for number in range(60):
            node.publish_nowait("room", number)
        oldest = overflow == "drop_oldest"
        assert [numbers(client) for client in clients] == [
            list(range(60)),
            list(range(50, 60) if oldest else range(10)),
            list(range(55, 60) if oldest else range(5)),
        ]


@async_test
async def test_waiting_readers_in_three_event_loops_miss_nothing() -> None:
    """One loop is the publisher's, which publishes without a pause."""
    count = 2000
    async with Node() as node:
        clients = [node.client() for _ in range(6)]
        got: dict[str, list[object]] = {client.id: [] for client in clients}
        for client in clients:
            await client.join("room")

        async def read(client: Client) -> None:
            while len(got[client.id]) < count:
                for item in await client.get_many(timeout=WAIT_S):
                    assert isinstance(item, Message)
                    got[client.id].append(item.data)

        async def read_all(mine: list[Client]) -> None:
            await asyncio.gather(*map(read, mine))

        threads = [
            threading.Thread(target=asyncio.run, args=(read_all(clients[n : n + 2]),))
            for n in (2, 4)
        ]
        for thread in threads:
            thread.start()
        here = asyncio.create_task(read_all(clients[:2]))
        for number in range(count):
            node.publish_nowait("room", number)
            if number % 100 == 0:
                await asyncio.sleep(0)
        await here
        for thread in threads:
            await asyncio.to_thread(thread.join)
        assert all(row == list(range(count)) for row in got.values())


@async_test
async def test_messages_before_close_can_still_be_read() -> None:
    async with nodes(1) as [node]:
        clients = [node.client() for _ in range(2)]
        for client in clients:
            await client.join("room")
        node.publish_nowait("room", 1)
        await clients[0].close()
        assert (await message(clients[0])).data == 1
        node.publish_nowait("room", 2)
        await node.close()
        assert numbers(clients[1]) == [1, 2]
        assert clients[1].closed


@async_test
async def test_forked_child_does_not_wait_for_a_lock_of_its_parent() -> None:
    async with Node() as node:
        client = node.client()
        await client.join("room")
        node.publish_nowait("room", 1)
        with core_of(node).lock:
            child = forked(lambda: os._exit(client.pending > 1))  # 0 while it is in the batch
        pid, status = await asyncio.to_thread(os.waitpid, child, 0)
        assert (pid, os.waitstatus_to_exitcode(status)) == (child, 0)
        assert client.pending == 1
        at_once(client.get())
        assert client.pending == 0


@async_test
async def test_exit_comes_after_earlier_messages() -> None:
    async with Node() as node:
        client = node.client()
        await client.join("room")
        node.publish_nowait("room", 1)
        await node.del_channel("room")
        assert (await message(client)).data == 1
        assert await client.get() == Exit("room", "removed")


@async_test
async def test_channels_that_take_turns_need_no_batch_and_keep_the_order() -> None:
    async with Node() as node:
        client = node.client()
        for channel in "ab":
            await client.join(channel)
        is_batched = []
        for number, channel in enumerate("abbbab"):
            node.publish_nowait(channel, number)
            is_batched.append(bool(core_of(node).fan_out.messages))
        assert is_batched == [False, False, True, True, False, False]
        assert numbers(client) == list(range(6))
        assert node.stats().counters["delivered"] == 6
