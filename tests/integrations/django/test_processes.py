"""The channel layer in real processes: servers, commands, forks and workers."""

import asyncio
import json
import os
import time
from contextlib import ExitStack

import pytest

from tests.integrations.asgi.workers import answers
from tests.integrations.django.helpers import (
    new_layer,
)
from tests.integrations.django.processes import APPLICATION, SETUP, uvicorn
from tests.integrations.django.running import WAIT_S, browser, fetched, next_text, running
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT
from tests.support.systems import WINDOWS, needs_unix

pytestmark = pytest.mark.net


async def command(text, *, strict=True, code=0):
    """Run that after the project was set up, as a management command, and wait for its end."""
    async with running("-c", SETUP + text, strict=strict) as process:
        async with asyncio.timeout(WAIT_S):
            assert await process.wait() == code


@async_test
async def test_two_servers_a_view_and_a_command_reach_all_browsers():
    one, other = free_port(), free_port()
    daphne = ("-m", "daphne", "--verbosity", "0", "--port", str(other), APPLICATION)
    async with (
        running(*uvicorn(one)),
        running(*daphne, strict=False),
        browser(one) as (ann, _),
        browser(other) as (bob, _),
    ):
        for said in ("hello", "again"):
            await ann.send(json.dumps(said))
            assert await next_text(ann) == await next_text(bob) == said
        for port in (one, other):
            await fetched(port, f"say/view{port}")
            assert await next_text(ann) == await next_text(bob) == f"view{port}"
            assert len((await fetched(port, "online"))["online"]) == 2
        await command("say('command')")
        assert await next_text(ann) == await next_text(bob) == "command"
        await command(
            "say('last words'); import os; os.kill(os.getpid(), 9)", code=9 if WINDOWS else -9
        )
        assert await next_text(ann) == await next_text(bob) == "last words"


@pytest.mark.slow
@needs_unix("fork")
@async_test
async def test_forked_workers_can_send():
    """Gunicorn forks after the import; celery after the layer was used, and again and again."""
    one, other = free_port(), free_port()
    bind = f"127.0.0.1:{other}"
    gunicorn = ("-m", "gunicorn", "--preload", "--workers", "2", "--bind", bind)
    async with (
        running(*uvicorn(one)),
        running(
            *gunicorn, "--log-level", "error", "tests.integrations.django.server:wsgi", strict=False
        ),
        browser(one) as (ann, _),
    ):
        await until(lambda: answers(other), timeout=WAIT_S)
        workers = set()
        for number in range(100):
            workers.add((await fetched(other, f"say/{number}"))["worker"])
            assert await next_text(ann) == str(number)
            if len(workers) > 1 and number > 10:
                break
        await command(
            """
from multiprocessing import get_context
say("parent")
with get_context("fork").Pool(3, maxtasksperchild=2) as pool:
    pool.map(say, range(12), chunksize=1)
say("done")
""",
            strict=False,  # Python warns of each fork in a process with threads
        )
        assert await next_text(ann) == "parent"
        assert sorted([await next_text(ann) for _ in range(12)]) == [*range(12)]
        assert await next_text(ann) == "done"


@pytest.mark.nightly
@async_test
async def test_two_runworkers_do_each_job_once():
    port, layer = free_port(), new_layer()
    runworker = ("-m", "django", "runworker", "jobs", "--verbosity", "0")
    async with running(*uvicorn(port)), browser(port) as (ann, _):
        await layer.send("jobs", {"type": "work", "job": 0})  # waits for a worker
        async with running(*runworker), running(*runworker):
            done = [await next_text(ann)]
            while len({answer["worker"] for answer in done}) < 2:
                for _ in range(10):
                    await layer.send("jobs", {"type": "work", "job": len(done)})
                    done.append(await next_text(ann))
            assert [answer["job"] for answer in done] == [*range(len(done))]


@pytest.mark.nightly
@needs_unix("SIGTERM")
@async_test
async def test_a_server_that_reloads_its_code_is_back_at_once(tmp_path):
    port, settings = free_port(), tmp_path / "watched.py"
    settings.write_text(
        "from tests.integrations.django.settings import *\n"
        "INSTALLED_APPS = ['daphne', *INSTALLED_APPS]\n"
    )
    environ = {"PYTHONPATH": f"{ROOT}:{tmp_path}", "DJANGO_SETTINGS_MODULE": "watched"}
    runserver = ("-m", "django", "runserver", str(port))
    async with running(*runserver, strict=False, quiet=False, **environ):
        workers = set()
        while True:
            async with browser(port) as (ann, worker):
                workers.add(worker)
                await ann.send('"hello"')
                assert await next_text(ann) == "hello"
                assert len((await fetched(port, "online"))["online"]) == 1
                if len(workers) == 2:
                    break  # SIGTERM during another reload would orphan the new child
                changed_at, closed = time.time(), asyncio.create_task(ann.wait_closed())
                while not closed.done():  # it may not have looked at the file yet
                    changed_at += 1
                    os.utime(settings, (changed_at, changed_at))
                    await asyncio.wait([closed], timeout=1)


@pytest.mark.nightly
@needs_unix("fork")
@async_test
async def test_celery_children_that_end_after_each_task_lose_nothing(tmp_path):
    pytest.importorskip("celery", reason="celery is not installed: pip install -e '.[nightly]'")
    # Here, because without Socket.IO this import would skip the whole file.
    from tests.integrations.socketio.servers import Cluster, visits  # noqa: PLC0415

    port, count, broker = free_port(), 8, {"BROKER_DIR": str(tmp_path)}
    enqueue = (
        f"from tests.integrations.django.tasks import send\nfor n in range({count}): send.delay(n)"
    )
    async with running("-c", enqueue, strict=False, quiet=False, **broker) as process:
        assert await process.wait() == 0
    celery = ("-m", "celery", "-A", "tests.integrations.django.tasks", "worker")
    options = ("--pool", "prefork", "--concurrency", "2", "--max-tasks-per-child", "1")
    with ExitStack() as stack:
        (socket_io,) = Cluster({**os.environ}, stack).start("asyncio")
        async with running(*uvicorn(port)), browser(port) as (ann, _), visits() as visit:
            bob = await visit(socket_io)
            async with running(*celery, *options, strict=False, quiet=False, **broker):
                pids = dict([await next_text(ann) for _ in range(count)])
                emits = [await bob.next("said") for _ in range(2 * count)]
    assert sorted(pids) == [*range(count)]
    assert len(set(pids.values())) == count
    assert sorted(emits) == [[name, n] for name in ("server", "write_only") for n in range(count)]


@pytest.mark.nightly
@pytest.mark.parametrize("preload", [(), ("--preload",)])
@needs_unix("fork")
@async_test
async def test_views_in_gevent_workers_send(preload):
    one, other = free_port(), free_port()
    gunicorn = ("-m", "gunicorn", *preload, "-k", "gevent", "--bind", f"127.0.0.1:{other}")
    async with (
        running(*gunicorn, "tests.integrations.django.server:wsgi", strict=False, quiet=False),
        running(*uvicorn(one)),
        browser(one) as (ann, _),
    ):
        await until(lambda: answers(other), timeout=WAIT_S)
        for number in range(10):
            await fetched(other, f"say/{number}")
            assert await next_text(ann) == str(number)
