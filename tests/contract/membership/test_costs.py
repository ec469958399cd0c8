"""A call about one room costs the same, however many other rooms, members or watches exist.

Costs are interpreter steps, which do not depend on the machine's load.
"""

import gc
from functools import partial

import pytest

from crdtpubsub import Node, Watch
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, at_once, joined, nodes
from tests.support.steps import steps

pytestmark = pytest.mark.net

FEW = 20
MANY = 200


async def costs_per_room(count, kind):
    rooms = [f"room-{n:03}" for n in range(count)]
    async with Node() as node:
        scope = node.scope("site")
        ann, bob = scope.client("ann"), scope.client("bob")
        await scope.join_many([(room, ann) for room in rooms], meta="here")
        await scope.wait_for(rooms[0])
        watches = [scope.watch(**{kind: room}) for room in rooms]

        def read(field, *expected):
            for room, watch in zip(rooms, watches, strict=True):
                members = getattr(at_once(anext(watch)), field)
                assert [(m.channel, m.id, m.meta) for m in members] == [
                    (room, id, "here") for id in expected
                ]

        costs = {"snapshot": steps(lambda: read("members", "ann"))}
        await scope.join_many([(room, bob) for room in rooms], meta="here")
        costs["read the joins"] = steps(lambda: read("joined", "bob"))
        costs["end all members"] = steps(lambda: at_once(scope.close()))
        costs["read the end"] = steps(lambda: read("left", "ann", "bob"))
    return {name: cost / count for name, cost in costs.items()}


@pytest.mark.parametrize("kind", ["channel", "prefix"])
@async_test
async def test_watch_does_not_scan_other_rooms(kind):
    few = await costs_per_room(FEW, kind)
    many = await costs_per_room(MANY, kind)
    assert [name for name in few if many[name] > 1.3 * few[name]] == []


async def cost_of_publish_after_join(tabs):
    async with Node() as node:
        reader = await node.subscribe("room")
        await node.join_many([("room", node.client(max_pending=0)) for _ in range(tabs)])
        await node.publish("room", "first")
        newcomer = node.client(max_pending=0)
        await newcomer.join("room")
        cost = steps(lambda: node.publish_nowait("room", "second"))
        assert (await node.publish("room", "third", confirm=5)).members == tabs + 2
        assert [(await reader.get()).data for _ in range(3)] == ["first", "second", "third"]
    return cost


@async_test
async def test_publish_after_a_join_skips_the_members_without_a_queue():
    assert await cost_of_publish_after_join(1000) <= 1.3 * await cost_of_publish_after_join(50)


async def costs_beside_other_channels(count):
    async with Node() as node:
        everywhere = node.client()
        await node.join_many((f"room-{n}", everywhere) for n in range(count))
        ann = await joined(node, "ann", "hall", "room-1")
        with io_thread_busy(node):  # its timers decide whether a write is pushed at once
            return {
                "list the channels of a client": steps(lambda: ann.channels),
                "close a client": steps(lambda: at_once(ann.close())),
            }


@async_test
async def test_calls_of_a_client_do_not_scan_other_channels():
    few = await costs_beside_other_channels(FEW)
    many = await costs_beside_other_channels(2000)
    assert [name for name in few if many[name] > few[name] + 1000] == []


@async_test
async def test_local_members_are_found_without_reading_remote_ones():
    costs: list[int] = []
    async with nodes(2) as (here, there):
        for count in (FEW, MANY):
            mine, theirs = here.client(f"{count}"), (there.client() for _ in range(count))
            await mine.join("room")
            await there.join_many(("room", client) for client in theirs)
            await here.synced(timeout=WAIT_S)
            await there.synced(timeout=WAIT_S)
            for node in (here, there):
                found = node.local_members("room")
                assert found == tuple(m for m in node.members("room") if m.node == node.id)
            costs.append(steps(partial(here.local_members, "room")))
    assert max(costs) < 150


@pytest.mark.parametrize("kind", ["channel", "prefix"])
@async_test
async def test_removing_watchers_takes_linear_time(kind):
    """Searching all watchers for each one would hold the lock for seconds."""
    async with Node() as node:
        client = node.client()

        async def watching(count):
            watches = [node.watch(**{kind: "room"}) for _ in range(count)]
            for watch in watches:
                await anext(watch)
            return watches

        def join(channel):
            return steps(lambda: at_once(client.join(channel, wait=False)))

        costs: list[int] = []
        for count in (FEW, MANY):
            watches = await watching(count)
            closed = steps(watches.pop().close)
            assert closed < 1000, "closing one looks at the others"
            watches.clear()
            gc.collect()
            costs.append(join(f"hall-{count}"))
        assert costs[1] < 6 * costs[0]


@async_test
async def test_join_looks_at_no_watcher_of_other_prefixes():
    async with Node() as node:
        client, costs = node.client(), []
        watches: list[Watch] = []
        for count in (FEW, MANY):
            watches += [node.watch(prefix=f"user-{count + n}:") for n in range(count)]
            for watch in watches[-count:]:
                await anext(watch)
            joining = client.join(f"room-{count}")
            costs.append(steps(partial(at_once, joining)))
        assert costs[1] < 2 * costs[0]
