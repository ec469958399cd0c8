"""Real processes that are killed, paused and started again."""

import signal
from functools import partial

import pytest

from tests.support.coroutines import async_test
from tests.support.processes.cluster import NO_SUSPICION, Cluster, equals, until_down

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]


@pytest.mark.slow
@async_test
async def test_restart_at_the_same_address() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        await b.join("room", "old")
        await a.join("room", "reader")
        for process in (a, c):
            await equals(partial(process.sees, "room"), {("a", "reader"), ("b", "old")})
        before = b.id
        await b.kill()
        await cluster.start("b", seeds=[a.endpoint, c.endpoint])
        assert b.id != before
        for process in (a, c):
            await equals(partial(process.sees, "room"), {("a", "reader")})
        # A stale membership would take the message meant for the new client of the same name.
        receipt = await a.ask("publish", channel="room", data="nobody but the reader")
        assert (receipt["members"], receipt["owners"][a.id]) == (1, "delivered")
        assert before not in receipt["owners"]  # its successor may get it on a guess
        await cluster.meshed(a, b, c)
        await a.ask("flush")  # or it could get it after the next join
        await b.join("room", "new")
        for process in (a, b, c):
            await equals(partial(process.sees, "room"), {("a", "reader"), ("b", "new")})
        receipt = await c.ask("publish", channel="room", data="to both")
        assert receipt["members"] == 2
        await equals(lambda: b.ask("got"), {"new": ["to both"]})
        await equals(lambda: a.ask("got"), {"reader": ["nobody but the reader", "to both"]})
        assert before not in await a.linked()


# T05 of Phoenix.Tracker
@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_pause_resume_kill_and_restart() -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await b.join("room", "before")
        await equals(lambda: a.sees("room"), {("b", "before")})
        node_id = b.id
        b.signal(signal.SIGSTOP)
        try:
            await until_down(a, node_id)
            assert await a.sees("room") == set()
            assert node_id in await a.peer_states()
        finally:
            b.signal(signal.SIGCONT)
        await equals(lambda: a.sees("room"), {("b", "before")})
        assert (await a.peer_states())[node_id] == "alive"  # the same node id, and no re-join
        await equals(b.linked, {a.id})
        await b.kill()
        await until_down(a, node_id)
        assert await a.sees("room") == set()
        await cluster.start("b", seeds=[a.endpoint])
        await b.join("room", "after")
        await equals(lambda: a.sees("room"), {("b", "after")})
        assert (await a.peer_states()).get(node_id, "down") == "down"


@async_test
async def test_members_of_a_killed_process_disappear_without_a_suspicion() -> None:
    async with Cluster() as cluster:
        a, b, c, d = await cluster.start_all("a", "b", "c", "d", config=NO_SUSPICION)
        for _ in range(2):
            await d.join("room", "client")
            for process in (a, b, c):
                await equals(partial(process.sees, "room"), {("d", "client")})
            await d.kill()
            for process in (a, b, c):
                await equals(partial(process.sees, "room"), set())
            await cluster.start("d", seeds=[a.endpoint, b.endpoint])
            await cluster.meshed(a, b, c, d)


@pytest.mark.nightly
@async_test
async def test_restart_at_another_address() -> None:
    async with Cluster() as cluster:
        a, b, c = await cluster.start_all("a", "b", "c")
        await b.join("room", "old")
        await equals(partial(a.sees, "room"), {("b", "old")})
        before, address = b.id, b.endpoint
        await b.kill()
        b.moves()
        await cluster.start("b", seeds=[a.endpoint])
        assert b.endpoint != address
        await b.join("room", "new")
        for process in (a, c):
            await equals(partial(process.sees, "room"), {("b", "new")})
            assert (await process.peer_states()).get(before, "down") == "down"
        await cluster.meshed(a, b, c)
