"""encode/broadcaster on nodes. Backends with different options are as in different processes."""

import asyncio
import inspect
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.util import find_spec

import pytest

pytest.importorskip("broadcaster", reason="broadcaster is not installed: pip install -e '.[dev]'")

from broadcaster import Broadcast

from crdtpubsub import ConfigError, Node
from crdtpubsub.broadcaster import Backend
from tests.integrations.gaps import signal_gap
from tests.project.pages import programs
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net

NAMES = ["room", "", "a*b", "line\nbreak", "x" * 300]


def broadcast_on(backend):
    if "backend" in inspect.signature(Broadcast).parameters:
        return Broadcast(backend=backend)
    made = Broadcast("memory://")  # the fork, as in the guide
    made._backend = backend  # noqa: SLF001
    return made


@asynccontextmanager
async def broadcasts(*names):
    made = [broadcast_on(Backend(name=name)) for name in names]
    async with AsyncExitStack() as stack:
        for name, one in zip(names, made, strict=True):
            await one.connect()
            stack.push_async_callback((await Node.shared(name=name)).close)
            stack.push_async_callback(one.disconnect)
        yield made


@async_test
async def test_messages_reach_subscribers_in_other_processes():
    async with broadcasts("a", "b") as (a, b):
        for name in NAMES:
            for text in ("first", "again, after unsubscribing"):
                async with b.subscribe(name) as here, a.subscribe(name) as there:
                    await a.publish(name, text)
                    for reader in (here, there):
                        event = await asyncio.wait_for(reader.get(), WAIT_S)
                        assert (event.channel, event.message) == (name, text)


@async_test
async def test_each_subscriber_gets_its_own_data():
    async with broadcasts("a") as (a,), a.subscribe("room") as one, a.subscribe("room") as two:
        await a.publish("room", {"items": [1]})
        for reader in (one, two):
            event = await asyncio.wait_for(reader.get(), WAIT_S)
            assert event.message == {"items": [1]}
            event.message["items"].clear()


@async_test
async def test_overlapping_first_subscribers_all_receive():
    """`Broadcast.subscribe` keeps only one of them if the backend's `subscribe` suspends."""
    subscribed = asyncio.Barrier(4)

    async def receive(broadcast):
        async with broadcast.subscribe("room") as messages:
            await subscribed.wait()
            return (await messages.get()).message

    async with broadcasts("a", "b") as (_, b), asyncio.timeout(WAIT_S):
        readers = asyncio.gather(*[receive(b) for _ in range(3)])
        await subscribed.wait()
        await b.publish("room", "hello")
        assert await readers == ["hello"] * 3


@async_test
async def test_removed_subscriber_joins_again():
    async with broadcasts("a") as (a,), a.subscribe("room") as messages:
        scope = (await Node.shared(name="a")).scope("broadcaster")
        assert await scope.del_channel("room") == 1
        await scope.wait_for("room", timeout=WAIT_S)
        await a.publish("room", "still here")
        assert (await asyncio.wait_for(messages.get(), WAIT_S)).message == "still here"


@async_test
async def test_given_node_or_scope_is_used_and_stays_open():
    async with Node() as node:
        mine = node.scope("mine")
        for backend, scope in (
            (Backend(node=node), node.scope("broadcaster")),
            (Backend(node=mine), mine),
        ):
            async with broadcast_on(backend) as one, one.subscribe("room") as messages:
                await scope.publish("room", "hello")
                assert (await asyncio.wait_for(messages.get(), WAIT_S)).message == "hello"
            assert scope.count("room") == 0
        with pytest.raises(ConfigError, match=r"combined with node options.*cluster"):
            Backend(node=node, cluster="shop")
        with pytest.raises(ConfigError, match="a Node or a Scope, got 7"):
            Backend(node=7)


@async_test
async def test_publisher_that_finds_no_other_backend_warns_once(caplog):
    async with broadcasts("web") as (web,):
        async with broadcasts("task") as (task,):
            await task.publish("empty room", "hello")
        async with web.subscribe("room"):
            await web.publish("empty room", "hello")
            assert caplog.messages == []
            async with broadcast_on(Backend(cluster="shop")) as apart:
                for _ in range(3):
                    await apart.publish("room", "hello")
            await (await Node.shared(cluster="shop")).close()
    (warning,) = caplog.messages
    for text in ("reached nobody", "another user", "others run in 'default'"):
        assert text in warning


@async_test
async def test_gaps_are_logged_once(caplog):
    async with broadcasts("a") as (a,), a.subscribe("room") as messages:
        for text in ("first", "second"):
            signal_gap(await Node.shared(name="a"))
            await a.publish("room", text)
            assert (await asyncio.wait_for(messages.get(), WAIT_S)).message == text
    assert caplog.text.count("subscribers may have missed messages") == 1


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # its use of pydantic
@pytest.mark.usefixtures("crdtpubsub_cluster")
@async_test
async def test_recipe_for_fastapi_websocket_pubsub():
    if find_spec("fastapi_websocket_pubsub") is None:
        pytest.skip("its fork replaces broadcaster, so test_versions.py runs this")
    received, one, other = asyncio.Queue(), {}, {}
    for worker in (one, other):
        exec(programs("examples/recipes/broadcaster.md")["pubsub.py"], worker)

    async def receive(_subscription, data):
        received.put_nowait(data)

    await other["endpoint"].subscribe(["news"], receive)
    async with other["endpoint"].broadcaster, asyncio.timeout(WAIT_S):
        await (await Node.shared()).scope("broadcaster").wait_for("EventNotifier")
        await one["endpoint"].publish(["news"], {"text": "hello"})
        assert await received.get() == {"text": "hello"}
        reader = other["endpoint"].broadcaster.get_reader_task()
    await asyncio.wait([reader])


@async_test
async def test_publisher_warns_again_after_it_has_reached_somebody(caplog):
    async with Node() as node:
        backend = Backend(node=node)
        for warnings in (1, 2):
            async with broadcast_on(backend) as publisher:
                async with node.scope("broadcaster").subscribe("room"):
                    await publisher.publish("room", "heard")
                for _ in range(2):
                    await publisher.publish("room", "unheard")
            assert caplog.text.count("reached nobody") == warnings
