"""A node runs once. Whenever it is closed, cancelled or dropped, it leaves no thread or file."""

import asyncio
import gc

import pytest

from crdtpubsub import BindError, ClosedError, ConfigError, Node
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, Resources, held, message, nodes, until
from tests.support.systems import WINDOWS

pytestmark = pytest.mark.net


@async_test
async def test_node_runs_once_and_shows_its_state():
    node = Node(name="n")
    assert (node.name, len(node.id), node.endpoint) == ("n", 32, "")  # A01 of Phoenix.PubSub
    assert node.id != Node(name="n").id
    assert "not started" in repr(node)
    assert not node.healthy

    assert await node.start() is node.node is node
    assert node.endpoint.startswith("tcp://127.0.0.1:" if WINDOWS else "ipc:///")
    assert "running" in repr(node)
    with pytest.raises(ConfigError, match="create a new Node"):
        await node.start()
    assert node.healthy

    await node.close()
    await node.close()
    assert "closed" in repr(node)
    with pytest.raises(ClosedError, match="is closed and cannot be started again"):
        node.members("room")
    with pytest.raises(ConfigError, match="create a new Node"):
        await node.start()


@async_test
async def test_close_ends_waiting_calls():
    node = await Node().start()
    client = node.client()
    await client.join("room")
    subscription = await node.subscribe("other")

    async def iterate():
        return [item async for item in client]

    async def listen():
        return [item async for item in subscription]

    waiting = [asyncio.create_task(client.get()), asyncio.create_task(node.wait_for("room", 9))]
    ending = [asyncio.create_task(iterate()), asyncio.create_task(listen())]
    await asyncio.sleep(0)
    await node.close()
    async with asyncio.timeout(WAIT_S):
        for outcome in await asyncio.gather(*waiting, return_exceptions=True):
            assert isinstance(outcome, ClosedError)
        assert await asyncio.gather(*ending) == [[], []]


@async_test
async def test_taken_port_is_a_bind_error_and_leaves_nothing():
    async with Node("tcp://127.0.0.1:*") as first:
        before = Resources()
        second = Node(bind=first.endpoint)
        with pytest.raises(BindError) as caught:
            await second.start()
        assert caught.value.endpoint == first.endpoint
        assert "in use" in caught.value.reason
        with pytest.raises(ClosedError, match="closed"):
            second.members("room")
        await second.close()
        await until(before.nothing_new)


@async_test
async def test_start_that_was_cancelled_leaves_nothing_behind():
    """Cancelling the runtime's own future too would end its thread with the sockets open."""
    await asyncio.to_thread(lambda: None)
    before = Resources()
    for _ in range(20):
        node = Node()
        starting = asyncio.create_task(node.start())
        await asyncio.sleep(0)
        if not starting.cancel():  # its thread was faster than this one
            await node.close()
            continue
        with pytest.raises(asyncio.CancelledError):
            await starting
        with pytest.raises(ClosedError):
            node.members("room")
    gc.collect()
    await until(before.nothing_new)


@pytest.mark.parametrize("after", range(3))
@async_test
async def test_close_during_start_ends_the_start(after):
    node = Node()
    starting = asyncio.create_task(node.start())
    for _ in range(after):
        await asyncio.sleep(0)
    began = starting.done()  # where its thread was faster than this one
    await node.close()
    if began:
        assert await starting is node
        return
    with pytest.raises(ClosedError, match="while it started" if after else "before it started"):
        await starting
    await until(lambda: held()[0] == [])  # a thread ends a moment after its node


@async_test
async def test_unclosed_node_is_closed_with_a_warning():
    async with Node() as witness:
        before = Resources()
        node = await Node(seeds=[witness.endpoint]).start()
        await node.client("c").join("room")
        await witness.wait_for("room", timeout=WAIT_S)
        held_by = [node]
        del node
        with pytest.warns(ResourceWarning, match="unclosed Node"):
            held_by.clear()
        await until(lambda: not witness.count("room"))
        await until(before.no_new_threads)


@pytest.mark.slow
@async_test
async def test_repeated_starts_leak_no_thread_and_no_file():
    async def live():
        async with Node() as a, Node(seeds=[a.endpoint]) as b:
            client = a.client()
            await client.join("room")
            await b.wait_for("room", timeout=WAIT_S)
            await b.publish("room", 1)
            await message(client)

    for _ in range(3):
        await live()
    gc.collect()
    before = held()
    for _ in range(10):
        await live()
    gc.collect()
    await until(lambda: held()[1] <= before[1])
    await until(lambda: not held()[0] and held()[2] <= before[2])


# ---------------------------------------------------------------- subscriptions that are dropped


@async_test
async def test_subscription_without_await_gets_the_messages_before_its_first_read():
    async with nodes(2) as (here, there):
        rooms = [f"room {n}" for n in range(here.config.transfer_births + 1)]
        messages = here.subscribe(*rooms, pattern="hall.*")
        await here.publish(rooms[-1], "local")
        await there.wait_for(rooms[-1], timeout=WAIT_S)
        await here.synced(timeout=WAIT_S)
        await there.publish("hall.1", "remote", confirm=WAIT_S)
        assert [message.data for message in await messages.get_many()] == ["local", "remote"]
        await messages.close()


@async_test
async def test_only_an_unread_subscription_is_logged_when_it_is_dropped(caplog):
    async with Node() as node:
        read = await node.subscribe("read")
        await node.publish("read", "hello")
        await read.get()
        with pytest.warns(ResourceWarning):
            del read
        with pytest.warns(ResourceWarning):
            await node.subscribe("room")
    (text,) = [text for text in caplog.messages if ": subscription_dropped: " in text]
    assert "subscription to 'room' was garbage-collected" in text
