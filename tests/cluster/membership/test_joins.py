"""Members that join and leave, on real processes."""

import asyncio
from functools import partial

import pytest

from crdtpubsub import NameShared, Node
from tests.support.coroutines import async_test
from tests.support.processes.cluster import WAIT_S, Cluster, equals

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]


@async_test
async def test_five_operations_on_three_processes() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")

        async def all_see(channels, members):
            for process in (a, b, c):
                await equals(partial(process.ask, "channels"), channels)
                await equals(partial(process.sees, "room"), members)

        await a.ask("add_channel", channel="room")
        await all_see(["room"], set())

        await b.join("room", "bob")
        await c.join("room", "cat")
        await all_see(["room"], {("b", "bob"), ("c", "cat")})

        await a.ask("publish", channel="room", data="hello")
        await equals(lambda: b.ask("got"), {"bob": ["hello"]})
        await equals(lambda: c.ask("got"), {"cat": ["hello"]})

        assert await b.leave("room", "bob") == [True]
        await all_see(["room"], {("c", "cat")})

        assert await b.ask("del_channel", channel="room") == 1
        await all_see([], set())
        await equals(lambda: c.ask("exited"), {"cat": [["room", "removed"]]})


# P09 of Erlang's pg
@async_test
async def test_two_processes_see_each_others_members() -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await a.join("g", "p")
        await equals(lambda: b.sees("g"), {("a", "p")})
        assert await b.ask("local", channel="g") == []
        await a.ask("end", client="p")
        assert await a.ask("local", channel="g") == []
        await equals(lambda: b.sees("g"), set())
        await b.join("g", "p2", "p3")
        await equals(lambda: a.sees("g"), {("b", "p2"), ("b", "p3")})
        await b.close()
        await equals(lambda: a.sees("g"), set())
        assert await a.ask("channels") == []


# P12 of Erlang's pg
@async_test
async def test_new_process_sees_existing_members() -> None:
    async with Cluster() as cluster:
        a = await cluster.start("a")
        await a.join("g", "p")
        b = await cluster.start("b")
        await equals(lambda: b.sees("g"), {("a", "p")})
        assert await b.ask("local", channel="g") == []
        await a.ask("end", client="p")
        await equals(lambda: b.sees("g"), set())


@async_test
async def test_two_nodes_with_one_name_are_reported() -> None:
    async with Node(name="web") as one, asyncio.timeout(WAIT_S):
        events = one.events()
        async with Node(name="web", seeds=[one.endpoint]) as other:
            said = [await anext(events)]
            while not isinstance(said[-1], NameShared):
                said.append(await anext(events))
            notice = said[-1]
            assert isinstance(notice, NameShared)
            assert notice.node == other.id
            assert notice.about == f"node {one.id} is also named web"
            await one.client("c").join("room")
            await other.client("c").join("room")
            assert len(await one.wait_for("room", 2, timeout=WAIT_S)) == 2
