"""Members that get messages and are in no list: `visible=False`, and subscribers to a pattern."""

import re

import pytest

from crdtpubsub import (
    Change,
    ConfigError,
    Exit,
    InvalidNameError,
    NoMembersError,
    Snapshot,
    SyncNode,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_invisible_member_gets_messages_but_is_not_listed() -> None:
    async with nodes(2) as (here, there):
        watch = there.watch("room")
        assert await anext(watch) == Snapshot(())
        listener = await here.subscribe("room", visible=False)
        await here.synced(timeout=WAIT_S)
        for node in (here, there):
            assert node.members("room") == node.members("room", include_down=True) == ()
            assert node.count("room") == node.stats().members == 0
            assert node.channels() == node.local_channels() == ()
        receipt = await there.publish("room", "hello", confirm=WAIT_S)
        assert receipt.check().clients == {here.id: 1}
        assert (await listener.get(timeout=WAIT_S)).data == "hello"
        with pytest.raises(NoMembersError):
            await there.request("room", "who answers?", timeout=WAIT_S)

        await here.client("ann").join("room")
        change = await anext(watch)
        assert isinstance(change, Change)
        assert [member.id for member in change.joined] == ["ann"], "nobody else came"
        assert [member.id for member in there.members("room")] == ["ann"]
        assert there.count("room") == there.stats().members == 1
        assert there.channels() == ("room",)


@async_test
async def test_invisible_member_has_no_metadata() -> None:
    async with nodes(1) as (node,):
        client = node.client("c")
        await client.join("room", visible=False)
        assert client.meta("room") is None
        with pytest.raises(ConfigError):
            await client.update("room", meta="x")
        with pytest.raises(ConfigError, match="with visible=False"):
            await client.update("room", meta={"x": 1}, merge=True)


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("visible", [False, True])
@pytest.mark.parametrize("form", ["client", "local address", "remote address"])
@async_test
async def test_second_join_with_other_visibility_raises(
    form: str, visible: bool, sharded: bool
) -> None:
    async with nodes(2) as both:
        here, there = [node.scope("s", sharded=sharded) for node in both]
        await there.met(timeout=WAIT_S)
        client = (await here.subscribe("room", id="c", visible=visible)).client
        scope = there if form == "remote address" else here
        who = client if form == "client" else client.address
        await scope.join("room", who, visible=visible, timeout=WAIT_S)
        with pytest.raises(ConfigError, match=r"visible=.*leave the channel first"):
            await scope.join("room", who, visible=not visible, queue="workers", timeout=WAIT_S)
        assert [x.group for x in here.local_members("room")] == ([""] if visible else [])
        await client.leave("room")
        await scope.join("room", who, visible=not visible, timeout=WAIT_S)
        assert len(here.local_members("room")) == (0 if visible else 1)
        await client.close()


@async_test
async def test_join_many_of_an_invisible_member_raises_before_any_join() -> None:
    async with nodes(1) as (node,):
        client = node.client()
        await client.join("room", visible=False)
        channels = [*map(str, range(2 * node.config.transfer_births)), "room"]
        with pytest.raises(ConfigError, match="joined 'room' with visible=False"):
            await node.join_many((channel, client) for channel in channels)
        assert client.channels == ("room",)


@pytest.mark.parametrize("visible", [False, True])
@async_test
async def test_remote_join_of_a_channel_named_like_the_clients_pattern_raises(
    visible: bool,
) -> None:
    async with nodes(2) as (here, there), here.subscribe(pattern="a.*") as messages:
        with pytest.raises(ConfigError, match="has it as a pattern"):
            await there.join("a.*", messages.client.address, visible=visible, timeout=WAIT_S)


@async_test
async def test_removed_hidden_member_gets_an_exit() -> None:
    async with nodes(2) as (here, there):
        client = here.client()
        await client.join("room", visible=False)
        await here.synced(timeout=WAIT_S)
        assert await there.del_channel("room") == 1
        assert await exits(client) == Exit("room", "removed")


@async_test
async def test_invalid_options_of_invisible_members_are_refused() -> None:
    async with nodes(1) as (node,):
        with pytest.raises(ConfigError, match="cannot be combined with visible=False"):
            await node.client().join("room", visible=False, meta="for nobody")
        with pytest.raises(ConfigError, match="visible must be True or False, got 0"):
            node.subscribe("room", visible=0)  # type: ignore[arg-type]
        with pytest.raises(ConfigError, match="or a pattern"):
            node.subscribe()
        for wrong in ({"queue": "workers"}, {"channels": ["a*"]}):
            channels = wrong.pop("channels", ["room"])
            with pytest.raises(ConfigError, match="pattern='a\\*'"):
                node.subscribe(*channels, pattern="a*", **wrong)  # type: ignore[arg-type]
        assert node.stats().clients == 1, "nothing is left of a call that was refused"


# -------------------------------------------------------------------- patterns


@async_test
async def test_pattern_subscription_gets_messages_until_it_closes() -> None:
    async with nodes(2) as (here, there):
        assert (await there.publish("a.b", 0)).members == 0
        one = await here.subscribe(pattern="a.*")
        two = await there.subscribe(pattern="*.b")
        await here.synced(timeout=WAIT_S)
        receipt = (await there.publish("a.b", 1, confirm=WAIT_S)).check()
        assert receipt.clients == {here.id: 1, there.id: 1}
        receipt = await there.publish("a.b", 2, exclude=two.client, confirm=WAIT_S)
        assert receipt.check().clients == {here.id: 1}
        assert (await there.publish("a.b", 3, exclude=two.client)).members == 1
        assert [(await one.get(timeout=WAIT_S)).data for _ in range(3)] == [1, 2, 3]
        assert (await two.get(timeout=WAIT_S)).data == 1
        await one.close()
        await two.close()
        await until(lambda: there.publish_nowait("a.b", 4) == 0)


@async_test
async def test_pattern_client_that_also_joins_gets_each_message_once() -> None:
    async with nodes(1) as (node,):
        orders = await node.subscribe(pattern="orders.*")
        await orders.client.join("orders.new", queue="workers")
        await node.publish("orders.new", 1)
        await node.publish("orders.old", 2)
        assert [(await message(orders.client)).data for _ in range(2)] == [1, 2], "each once"


@async_test
async def test_client_of_another_node_joins_without_being_listed() -> None:
    async with nodes(2) as (here, there):
        client = here.client("c")
        await there.join("room", client.address, visible=False, timeout=WAIT_S)
        assert client.channels == ("room",)
        assert here.members("room") == there.members("room") == ()
        await there.publish("room", "hello", confirm=WAIT_S)
        assert (await message(client)).data == "hello"


@async_test
async def test_subscription_to_several_patterns_gets_each_message_once() -> None:
    async with nodes(2) as (here, there), here.subscribe(pattern=["a.*", "*.b", "a.*"]) as both:
        assert both.client.channels == ("*.b", "a.*")
        await here.synced(timeout=WAIT_S)
        for channel in ("a.b", "c.c", "a.c", "c.b"):
            await there.publish(channel, None)
        assert [(await message(both.client)).channel for _ in range(3)] == ["a.b", "a.c", "c.b"]
        with pytest.raises(ConfigError, match="or a pattern"):
            here.subscribe(pattern=[])
        with pytest.raises(InvalidNameError):
            here.subscribe(pattern=["a.*", ""])


def test_wildcards_of_other_systems_cause_a_warning_at_the_caller() -> None:
    meant = {"orders.>": "orders.*", "orders.#": "orders.*", "orders/+/paid/#": "orders/*/paid/*"}
    calls = [((name,), None, right) for name, right in meant.items()]
    calls += [((), name, right) for name, right in meant.items()]
    calls += [((), "#", "*"), ((), ["a.*", "room?"], "room*"), ((), "room[12]", "room*")]
    calls += [(("orders.*",), "users.*", "orders.*")]
    with SyncNode() as node:
        for channels, pattern, right in calls:
            with pytest.warns(UserWarning, match=re.escape(f"pattern={right!r}")) as caught:
                node.subscribe(*channels, pattern=pattern).close()
            assert [warning.filename for warning in caught] == [__file__]
        node.subscribe("#", "#general", "c++", "a->b", pattern=["c#.*", "list[1].*"]).close()


@async_test
async def test_star_in_the_name_of_a_channel_is_a_plain_character() -> None:
    async with nodes(1) as (here,):
        with pytest.warns(UserWarning, match=r"use subscribe\(pattern='orders\.\*'\)"):
            subscription = here.subscribe("orders.*")
        async with subscription as messages:
            await here.publish("orders.eu", 1)
            await here.publish("orders.*", 2)
            assert (await messages.get(timeout=WAIT_S)).data == 2
