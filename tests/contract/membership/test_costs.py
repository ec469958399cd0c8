"""A call about one room costs the same, however many other rooms or members exist.

Costs are interpreter steps, which do not depend on the machine's load.
"""

from functools import partial

import pytest

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, at_once, nodes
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


async def cost_of_close_beside(rooms):
    async with Node() as node:
        everywhere, ann = node.client(), node.client()
        await node.join_many([(f"room-{n}", everywhere) for n in range(rooms)])
        await ann.join("room-7")
        cost = steps(lambda: (ann.channels, at_once(ann.close())))
        assert node.count("room-7") == 1
    return cost


@async_test
async def test_closing_a_client_does_not_scan_other_rooms():
    assert await cost_of_close_beside(1000) <= 1.3 * await cost_of_close_beside(FEW)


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
