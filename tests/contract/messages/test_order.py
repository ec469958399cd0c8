"""One node's messages arrive once and in order, from any thread, and behind its earlier joins."""

import asyncio
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

from crdtpubsub import ClosedError, Exit, Node, SyncNode
from tests.contract.messages.helpers import ANY_PORT, read
from tests.contract.setups import not_on
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, nodes, nothing_before

pytestmark = pytest.mark.net


@pytest.fixture
def frequent_thread_switches():
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(interval_s)


@async_test
async def test_messages_arrive_in_call_order(setup):
    async with setup.scopes(3) as [here, *others]:
        readers = [await joined(other, "ann", "room") for other in others]
        for number in range(0, 1000, 2):
            await here.publish("room", number)
            here.publish_nowait("room", number + 1)
        for reader in readers:
            assert await read(reader, 1000) == [*range(1000)]
            await nothing_before(reader, here)


@not_on("sharded", reason="a sharded scope replicates no members")
@async_test
async def test_message_arrives_after_the_joins_made_before_it(setup):
    async with setup.scopes(3) as [here, there, _]:
        listener = await joined(there, "listener", "news")
        for number in range(50):
            await here.client().join("room", wait=False)
            await here.publish("news", number)
            assert await read(listener, 1) == [number]
            assert there.count("room") == number + 1


@pytest.mark.usefixtures("frequent_thread_switches")
@async_test
async def test_threads_that_publish_and_join_at_once_keep_their_own_order():
    """Long messages, headers, joins and the I/O thread close the open batch repeatedly."""
    threads, each = 4, 2500
    async with nodes(2) as [here, there]:
        reader = await joined(there, "reader", "a", "b")

        async def publish(thread):
            client = here.client(f"c{thread}")
            for number in range(each):
                padding = bytes(9_000) if number % 997 == thread else b""
                headers = {"k": "v"} if number % 101 == thread else None
                channel = "b" if number % 13 == thread else "a"
                await here.publish(channel, [thread, number, padding], headers=headers)
                if number % 100 == 0:
                    assert await client.leave("room") == bool(number)
                    await client.join("room", wait=False)
                    assert client.id in {member.id for member in here.members("room")}

        await asyncio.gather(*[asyncio.to_thread(asyncio.run, publish(n)) for n in range(threads)])
        received = await read(reader, threads * each)
        for thread in range(threads):
            assert [number for source, number, _ in received if source == thread] == [*range(each)]
        counters = here.stats().counters
        assert counters["publications"] == counters["publications_sent"] == threads * each
        await there.converged(timeout=WAIT_S)
        assert there.count("room") == threads


@async_test
async def test_local_message_is_readable_when_publish_returns():
    """Compared with one list for each client, with every other use of a queue in between."""
    rng = random.Random(5)
    async with Node() as node:
        expected = {node.client(f"c{n}"): [] for n in range(5)}

        async def check(client):
            assert client.pending == len(expected[client])
            items = await client.get_many(timeout=0) if expected[client] else []
            assert [x if isinstance(x, Exit) else x.data for x in items] == expected[client]
            expected[client].clear()

        for number in range(1500):
            channel, client = rng.choice(["red", "blue"]), rng.choice([*expected])
            members = [each for each in expected if channel in each.channels]
            receivers = []
            match rng.randrange(10):
                case 0:
                    await client.join(channel)
                case 1:
                    await client.leave(channel)
                case 2 if client in members and rng.random() < 0.3:
                    (member,) = [m for m in node.members(channel) if m.id == client.id]
                    await node.leave(channel, member)
                    expected[client].append(Exit(channel, "removed"))
                case 3:
                    node.publish_nowait(channel, number, exclude=client)
                    receivers = [each for each in members if each is not client]
                case 4:
                    await node.send(client.address, number)
                    receivers = [client]
                case 5:
                    await node.publish(channel, number, confirm=WAIT_S)
                    receivers = members
                case 6:
                    await check(client)
                case _:
                    node.publish_nowait(channel, number)
                    receivers = members
            for receiver in receivers:
                expected[receiver].append(number)
        for client in expected:
            await check(client)


# ---------------------------------------------------------------- many threads at one queue

PUBLISHERS, READERS, MESSAGES_EACH = 4, 4, 2_000
EXIT_EVERY = 500
TOTAL = PUBLISHERS * MESSAGES_EACH


def publish_with_exits(node, client, publisher):
    """Publish numbered messages, and now and then cause an `Exit`."""
    for number in range(MESSAGES_EACH):
        node.publish("room", [publisher, number, bytes(number % 7)])
        if number % EXIT_EVERY == 0:
            client.join(f"{publisher}-{number}")
            client.node.del_channel(f"{publisher}-{number}")


def read_until_closed(client, at_most):
    items = []
    with suppress(ClosedError):
        while True:
            items += client.get_many(at_most) if at_most > 1 else [client.get()]
            assert client.pending >= 0
    return items


@pytest.mark.nightly
@pytest.mark.usefixtures("frequent_thread_switches")
@pytest.mark.parametrize("remote", [False, True], ids=["local", "remote"])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_pending": 100},
        {"max_pending_bytes": 1000, "overflow": "drop_newest"},
        {"max_pending": 100, "on_gap": lambda: None},
        {"max_pending": 100, "overflow": "drop_newest", "on_gap": lambda: None},
        {"max_pending": 100, "max_age_s": 0.001},
    ],
    ids=["roomy", "oldest", "newest", "oldest-gaps", "newest-gaps", "expiring"],
)
def test_each_message_is_read_once_in_order_or_counted(options, remote):
    """Without the GIL, the threads run in parallel."""
    with (
        ThreadPoolExecutor(PUBLISHERS + READERS) as pool,
        SyncNode(ANY_PORT) as node,
        SyncNode(ANY_PORT, seeds=[node.endpoint]) as other,
    ):
        sender, client = other if remote else node, node.client(**options)
        client.join("room")
        sender.wait_for("room", 1, timeout=WAIT_S)
        readers = [pool.submit(read_until_closed, client, at_most) for at_most in (1, 1, 7, 1024)]
        list(pool.map(partial(publish_with_exits, sender, client), range(PUBLISHERS)))
        sender.flush(timeout=WAIT_S)
        client.close()
        results = [reader.result(WAIT_S) for reader in readers]
        counters = node.stats().counters

    exits = [item.channel for items in results for item in items if isinstance(item, Exit)]
    assert len(exits) == len(set(exits)) == TOTAL // EXIT_EVERY
    numbers = [[tuple(x.data[:2]) for x in items if not isinstance(x, Exit)] for items in results]
    for of_reader in numbers:
        for publisher in range(PUBLISHERS):
            own = [number for source, number in of_reader if source == publisher]
            assert own == sorted(own)
    received = [pair for of_reader in numbers for pair in of_reader]
    assert len(received) == len(set(received))
    assert len(received) + client.dropped == TOTAL
    assert options or len(received) == TOTAL
    if "max_age_s" not in options:  # only the client counts what expires after its `close`
        assert counters["mailbox_dropped"] == client.dropped
    assert (client.pending, client.pending_bytes, counters["mailbox_bytes"]) == (0, 0, 0)
