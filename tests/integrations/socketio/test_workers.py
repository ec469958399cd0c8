"""Rooms, answers and lists of sessions over several server processes, with real clients."""

import asyncio
import os
import signal

import pytest

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")

from socketio.exceptions import ConnectionError as RefusedError

from tests.integrations.asgi.workers import workers as web_servers
from tests.integrations.pauses import paused
from tests.integrations.socketio.servers import KINDS, WAIT_S, cluster, visits
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


@pytest.fixture(scope="module")
def servers():
    """A server of each kind. They start in seconds, so all tests use the same."""
    with cluster() as made:
        yield made, made.start(*KINDS)


@pytest.fixture
def workers(servers):
    return servers[1]


async def lists(visitor, room, expected):
    """Wait until the server of `visitor` lists these sessions in the room."""
    async with asyncio.timeout(WAIT_S):
        while set(seen := await visitor.ask("who", room)) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
    assert len(seen) == len(expected)


@async_test
async def test_rooms_span_servers_of_all_kinds(workers):
    async with visits() as visit:
        visitors = [await visit(worker) for worker in workers]
        for visitor in visitors:
            await visitor.ask("enter", "lobby")
        await visitors[0].ask("enter", 7)

        for number, visitor in enumerate(visitors):
            await visitor.ask("say", "lobby", f"hello {number}")
            for each in visitors:
                assert await each.next("said") == f"hello {number}"
        await visitors[1].ask("say", 7, "to one")
        assert await visitors[0].next("said") == "to one"
        await visitors[1].ask("say", [7, "lobby"], "to several rooms, once")
        for each in visitors:
            assert await each.next("said") == "to several rooms, once"
        await visitors[2].ask("say", visitors[1].sid, "to a session")
        assert await visitors[1].next("said") == "to a session"

        await visitors[1].ask("close", "lobby")
        for each in visitors:
            await lists(each, "lobby", set())
        await visitors[2].ask("say", "lobby", "to nobody")
        await visitors[2].ask("say", None, "to everybody")
        for each in visitors:
            assert await each.next("said") == "to everybody"


@async_test
async def test_servers_reach_single_clients_of_each_other(workers):
    async with visits() as visit:
        visitors = [await visit(worker, rooms=["relatives"]) for worker in workers]
        for one, other in zip(visitors, visitors[1:] + visitors[:1], strict=True):
            assert await one.ask("ask", other.sid, "ready?") == f"{other.sid}: ready?"
        first, second, third = visitors
        await lists(second, None, {visitor.sid for visitor in visitors})
        await first.ask("kick", second.sid)
        assert await second.next("disconnect") == "server disconnect"
        for each in (first, third):
            sid, others = await each.next("left")
            assert sid == second.sid
            assert set(others) == {first.sid, third.sid}


@async_test
async def test_participants_are_the_accepted_sessions_of_all_servers(workers):
    async with visits() as visit:
        visitors = [await visit(worker, rooms=["lobby", 7]) for worker in workers]
        for worker in workers:
            with pytest.raises(RefusedError):
                await visit(worker, rooms=["lobby"], refuse=True)
        first, second, third = visitors
        everybody = {visitor.sid for visitor in visitors}
        for each in visitors:
            for room in (None, "lobby", 7, ["lobby", 7, "empty"]):
                await lists(each, room, everybody)
            await lists(each, "7", set())
            await lists(each, second.sid, {second.sid})
        await first.ask("leave", "lobby")
        for each in visitors:
            await lists(each, "lobby", everybody - {first.sid})
            await lists(each, 7, everybody)

        await third.close()
        for each in (first, second):
            await lists(each, None, everybody - {third.sid})


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["threading", "gevent"])
@async_test
async def test_workers_of_a_preloaded_flask_application_share_rooms(mode, monkeypatch):
    monkeypatch.setenv("ASYNC_MODE", mode)
    kind = ("-k", "gevent") if mode == "gevent" else ("--threads", "10")
    gunicorn = ("gunicorn", "--preload", "--workers", "2", *kind, "--bind", "127.0.0.1:{port}")
    async with (
        web_servers(1, (*gunicorn, "tests.integrations.socketio.flask_server:app")) as (server,),
        visits() as visit,
    ):
        ann = await visit(server.port)
        pid = await ann.ask("pid")
        with paused(pid):  # so that the other worker accepts the next client
            bob = await visit(server.port)
        for visitor in (ann, bob):
            await lists(visitor, None, {ann.sid, bob.sid})
        for visitor in (ann, bob):
            await visitor.ask("say", visitor.sid)
            assert await ann.next("said") == await bob.next("said") == visitor.sid
        os.kill(pid, signal.SIGKILL)
        await lists(bob, None, {bob.sid})
