"""Rooms, answers and lists of sessions over several server processes, with real clients."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from time import monotonic
from typing import Final

import pytest

pytest.importorskip("socketio", reason="python-socketio is not installed: pip install -e '.[dev]'")

from socketio.exceptions import ConnectionError as RefusedError

from crdtpubsub import Node
from crdtpubsub.socketio import AsyncManager
from tests.integrations.asgi.workers import workers as web_servers
from tests.integrations.pauses import run_during_pause
from tests.integrations.socketio.servers import (
    KINDS,
    WAIT_S,
    Cluster,
    Visitor,
    Worker,
    cluster,
    visits,
)
from tests.support.coroutines import async_test
from tests.support.processes.cluster import ROOT, suspend, without_slowness
from tests.support.systems import suspends

pytestmark = pytest.mark.net

SLOW_S: Final = 2.0
"""The allowance for a busy machine."""


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[Cluster, list[Worker]]]:
    """A server of each kind. They start in seconds, so all tests use the same."""
    with cluster() as made:
        yield made, made.start(*KINDS)


@pytest.fixture
def workers(servers: tuple[Cluster, list[Worker]]) -> list[Worker]:
    return servers[1]


async def lists(visitor: Visitor, room: object, expected: set[str]) -> None:
    """Wait until the server of `visitor` lists these sessions in the room."""
    async with asyncio.timeout(WAIT_S):
        while set(seen := await visitor.ask("who", room)) != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
    assert len(seen) == len(expected)


@async_test
async def test_rooms_span_servers_of_all_kinds(workers: list[Worker]) -> None:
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
async def test_servers_reach_single_clients_of_each_other(workers: list[Worker]) -> None:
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
async def test_participants_are_the_accepted_sessions_of_all_servers(workers: list[Worker]) -> None:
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


SENDER = """
import socketio
from crdtpubsub.socketio import Manager
sio = socketio.Server(async_mode="threading", client_manager=Manager())
"""

REMOVAL = """
for number in range(200):
    sio.emit("said", [number, "x" * 10_000], room="lobby")
sio.{call}
sio.emit("said", ["later"], room="lobby")
sio.emit("end")
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("method", ["close_room", "disconnect"])
@suspends
@async_test
async def test_removal_keeps_its_place_among_the_emits(
    method: str,
    is_new: bool,
    servers: tuple[Cluster, list[Worker]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made, (worker, *_) = servers
    monkeypatch.setenv("XDG_RUNTIME_DIR", made.environ["XDG_RUNTIME_DIR"])
    async with visits() as visit:
        ann = await visit(worker, rooms=["lobby"])
        call = "close_room('lobby')" if method == "close_room" else f"disconnect({ann.sid!r})"
        # As at its first client: a server that listens does not wait for each emit.
        start = "" if is_new else "sio.manager.initialize(); sio.manager.participants()"
        await run_during_pause(worker.process.pid, SENDER + start, REMOVAL.format(call=call))
        assert [(await ann.next("said"))[0] for _ in range(200)] == [*range(200)]
        await ann.next("end" if method == "close_room" else "disconnect")


SCRIPT = """
from crdtpubsub.socketio import Manager
Manager(write_only=True).emit("said", "from a script", room="lobby")
"""

TASK = """
import os, socketio
from crdtpubsub.socketio import Manager
sio = socketio.Server(async_mode="threading", client_manager=Manager())
sio.emit("said", "from a task" * 50_000, room="lobby")
os._exit(0)  # as a child of Celery or RQ ends
"""

ASYNC_SCRIPT = """
import asyncio
from crdtpubsub.socketio import AsyncManager
manager = AsyncManager(write_only=True)
for word in ("one", "two"):
    asyncio.run(manager.emit("said", word, room="lobby"))
(sid,) = asyncio.run(manager.participants("/", "leaver"))
asyncio.run(manager.disconnect(sid, "/"))
"""


@pytest.mark.nightly
@async_test
async def test_scripts_that_end_at_once_reach_all_servers(
    servers: tuple[Cluster, list[Worker]],
) -> None:
    made, workers = servers

    async def run(script: str) -> None:
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-X", "dev", "-W", "error", "-c", script],
            cwd=ROOT,
            env=made.environ,
            check=False,
            capture_output=True,
            text=True,
        )
        assert (done.returncode, without_slowness(done.stderr)) == (0, "")

    async with visits() as visit:
        visitors = [await visit(worker, rooms=["lobby"]) for worker in workers]
        leaver = await visit(workers[0], rooms=["leaver"])
        await run(SCRIPT)
        for each in visitors:
            assert await each.next("said") == "from a script"
        await run(TASK)
        for each in visitors:
            assert await each.next("said") == "from a task" * 50_000
        await run(ASYNC_SCRIPT)
        for each in visitors:
            assert [await each.next("said"), await each.next("said")] == ["one", "two"]
        assert await leaver.next("disconnect") == "server disconnect"


@pytest.mark.nightly
@async_test
async def test_hung_server_delays_a_script_for_a_bounded_time(
    servers: tuple[Cluster, list[Worker]],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    made, workers = servers
    monkeypatch.setenv("XDG_RUNTIME_DIR", made.environ["XDG_RUNTIME_DIR"])

    async def emit(manager: AsyncManager, text: str) -> float:
        began_s = monotonic()
        await manager.emit("said", text, room="lobby")
        return monotonic() - began_s

    async with visits() as visit:
        visitors = [await visit(worker, rooms=["lobby"]) for worker in workers]
        early = AsyncManager(write_only=True, name="early")
        await emit(early, "all are well")
        assert caplog.messages == []
        suspend(workers[0].process.pid)
        try:
            late = AsyncManager(write_only=True, name="late")
            took_s = await emit(early, "one hangs"), await emit(late, "also to a newcomer")
        finally:
            workers[0].process.send_signal(signal.SIGCONT)
        assert max(took_s) < 2 + SLOW_S
        assert "emit has not reached all servers yet" in caplog.text
        texts = ["all are well", "one hangs", "also to a newcomer"]
        for each in visitors[1:]:
            assert [await each.next("said") for _ in texts] == texts
        assert sorted([await visitors[0].next("said") for _ in texts]) == sorted(texts)
        for manager in (early, late):
            await (await Node.shared(**manager._options)).close()


@pytest.mark.nightly
@async_test
async def test_killed_server_leaves_the_lists_and_a_new_one_takes_part(
    servers: tuple[Cluster, list[Worker]],
) -> None:
    made, workers = servers
    (victim,) = await asyncio.to_thread(made.start, "asyncio")
    async with visits() as visit:
        first, second = [await visit(worker, rooms=["lobby"]) for worker in workers[:2]]
        third = await visit(victim, rooms=["lobby"])
        everybody = {first.sid, second.sid, third.sid}
        for each in (first, second, third):
            await lists(each, "lobby", everybody)
        victim.kill()
        for each in (first, second):
            await lists(each, "lobby", everybody - {third.sid})

        (restarted,) = await asyncio.to_thread(made.start, "asyncio")
        fourth = await visit(restarted, rooms=["lobby"])
        await fourth.ask("say", "lobby", "I am back")
        for each in (first, second, fourth):
            assert await each.next("said") == "I am back"
            await lists(each, "lobby", {first.sid, second.sid, fourth.sid})


@pytest.mark.nightly
@async_test
async def test_a_rolling_restart_loses_no_emit_to_a_client_that_stays() -> None:
    with cluster() as made:
        old = await asyncio.to_thread(made.start, "asyncio", *KINDS)
        async with visits() as visit:
            sender, *_ = [await visit(worker) for worker in old]
            due_from: dict[Visitor, int] = {}

            async def restart() -> None:
                signs = (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM)
                for worker, sign in zip(old[1:], signs, strict=True):
                    (new,) = await asyncio.to_thread(made.start, worker.kind)
                    visitor = await visit(new)
                    due_from[visitor] = sent + 1  # the emit `sent` has begun
                    worker.process.send_signal(sign)
                    await asyncio.to_thread(worker.process.wait)

            sent, restarts = 0, asyncio.create_task(restart())
            while not restarts.done():
                await sender.ask("say", None, sent)
                sent += 1
            await restarts
            await sender.ask("say", None, sent)
            for visitor, due in due_from.items():
                first = await visitor.next("said")
                assert first <= due
                for number in range(first + 1, sent + 1):
                    assert await visitor.next("said") == number
    print(f"{sent} emits")


@pytest.mark.nightly
@pytest.mark.parametrize("mode", ["threading", "gevent"])
@async_test
async def test_workers_of_a_preloaded_flask_application_share_rooms(
    mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ASYNC_MODE", mode)
    kind = ("-k", "gevent") if mode == "gevent" else ("--threads", "10")
    gunicorn = ("gunicorn", "--preload", "--workers", "2", *kind, "--bind", "127.0.0.1:{port}")
    async with (
        web_servers(1, (*gunicorn, "tests.integrations.socketio.flask_server:app")) as (server,),
        visits() as visit,
    ):
        ann = await visit(server.port)
        pid = await ann.ask("pid")
        suspend(pid)  # so that the other worker accepts the next client
        try:
            bob = await visit(server.port)
        finally:
            os.kill(pid, signal.SIGCONT)
        for visitor in (ann, bob):
            await lists(visitor, None, {ann.sid, bob.sid})
        for visitor in (ann, bob):
            await visitor.ask("say", visitor.sid)
            assert await ann.next("said") == await bob.next("said") == visitor.sid
        os.kill(pid, signal.SIGKILL)
        await lists(bob, None, {bob.sid})
