"""Ordinary mistakes are harmless or named: a dropped subscription, a misspelt setting."""

import inspect
from datetime import UTC, datetime
from enum import Enum
from importlib.metadata import version

import pytest

import crdtpubsub
from crdtpubsub import Address, ConfigError, Node, PayloadError, SyncNode
from crdtpubsub._api.environment import NodeOptions
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


def logged(caplog, kind):
    """Call it after the nodes are closed, when their log threads have finished."""
    return [text for text in caplog.messages if f": {kind}: " in text]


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
async def test_subscription_that_is_dropped_without_await_leaves_its_channels():
    async with nodes(2) as (here, there):
        messages = here.subscribe("room")
        await there.wait_for("room", timeout=WAIT_S)
        with pytest.warns(ResourceWarning):
            del messages
        await until(lambda: here.count("room") == there.count("room") == 0)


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
    assert NodeOptions.__annotations__ == {x.name: x.annotation for x in parameters}


def test_version_is_that_of_the_distribution():
    assert crdtpubsub.__version__ == version("crdtpubsub")
