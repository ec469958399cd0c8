"""Each scope has its own channels and messages. Closing it ends its memberships and its waits."""

import asyncio
import gc
import sys

import pytest

from crdtpubsub import Cause, ClosedError, ConfigError, Exit, InvalidNameError, Node
from tests.contract.membership.helpers import begun, started
from tests.contract.setups import not_on
from tests.contract.watching import change, ids
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message, nodes, until

pytestmark = pytest.mark.net

with_own_scopes = not_on("sharded", reason="the test opens its own scopes")


@async_test
async def test_scopes_are_isolated():
    async with nodes(1) as (node,):
        red, blue = node.scope("red"), node.scope("blue")
        async with (
            red.subscribe("room") as of_red,
            blue.subscribe("room") as of_blue,
            node.subscribe("room") as of_node,
        ):
            for where in (red, blue, node):
                await where.publish("room", repr(where))
            for where, heard in ((red, of_red), (blue, of_blue), (node, of_node)):
                assert (await heard.get(timeout=WAIT_S)).data == repr(where)
                assert heard.client.pending == 0
                assert where.count("room") == 1
            assert await red.del_channel("room") == 1
            assert (blue.count("room"), node.count("room")) == (1, 1)
            for client, where in ((of_blue.client, red), (of_node.client, blue)):
                with pytest.raises(ConfigError, match="belongs to scope"):
                    await where.join("room", client)
            with pytest.raises(ConfigError, match="must be unique on this node"):
                red.client(of_node.client.id)  # one name, one mailbox: an address names no scope


@async_test
async def test_address_is_reached_from_outside_its_scope(setup):
    async with setup.scopes(2) as (a, b):
        client = b.node.scope("private").client("c")
        assert (await a.send(client.address, 1, confirm=WAIT_S)).clients == {b.node.id: 1}
        assert (await message(client)).data == 1


@async_test
async def test_closed_scope_has_left_and_can_be_opened_again():
    async with nodes(2) as (a, b):
        one, other = a.scope("games"), b.scope("games")
        client = other.client("c")
        outside = await joined(b, "outside", "room")
        await client.join("room")
        await one.wait_for("room", timeout=WAIT_S)
        await other.close()
        await other.close()
        await until(lambda: one.count("room") == 0)
        assert await client.get(timeout=WAIT_S) == Exit("room", "closed")
        assert (client.channels, outside.channels) == ((), ("room",))
        for call in (
            lambda: client.join("room"),
            lambda: other.publish("room", 1),
            lambda: other.publish("room", 1, confirm=1.0),
            lambda: other.add_channel("room"),
            lambda: other.del_channel("room"),
            lambda: other.wait_for("room"),
            lambda: other.synced(timeout=1.0),
        ):
            with pytest.raises(ClosedError, match="scope 'games' is not open"):
                await call()
        for read in (other.members, other.count, other.local_members):
            with pytest.raises(ClosedError, match="scope 'games' is not open"):
                read("room")
        for names in (other.channels, other.local_channels):
            with pytest.raises(ClosedError, match="scope 'games' is not open"):
                names()
        assert b.stats().counters.get("recovered", 0) == 0
        b.scope("games")
        await client.join("room")
        await one.wait_for("room", 1, timeout=WAIT_S)
        await one.publish("room", "again")
        assert (await message(client)).data == "again"
        await client.close()
        await until(lambda: one.count("room") == 0)


@async_test
async def test_handle_of_a_closed_scope_reads_the_reopened_one():
    async with Node() as node:
        old = node.scope("games")
        assert old.members("room") == ()
        await old.close()
        for number in range(10):
            session = node.scope(f"session{number}")
            assert session.members("room") == ()
            await session.close()
        new = node.scope("games")
        assert old.members("room") == new.members("room") == ()
        await new.client().join("room")
        assert old.members("room") == new.members("room") != ()


@async_test
async def test_closing_a_scope_ends_waits_for_it_with_an_error():
    """No peer could answer them any more."""
    async with nodes(1) as (node,):
        games = node.scope("games")
        client = games.client()
        waiting = [
            await started(client.join("room", wait=5)),
            await started(games.wait_for("room", 5)),
        ]
        token = games.token()
        await games.close()
        late = [node.synced(token), node.publish("room", 1, after=token)]
        async with asyncio.timeout(WAIT_S):
            for error in await asyncio.gather(*waiting, *late, return_exceptions=True):
                assert isinstance(error, ClosedError), error
                assert "scope 'games' is not open" in str(error)


@with_own_scopes
@async_test
async def test_watch_of_a_scope_survives_its_close_and_reopening(setup):
    async with setup.scopes(2) as [a, b]:
        here, there = a.scope("games"), b.scope("games")
        await here.client("mine").join("room")
        await there.client("theirs").join("room")
        listed = set(ids(await here.wait_for("room", 2, timeout=WAIT_S)))
        watch = await begun(here.watch("room"))
        await here.close()
        while listed:
            closed = await change(watch)
            assert closed.cause is Cause.SCOPE_CLOSED
            listed -= set(ids(closed.left))
        a.scope("games")
        assert ids((await change(watch)).joined) == ["theirs"]


@async_test
async def test_names_and_the_number_of_scopes_are_limited():
    async with nodes(1) as (node,):
        with pytest.raises(ConfigError, match="use the node"):
            node.scope("default")
        with pytest.raises(InvalidNameError):
            node.scope("")
        for n in range(63):
            node.scope(f"s{n}")
        node.scope("s0")  # open already
        with pytest.raises(ConfigError, match="64 open scopes"):
            node.scope("one more")
        await node.scope("s0").close()
        late = node.scope("one more")
    with pytest.raises(ClosedError):
        late.members("room")
    await late.close()
    await asyncio.gather(late.close(), late.close())


@pytest.mark.parametrize("cancelled", [False, True])
@async_test
async def test_large_scope_closes_in_batches_with_one_exit_each(cancelled):
    async with nodes(1) as [node]:
        scope = node.scope("chat")
        clients = [scope.client(max_pending=n % 2) for n in range(2000)]
        await scope.join_many((channel, client) for client in clients for channel in "ab")
        closing = asyncio.create_task(scope.close())
        await asyncio.sleep(0)
        assert 0 < sum(client.pending for client in clients) < 4000
        if cancelled:
            closing.cancel()
        await asyncio.wait([closing])
        for client in clients:
            assert await client.get_many(timeout=0) == [Exit("a", "closed"), Exit("b", "closed")]


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_closed_scope_leaves_no_reference_to_its_name(sharded):
    async with nodes(1) as (node,):
        names = [f"match-{number}" for number in range(20)]
        before = [*map(sys.getrefcount, names)]
        for number in range(len(names)):
            scope = node.scope(names[number], sharded=sharded)
            async with scope.client() as client:
                await client.join("players")
                assert len(await scope.wait_for("players")) == 1
            await scope.close()
        del scope, client
        gc.collect()
        kept = [now > was for was, now in zip(before, map(sys.getrefcount, names), strict=True)]
        assert not any(kept[:10])
