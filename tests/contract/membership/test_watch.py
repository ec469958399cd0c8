"""`watch` yields a snapshot and then every change once, to fast and slow readers."""

import asyncio

import pytest

from crdtpubsub import ClosedError, ConfigError, Node, SlowWatcher, Snapshot
from tests.contract.membership.helpers import assert_no_change, begun, started
from tests.contract.setups import not_on
from tests.contract.watching import change, ids, read
from tests.support.adapters import create_node, scopes
from tests.support.coroutines import async_test
from tests.support.faults import paused_and_hidden
from tests.support.nodes import WAIT_S, joined, nodes, until

pytestmark = pytest.mark.net

BACKLOG_MAX = 1024
"""The most unread changes that a watch keeps."""


# N01 and N02 of delta_crdt_ex
@async_test
async def test_call_that_changes_nothing_is_no_change(setup):
    async with setup.scopes(2) as [here, there]:
        ann = here.client("ann")
        watches = [await begun(scope.watch("room")) for scope in (here, there)]
        await ann.join("room", meta=1, wait="all", timeout=WAIT_S)
        await ann.join("room", meta=1)
        await ann.join("room")
        await ann.update("room", meta=1)
        await ann.update("room", meta=2)
        await here.synced(timeout=WAIT_S)
        await ann.leave("room")
        assert not await ann.leave("room")
        await here.synced(timeout=WAIT_S)
        await joined(here, "the end", "room")
        for watch in watches:
            changes = []
            while ("joined", "the end", None) not in changes:
                item = await change(watch)
                for what in ("joined", "left", "updated"):
                    changes += [(what, m.id, m.meta) for m in getattr(item, what)]
            assert changes == [
                ("joined", "ann", 1),
                ("updated", "ann", 2),
                ("left", "ann", 2),
                ("joined", "the end", None),
            ]


def key(member):
    return member.channel, member.node, member.id


def replay(mirror, item):
    """Apply watch events, and fail on a duplicate join or an unmatched leave."""
    if isinstance(item, Snapshot):
        mirror.clear()
        mirror.update({key(m): m.meta for m in item.members})
        return
    for member in item.left:
        del mirror[key(member)]
    for member in item.joined:
        assert key(member) not in mirror
        mirror[key(member)] = member.meta
    for member in item.updated:
        assert key(member) in mirror
        mirror[key(member)] = member.meta


async def mirror(watch, members):
    async for item in watch:
        replay(members, item)


def churn(node, name):
    clients = [node.client(f"{name}{n}") for n in range(4)]
    for n in range(150):
        client, channel = clients[n % 4], f"room{n % 3}"
        client.join(channel, meta=n)
        if n % 5 == 0:
            node.del_channel(channel)
        if n % 3 == 0:
            client.leave(channel)


# N04 of delta_crdt_ex
@async_test
async def test_watch_equals_members_during_churn_from_several_threads():
    """Two of the three watches begin in the middle."""

    def listed(*channels):
        return {key(m): m.meta for channel in channels for m in there.members(channel)}

    everything, one_room, by_prefix = {}, {}, {}
    async with asyncio.TaskGroup() as tasks, scopes("blocking node", 2) as [here, there]:
        tasks.create_task(mirror(there.watch(), everything))
        writers = [
            tasks.create_task(asyncio.to_thread(churn, node.blocking, name))
            for node, name in ((here, "a"), (here, "b"), (there, "c"))
        ]
        await until(lambda: everything)
        tasks.create_task(mirror(there.watch("room1"), one_room))
        tasks.create_task(mirror(there.watch(prefix="room"), by_prefix))
        await asyncio.gather(*writers)
        await here.converged(timeout=WAIT_S)
        await until(lambda: everything == by_prefix == listed("room0", "room1", "room2"))
        await until(lambda: one_room == listed("room1"))
        assert everything


@async_test
async def test_watch_selects_by_prefix_and_ignores_declarations():
    async with nodes(1) as [node]:
        await node.add_channel("a.declared")
        some, every = node.watch(prefix="a."), node.watch()
        for watch in (some, every):
            assert await read(watch) == Snapshot(())
        await node.add_channel("a.later")
        ann = node.client("ann")
        for channel in ("b", "a.1", "a.2"):
            await ann.join(channel)
        assert [(await change(some)).joined[0].channel for _ in range(2)] == ["a.1", "a.2"]
        assert [(await change(every)).joined[0].channel for _ in range(3)] == ["b", "a.1", "a.2"]
        again = await read(node.watch(prefix="a."))
        assert isinstance(again, Snapshot)
        assert [m.channel for m in again.members] == ["a.1", "a.2"]
        with pytest.raises(ConfigError, match="cannot be combined"):
            node.watch("a", prefix="a")


@async_test
async def test_prefix_of_the_wrong_type_is_refused():
    """Otherwise the next join raises a `TypeError` in the I/O thread, which closes the node."""
    async with nodes(2) as [here, there]:
        for prefix in (b"room", 5, ["room"], ("room", "hall")):
            with pytest.raises(ConfigError, match="must be a str"):
                await read(here.watch(prefix=prefix))
        await there.client("ann").join("room")
        assert ids(await here.wait_for("room", timeout=WAIT_S)) == ["ann"]


@not_on("sharded", reason="a follower keeps no members of a node that is down")
@async_test
async def test_closed_node_has_left_and_a_lost_one_is_down(setup):
    """An invisible member appears in none of these changes."""
    async with setup.scopes(2) as [here, there]:
        for client in ("bob", "ann"):
            await there.client(client).join("room")
        await there.client().join("room", visible=False)
        await there.synced(timeout=WAIT_S)
        watch = await begun(here.watch("room"))
        with paused_and_hidden(here.node, there.node):
            hidden = await change(watch)
            assert (ids(hidden.left), hidden.cause) == (["ann", "bob"], "node_down")
            assert (here.members("room"), here.members("room", include_down=True)) == (
                (),
                hidden.left,
            )
            assert all(member.down for member in hidden.left)
        back = await change(watch)
        assert (ids(back.joined), back.cause) == (["ann", "bob"], "node_up")
        assert not any(member.down for member in here.members("room", include_down=True))
        await there.node.close()
        left = await change(watch)
        assert (ids(left.left), left.cause) == (["ann", "bob"], "op")
        assert not any(member.down for member in left.left)
        assert here.members("room", include_down=True) == ()


@async_test
async def test_slow_watch_restarts_with_a_snapshot_and_is_reported():
    async with nodes(1) as [node]:
        events, watch, ann = node.events(), node.watch("room"), node.client("ann")
        assert await read(watch) == Snapshot(())
        for _ in range(BACKLOG_MAX // 2 + 50):
            await ann.join("room")
            await ann.leave("room")
        await ann.join("room")
        fresh = await read(watch)
        assert isinstance(fresh, Snapshot)
        assert ids(fresh.members) == ["ann"]
        assert node.stats().counters["watch_resyncs"] == 1
        async with asyncio.timeout(WAIT_S):
            assert await anext(events) == SlowWatcher("room", BACKLOG_MAX + 1)
        await ann.leave("room")
        assert ids((await change(watch)).left) == ["ann"]


# ---------------------------------------------------------------- intervals


@async_test
async def test_changes_within_an_interval_are_merged(clock):
    async with Node() as node:
        away, back, new, old, brief = map(node.client, ("away", "back", "new", "old", "brief"))
        await node.join_many([("room", client) for client in (away, back, old)], meta=0)
        watch = await begun(node.watch("room", interval=60))

        await away.leave("room")
        await back.leave("room")
        await back.join("room", meta=1)
        await new.join("room")
        await new.update("room", meta=1)
        await brief.join("room")
        await brief.leave("room")
        waiting = await started(change(watch))
        clock.now += 59
        await old.update("room", meta=1)
        await assert_no_change(watch)
        clock.now += 1
        await old.update("room", meta=2)
        merged = await waiting
        assert ([(m.id, m.meta) for m in merged.joined], ids(merged.left)) == (
            [("new", 1)],
            ["away"],
        )
        assert {m.id: m.meta for m in merged.updated} == {"back": 1, "old": 2}

        await brief.join("room")
        await brief.leave("room")
        clock.now += 60
        await assert_no_change(watch)


# ---------------------------------------------------------------- reading and closing


@async_test
async def test_watch_starts_and_ends_with_its_node():
    node = Node()
    early = node.watch("room")
    with pytest.raises(ClosedError):
        await anext(early)
    async with node:
        assert await read(early) == Snapshot(())
        waiting = await started(anext(early, "ended"))
    assert await waiting == "ended"
    assert [item async for item in node.watch("room")] == []


@pytest.mark.parametrize("kind", ["node", "blocking node"])
@pytest.mark.parametrize("method", ["watch", "watch_channels"])
@async_test
async def test_get_times_out_and_the_watch_continues(kind, method):
    async with create_node(kind) as node:
        watch = await begun(getattr(node, method)())
        with pytest.raises(TimeoutError, match=r"no change within 0\.01 s"):
            await watch.get(timeout=0.01)
        await node.client().join("room")
        watch.close()
        assert await watch.get(timeout=0)
        with pytest.raises(ClosedError):
            await watch.get()


@pytest.mark.parametrize("options", [{}, {"interval": 1000}, {"grace_s": 1000}], ids=str)
@pytest.mark.parametrize(("sharded", "node_closes"), [(False, False), (False, True), (True, True)])
@async_test
async def test_closed_watch_yields_its_unread_changes(options, sharded, node_closes):
    async with Node() as node, asyncio.timeout(WAIT_S):
        scope = node.scope("game", sharded=sharded)
        watch, control = scope.watch("room", **options), scope.watch("room")
        assert await read(watch) == await read(control) == Snapshot(())
        for name in ("ann", "bob", "too late"):
            if name == "too late":
                watch.close()
            await scope.client(name).join("room")
            assert ids((await change(control)).joined) == [name]
        if node_closes:
            await node.close()
        assert [member.id async for item in watch for member in item.joined] == ["ann", "bob"]
