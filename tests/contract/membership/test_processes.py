"""Separate processes agree on channels and members, as the nodes of one process do."""

from functools import partial

import pytest

from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, equals

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]


@async_test
async def test_five_operations_on_three_processes():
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
