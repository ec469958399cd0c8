"""A scope that was just opened lists all members, or raises."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from crdtpubsub import NotSeenError, WouldBlockError
from crdtpubsub.coordination import owner
from tests.contract.setups import also_on
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.membership_faults import inside_a_call
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, until

pytestmark = pytest.mark.net

READS = {
    "members": lambda scope: scope.members("room"),
    "members with down": lambda scope: scope.members("room", include_down=True),
    "count": lambda scope: scope.count("room"),
    "channels": lambda scope: scope.channels(),
    "owner": lambda scope: owner(scope, "room", "key"),
}

JOINS = {
    "client": lambda scope: scope.client(max_pending=0).join("hall"),
    "scope": lambda scope: scope.join("hall", scope.client(max_pending=0)),
    "many": lambda scope: scope.join_many([("hall", scope.client(max_pending=0))]),
    "subscribe": lambda scope: scope.subscribe("hall"),
    "wait_for": lambda scope: scope.wait_for("hall", 0),
}


@asynccontextmanager
async def occupied():
    """Yield a node, and the scope `people` of another one, which has a member."""
    async with nodes(2, config=PATIENT) as (here, there):
        people = there.scope("people")
        await people.client("ann").join("room")
        await people.add_channel("lasting", outlives_node=True)
        await here.met(1, timeout=WAIT_S)  # it now knows that the peer has that scope
        yield here, people


@async_test
async def test_read_in_a_thread_waits_also_after_the_scope_is_reopened():
    def open_and_read(node, read):
        return read(node.scope("people"))

    async with occupied() as (here, people):
        for name, read in READS.items():
            assert await asyncio.to_thread(open_and_read, here, read) == read(people), name
            await here.scope("people").close()


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@async_test
async def test_read_in_an_event_loop_raises_while_a_peer_is_late(read):
    async with occupied() as (here, people):
        with io_thread_busy(people.node):
            scope = here.scope("people")
            assert scope.local_members("room") == ()  # which fills the cache of `members`
            with pytest.raises(WouldBlockError, match=r"event loop.*met\(0\)"):
                read(scope)
        await here.met(0)
        assert read(scope) == read(people)


@async_test
async def test_read_that_cannot_wait_raises_only_until_the_members_have_arrived():
    def count_inside_a_call():
        with inside_a_call(here), suppress(WouldBlockError):
            return scope.count("room")

    async with occupied() as (here, people):
        with io_thread_busy(people.node):
            scope = here.scope("people")
            with inside_a_call(here), pytest.raises(WouldBlockError, match=r"inside.*met\(0\)"):
                scope.count("room")
        await until(lambda: count_inside_a_call() == 1)


@pytest.mark.parametrize("join", JOINS.values(), ids=JOINS)
@async_test
async def test_first_join_waits_for_a_late_peer(join):
    async with occupied() as (here, people):
        with io_thread_busy(people.node):
            scope = here.scope("people")
            joining = asyncio.ensure_future(join(scope))
            done, _ = await asyncio.wait([joining], timeout=0.7)  # `subscribe` skips a peer by then
            assert not done
        await joining
        with inside_a_call(here):  # so the read cannot wait
            assert scope.count("room") == 1
        await scope.close()


@pytest.mark.parametrize("max_pending", [0, None])
@async_test
async def test_first_join_raises_if_the_members_have_not_arrived_in_time(max_pending):
    async with occupied() as (here, people):
        with io_thread_busy(people.node):
            client = here.scope("people").client(max_pending=max_pending)
            with pytest.raises(NotSeenError, match=r"within 0\.7 s") as raised:
                await client.join("hall", timeout=0.7)
        assert [*raised.value.missing] == [people.node.id]
        assert client.channels == ("hall",)


@pytest.mark.parametrize("of_channels", [False, True])
@async_test
async def test_first_item_of_a_watch_waits_for_a_late_peer(of_channels):
    async with occupied() as (here, people):
        with io_thread_busy(people.node):
            scope = here.scope("people")
            watch = scope.watch_channels() if of_channels else scope.watch("room")
            with pytest.raises(TimeoutError, match="no first item"):
                await watch.get(timeout=1)  # after half a second, the peer counts as silent
        first = await watch.get(timeout=WAIT_S)
        if of_channels:
            assert sorted(first.added) == ["lasting", "room"]
        else:
            assert [member.id for member in first.members] == ["ann"]


async def use_layer(scope):
    layer = pytest.importorskip("crdtpubsub.django").ChannelLayer(node=scope)
    await layer.group_add("group", await layer.new_channel())


async def use_socketio(scope):
    socketio = pytest.importorskip("socketio")
    manager = pytest.importorskip("crdtpubsub.socketio").AsyncManager(node=scope, write_only=True)
    socketio.AsyncServer(client_manager=manager)
    await manager.emit("event", 1)


async def use_channels(scope):
    async def authorize(join):
        return None

    assert (
        not await pytest.importorskip("crdtpubsub.asgi")
        .Channels(authorize, node=scope)
        .presences("topic")
    )


@pytest.mark.parametrize("use", [use_layer, use_socketio, use_channels])
@async_test
async def test_integration_leaves_the_wait_of_the_applications_scope(use):
    async with occupied() as (here, people):
        with io_thread_busy(people.node):
            scope = here.scope("people")
            await asyncio.wait_for(use(scope), WAIT_S)
            with pytest.raises(WouldBlockError):
                scope.count("room")
        assert await asyncio.to_thread(scope.count, "room") == 1


@also_on("sharded")
@pytest.mark.parametrize("wait", [True, "all", 1])
@async_test
async def test_member_gets_the_message_of_a_node_that_opens_the_scope_after_the_join(setup, wait):
    sharded = setup.name == "sharded"
    async with setup.scopes(3) as scopes:
        here, there, third = [scope.node for scope in scopes]
        for name in map(str, range(10)):
            third.scope(name, sharded=sharded)
            ann = there.scope(name, sharded=sharded).client()
            await ann.join("room", wait=wait)
            receipt = await here.scope(name, sharded=sharded).publish("room", name)
            assert (await message(ann)).data == name
            assert sharded or receipt.members == 1
