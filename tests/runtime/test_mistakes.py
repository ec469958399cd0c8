"""Ordinary mistakes are named: a forgotten `await`, a dropped subscription, a misspelt setting."""

import asyncio
import inspect
from contextlib import suppress
from datetime import UTC, datetime
from enum import Enum
from importlib.metadata import version

import pytest

import crdtpubsub
from crdtpubsub import Address, ConfigError, Node, PayloadError, SyncNode
from crdtpubsub._api.environment import NodeOptions
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, nodes

pytestmark = pytest.mark.net

READS = {
    "get": lambda messages: messages.get(),
    "get_many": lambda messages: messages.get_many(),
    "anext": anext,
    "handle": lambda messages: messages.handle(print),
}


async def begin_reading(messages, read="get"):
    reading = asyncio.ensure_future(READS[read](messages))
    await messages.client.node.wait_for("room", timeout=WAIT_S)
    reading.cancel()
    await messages.close()


def logged(caplog, kind):
    """Call it after the nodes are closed, when their log threads have finished."""
    return [text for text in caplog.messages if f": {kind}: " in text]


@pytest.mark.parametrize("read", READS)
@async_test
async def test_forgotten_await_is_logged_once_after_a_publication(read, caplog):
    async with Node() as node:
        for _ in range(2):
            messages = node.subscribe("room")
            await node.publish("room", "missed")
            await begin_reading(messages, read)
    (text,) = logged(caplog, "forgotten_await")
    assert "'room'" in text
    assert "await node.subscribe" in text


@async_test
async def test_forgotten_await_is_logged_after_a_batched_publication(caplog):
    async with nodes(2) as (here, there), there.subscribe("room", visible=False):
        while True:
            for _ in range(10):
                here.publish_nowait("room", "opens the batch")
            messages, before = here.subscribe("room"), core_of(here).counters["publications"]
            here.publish_nowait("room", "missed")
            if core_of(here).counters["publications"] == before:
                break
            await messages.close()
        await begin_reading(messages)
    assert len(logged(caplog, "forgotten_await")) == 1


@async_test
async def test_forgotten_await_is_logged_after_a_received_message(caplog):
    async with nodes(2) as (here, there), here.subscribe("other") as other:
        messages = here.subscribe("room")
        reading = asyncio.ensure_future(other.get(timeout=WAIT_S))
        await asyncio.gather(reading, there.publish("other", "hello"))
        await begin_reading(messages)
    assert len(logged(caplog, "forgotten_await")) == 1


@async_test
async def test_correct_uses_are_silent_on_a_node_that_keeps_receiving(caplog):
    async with Node() as node:

        def subscribe():
            messages = node.subscribe("room")
            core_of(node).counters["publications_received"] += 1  # as the I/O thread may just then
            return messages

        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                async for _ in (at_once := subscribe()):
                    pass
        gathered = [subscribe(), subscribe()]
        await asyncio.gather(*[x.get(timeout=0) for x in gathered], return_exceptions=True)
        later = subscribe()
        await node.publish("room", "before the block")
        async with later:
            await node.publish("room", "in the block")
            assert (await later.get()).data == "in the block"
        for messages in (at_once, *gathered):
            await messages.close()
    assert logged(caplog, "forgotten_await") == []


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
    (text,) = logged(caplog, "subscription_dropped")
    assert "subscription to 'room' was garbage-collected" in text


@async_test
async def test_metadata_for_an_unlisted_member_names_the_cause():
    async with Node() as node, node.client("c") as client:
        await client.join("room", visible=False)
        with pytest.raises(ConfigError, match="joined 'room' with visible=False"):
            await client.update("room", meta=1)
        with pytest.raises(ConfigError, match="not a member of 'hall'"):
            await client.update("hall", meta=1)


@async_test
async def test_address_of_an_enum_id_has_its_value():
    role = Enum("Role", {"BILLING": "billing"}, type=str).BILLING
    async with Node() as node, node.client(role) as client:
        assert str(client.address) == f"billing@{node.id}"
        await node.send(Address.parse(str(client.address)), "hello")
        assert (await client.get(timeout=WAIT_S)).data == "hello"


@async_test
async def test_error_for_a_datetime_names_the_standard_codec():
    async with Node() as node:
        with pytest.raises(PayloadError, match=r"Codec\.standard\(\)"):
            await node.publish("room", {"at": datetime.now(UTC)})


@pytest.mark.parametrize(
    "make", [Node, SyncNode, Node.from_env, SyncNode.from_env, SyncNode.shared]
)
def test_unknown_option_is_rejected(make):
    with pytest.raises(TypeError, match="unexpected keyword argument 'clustr'"):
        make(clustr="shop")


def test_typed_options_are_the_arguments_of_a_node():
    parameters = inspect.signature(Node).parameters.values()
    types = {name: x.__forward_arg__ for name, x in NodeOptions.__annotations__.items()}
    assert types == {parameter.name: parameter.annotation for parameter in parameters}


def test_version_is_that_of_the_distribution():
    assert crdtpubsub.__version__ == version("crdtpubsub")
