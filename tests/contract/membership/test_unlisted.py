"""Members that get messages and are in no list: `visible=False`, and subscribers to a pattern."""

import re
from itertools import product

import pytest

from crdtpubsub import ConfigError, NoMembersError, SyncNode
from tests.contract.membership.helpers import REMOVED, begun, follow
from tests.contract.setups import also_on
from tests.contract.watching import change, ids
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, exits, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_invisible_member_gets_messages_and_its_exit_but_is_not_listed(setup):
    async with setup.scopes(2) as [here, there]:
        await follow("room", here)
        watch, listener = await begun(there.watch("room")), here.client()
        await listener.join("room", visible=False, wait="all", timeout=WAIT_S)
        for scope in (here, there):
            assert scope.members("room") == scope.members("room", include_down=True) == ()
            assert (scope.count("room"), scope.stats().members, scope.local_channels()) == (
                0,
                0,
                (),
            )
            assert setup.name == "sharded" or scope.channels() == ()
        receipt = await there.publish("room", "hello", confirm=WAIT_S)
        assert receipt.check().clients == {here.node.id: 1}
        assert (await message(listener)).data == "hello"
        with pytest.raises(NoMembersError):
            await there.request("room", "who answers?", timeout=WAIT_S)

        await here.client("ann").join("room")
        assert ids((await change(watch)).joined) == ids(there.members("room")) == ["ann"]
        assert await there.del_channel("room") == 2
        assert await exits(listener) == REMOVED


@also_on("sharded")
@async_test
async def test_second_join_with_other_visibility_raises(setup):
    async with setup.scopes(2) as [here, there]:
        ann = here.client("ann")
        callers = [(here, ann), (here, ann.address), (there, ann.address)]
        for (scope, who), visible in product(callers, (False, True)):
            await scope.join("room", who, visible=visible, timeout=WAIT_S)
            await scope.join("room", who, visible=visible, timeout=WAIT_S)
            with pytest.raises(ConfigError, match=r"visible=.*leave the channel first"):
                await scope.join("room", who, visible=not visible, queue="workers", timeout=WAIT_S)
            assert [m.group for m in here.local_members("room")] == ([""] if visible else [])
            assert await ann.leave("room")


# ---------------------------------------------------------------- patterns


@async_test
async def test_pattern_subscription_gets_messages_until_it_closes(setup):
    async with setup.scopes(2) as (here, there):
        one = await here.subscribe(pattern="a.*")
        two = await there.subscribe(pattern="*.b")
        await here.synced(timeout=WAIT_S)
        receipt = (await there.publish("a.b", 1, confirm=WAIT_S)).check()
        assert receipt.clients == {here.node.id: 1, there.node.id: 1}
        receipt = await there.publish("a.b", 2, exclude=two.client, confirm=WAIT_S)
        assert receipt.check().clients == {here.node.id: 1}
        assert (await there.publish("a.b", 3, exclude=two.client)).members == 1
        assert [(await one.get(timeout=WAIT_S)).data for _ in range(3)] == [1, 2, 3]
        assert (await two.get(timeout=WAIT_S)).data == 1
        await one.close()
        await two.close()
        await until(lambda: there.publish_nowait("a.b", 4) == 0)


@async_test
async def test_subscription_to_several_patterns_gets_each_message_once(setup):
    async with (
        setup.scopes(2) as (here, there),
        await here.subscribe(pattern=["a.*", "*.b", "a.*"]) as both,
    ):
        assert both.client.channels == ("*.b", "a.*")
        await here.synced(timeout=WAIT_S)
        for channel in ("a.b", "c.c", "a.c", "c.b"):
            await there.publish(channel, None)
        assert [(await message(both.client)).channel for _ in range(3)] == ["a.b", "a.c", "c.b"]


def test_wildcards_of_other_systems_cause_a_warning_at_the_caller():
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
async def test_star_in_the_name_of_a_channel_is_a_plain_character():
    async with nodes(1) as (here,):
        with pytest.warns(UserWarning, match=r"use subscribe\(pattern='orders\.\*'\)"):
            subscription = here.subscribe("orders.*")
        async with subscription as messages:
            await here.publish("orders.eu", 1)
            await here.publish("orders.*", 2)
            assert (await messages.get(timeout=WAIT_S)).data == 2
