"""The recipes for Server-Sent Events, on real servers."""

import asyncio
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from uuid import uuid4

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed: pip install -e '.[dev]'")

import aiohttp

from tests.integrations.asgi.workers import workers
from tests.project.examples.browser import browser
from tests.project.examples.page import evaluates, needs_chromium, reload
from tests.project.pages import save_programs
from tests.streams.guide import PAGE, PROJECT, SETTINGS
from tests.streams.helpers import WAIT_S, cluster, meet, write
from tests.support.coroutines import async_test
from tests.support.processes.cluster import ROOT

pytestmark = pytest.mark.net


WITH_PAGE = """
from fastapi.staticfiles import StaticFiles
from events import app
app.mount("/", StaticFiles(directory=".", html=True))
"""


def values(text, field):
    return [line.partition(": ")[2] for line in text.splitlines() if line.startswith(field)]


async def get(port, path, after=None):
    headers = {"Last-Event-ID": after} if after else {}
    async with aiohttp.request("GET", f"http://127.0.0.1:{port}{path}", headers=headers) as reply:
        assert reply.status == 200
        return await reply.text()


@pytest.mark.slow
@async_test
async def test_fastapi_stops_with_an_open_stream_and_the_client_resumes(tmp_path):
    save_programs("docs/guide/streams/fastapi.md", tmp_path)
    async with workers(2, ("uvicorn", "events:app", "--port", "{port}"), tmp_path) as (one, two):
        assert await get(one.port, "/live") == await get(one.port, "/ready") == ""
        async with cluster(1, keep_copies=False) as (job,), job.writer("job.7") as writer:
            await meet(job, 2)
            cursor = await writer.append({"$type": "Progress", "percent": 1})
            async with aiohttp.request("GET", f"http://127.0.0.1:{one.port}/jobs/7") as reply:
                assert values((await reply.content.readline()).decode(), "id") == [cursor]
                await one.end(signal.SIGTERM)
            await writer.append({"$type": "Progress", "percent": 2})
        rest = await get(two.port, "/jobs/7", cursor)
        assert values(rest, "data") == ['{"percent":2}', "finished"]
        assert values(await get(two.port, "/jobs/7", "nonsense"), "data") == ["bad_cursor"]
        assert values(await get(two.port, f"/jobs/7?after={cursor}"), "id") == values(rest, "id")
        async with cluster(1, keep_copies=False) as (job,):
            await write(job, "job.8", [{"$type": "Progress", "percent": "many"}])
        assert values(await get(two.port, "/jobs/8"), "data") == ["undecodable"]


@pytest.mark.slow
def test_the_tests_of_the_testing_page_pass(tmp_path):
    pytest.importorskip("httpx2", reason="httpx2 is not installed: pip install -e '.[dev]'")
    save_programs("docs/guide/streams/fastapi.md", tmp_path)
    save_programs("docs/guide/testing.md", tmp_path)
    save_programs("docs/guide/lasting-channels.md", tmp_path)
    command = [sys.executable, "-m", "pytest", "-W", "error", "-p", "no:hypothesispytest"]
    tests = ["test_resume.py", "test_restart.py"]
    subprocess.run([*command, *tests], cwd=tmp_path, check=True, timeout=60)


@asynccontextmanager
async def job_worker(directory):
    """Run the worker of the FastAPI page, and stop it with SIGTERM."""
    worker = await asyncio.create_subprocess_exec(
        sys.executable, "worker.py", cwd=directory, stderr=asyncio.subprocess.PIPE
    )
    try:
        yield
    finally:
        worker.terminate()
        _, errors = await worker.communicate()
    assert (worker.returncode, errors) == (0, b"")


@pytest.mark.slow
@async_test
async def test_running_and_waiting_jobs_survive_a_restart_of_the_worker(tmp_path):
    save_programs("docs/guide/streams/fastapi.md", tmp_path)
    async with workers(1, ("uvicorn", "events:app", "--port", "{port}"), tmp_path) as (web,):
        whole = [*[f'{{"percent":{n}}}' for n in range(10, 101, 10)], "finished"]

        async def submit():
            async with aiohttp.request("POST", f"http://127.0.0.1:{web.port}/jobs") as reply:
                assert reply.status == 200
                return await reply.json()

        before_any_worker = await submit()
        async with job_worker(tmp_path):
            assert values(await get(web.port, f"/jobs/{before_any_worker}"), "data") == whole
            jobs = [await submit() for _ in range(6)]
        jobs.append(await submit())  # while the only worker restarts
        async with job_worker(tmp_path):
            for job in jobs:
                assert values(await get(web.port, f"/jobs/{job}"), "data") == whole


@pytest.mark.nightly
@pytest.mark.outside
@needs_chromium
@async_test
async def test_browser_resumes_its_job_after_a_reload(tmp_path):
    guide = "docs/guide/streams/fastapi.md"
    save_programs(guide, tmp_path)
    script = (ROOT / guide).read_text("utf-8").partition("```js\n")[2].partition("```")[0]
    (tmp_path / "index.html").write_text(PAGE.format(script))
    (tmp_path / "web.py").write_text(WITH_PAGE)
    async with (
        workers(1, ("uvicorn", "web:app", "--port", "{port}"), tmp_path) as (web,),
        cluster(1) as (streams,),
        streams.node.subscribe("jobs", queue="workers") as jobs,
        browser() as chromium,
    ):
        await meet(streams, 2)
        await streams.node.converged(timeout=WAIT_S)
        tab = await chromium.tab(f"http://127.0.0.1:{web.port}/")
        job = await jobs.get(timeout=WAIT_S)
        async with streams.writer(f"job.{job.data}") as writer:
            await writer.append({"$type": "Progress", "percent": 1})
            await evaluates(tab, "window.logged", lambda seen: seen == [1])
            await reload(tab)
            await writer.append({"$type": "Progress", "percent": 2})
            await evaluates(tab, "window.logged", lambda seen: seen == [1, 2])
        assert jobs.client.pending == 0


@async_test
async def test_django_view_sends_heartbeats(tmp_path, monkeypatch):
    save_programs("docs/guide/streams/django.md", tmp_path)
    urls = tmp_path / "urls.py"
    urls.write_text(urls.read_text().replace("HEARTBEAT_S = 15", "HEARTBEAT_S = 0.1"))
    (tmp_path / "project.py").write_text(SETTINGS)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "project")
    command, job = ("uvicorn", "asgi:application", "--lifespan", "on", "--port", "{port}"), uuid4()
    async with (
        workers(1, command, tmp_path) as (web,),
        cluster(1, keep_copies=False) as (streams,),
        aiohttp.request("GET", f"http://127.0.0.1:{web.port}/answers/{job}?after=") as reply,
    ):
        async with streams.writer(f"answer.{job}") as writer:
            await writer.append("a")
            await reply.content.readuntil(b'data: "a"\n\n: heartbeat\n\n')
            await writer.append("b")
        assert values(await reply.text(), "data") == ['"b"', "finished"]


@pytest.mark.nightly
@async_test
async def test_django_with_celery(tmp_path, monkeypatch):
    pytest.importorskip("celery")
    save_programs("docs/guide/streams/django.md", tmp_path)
    (tmp_path / "project.py").write_text(PROJECT)
    (tmp_path / "queue").mkdir()
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "project")
    assert (tmp_path / "urls.py").exists()

    def python(*arguments):
        return asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=tmp_path)

    command = ("uvicorn", "asgi:application", "--lifespan", "on", "--port", "{port}")
    async with workers(2, command, tmp_path) as (one, two):
        job = uuid4()
        send = f"import project; project.tasks.answer.apply_async(['a b c'], task_id='{job}')"
        assert await (await python("-c", send)).wait() == 0
        celery = await python("-m", "celery", "-A", "project", "worker", "-c", "1")
        try:
            text = await get(one.port, f"/answers/{job}")
        finally:
            celery.terminate()
            await celery.wait()
        assert values(text, "data") == ['"a"', '"b"', '"c"', "finished"]
        await one.end(signal.SIGTERM)
        rest = await get(two.port, f"/answers/{job}", values(text, "id")[0])
        assert values(rest, "data") == ['"b"', '"c"', "finished"]
