"""The channel layer in real processes: servers, commands, forks and workers."""

import asyncio
import json

import pytest

from tests.integrations.asgi.workers import answers
from tests.integrations.django.helpers import new_layer
from tests.integrations.django.processes import APPLICATION, SETUP, uvicorn
from tests.integrations.django.running import WAIT_S, browser, fetched, next_text, running
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.ports import free_port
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
