"""A whole deploy with the guide's code: nginx, gunicorn, Celery, and a browser in mid-answer."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import AsyncExitStack, suppress
from uuid import uuid4

import pytest

from tests.cluster.cluster import ROOT
from tests.integrations.asgi.workers import answers
from tests.project.examples.browser import browser
from tests.project.examples.page import evaluates, needs_chromium, reload
from tests.project.pages import save_programs
from tests.streams.guide import PAGE, PROJECT
from tests.streams.helpers import WAIT_S
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.ports import free_port

pytestmark = [pytest.mark.net, pytest.mark.nightly, pytest.mark.outside, pytest.mark.timeout(300)]

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {}
http {
  access_log access.log;
  client_body_temp_path body; proxy_temp_path proxy;
  fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
  server {
    listen 127.0.0.1:FRONT; root .;
    location /answers/ { proxy_pass http://127.0.0.1:BACK; proxy_http_version 1.1; }
  }
}
"""
MODEL = """
import os, time

def model(question):
    for number, token in enumerate(question.split()):
        while not os.path.exists(f"gate{number // 10}"):
            time.sleep(0.05)
        yield token
"""
GUNICORN = "-m gunicorn -w 2 -k uvicorn.workers.UvicornWorker --graceful-timeout 3 -b"
SEND = "import project, sys; project.tasks.answer.apply_async(sys.argv[2:], task_id=sys.argv[1])"
TOKENS = [f"t{number}" for number in range(40)]


def save_site(directory):
    pytest.importorskip("celery")
    if reason := tools.missing("nginx"):
        pytest.skip(reason)
    save_programs("docs/guide/streams/django.md", directory)
    tasks = directory / "tasks.py"
    tasks.write_text(tasks.read_text().replace("question.split()", "model(question)") + MODEL)
    (directory / "project.py").write_text(PROJECT)
    (directory / "queue").mkdir()
    guide = (ROOT / "docs/guide/streams/fastapi.md").read_text("utf-8")
    script = guide.partition("```js\n")[2].partition("```")[0]
    script = script.replace("/jobs/", "/answers/").replace(".percent", "")
    script = script.replace("source.close()", "source.close(); window.ending = data")
    (directory / "index.html").write_text(PAGE.format(script))


@needs_chromium
@async_test
async def test_answer_is_complete_after_web_and_worker_have_restarted(tmp_path, monkeypatch):
    front, back, job = free_port(), free_port(), uuid4()
    save_site(tmp_path)
    (tmp_path / "nginx.conf").write_text(
        NGINX.replace("FRONT", str(front)).replace("BACK", str(back))
    )
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "project")
    monkeypatch.setenv("HOME", str(tmp_path))
    web_command = sys.executable, *GUNICORN.split(), f"127.0.0.1:{back}", "asgi:application"
    worker_command = sys.executable, "-m", "celery", "-A", "project", "worker", "-c", "1"

    async def kill(process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()

    async def start(*command):
        process = await asyncio.create_subprocess_exec(
            *command, cwd=tmp_path, start_new_session=True
        )
        stack.push_async_callback(kill, process)
        return process

    async def ask(job):
        sender = await start(sys.executable, "-c", SEND, str(job), " ".join(TOKENS))
        assert await sender.wait() == 0

    async def shows(count):
        await evaluates(tab, "window.logged", lambda seen: seen and len(seen) >= count)
        assert await tab.eval("window.logged") == TOKENS[:count]
        if count == len(TOKENS):
            assert await evaluates(tab, "window.ending") == "finished"

    async with AsyncExitStack() as stack:
        await start("nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr")
        server, worker = await start(*web_command), await start(*worker_command)
        await until(lambda: answers(front) and answers(back), timeout=WAIT_S)
        await ask(job)
        chromium = await stack.enter_async_context(browser())
        tab = await chromium.tab(f"http://127.0.0.1:{front}/#{job}")
        (tmp_path / "gate0").touch()
        await shows(10)

        server.terminate()
        await server.wait()
        (tmp_path / "gate1").touch()
        await until(lambda: '" 502 ' in (tmp_path / "access.log").read_text(), timeout=WAIT_S)
        await start(*web_command)
        await shows(20)

        worker.terminate()  # a warm shutdown, which finishes the task
        (tmp_path / "gate2").touch()
        await shows(30)
        (tmp_path / "gate3").touch()
        await shows(40)
        await worker.wait()
        await start(*worker_command)
        await reload(tab)
        await shows(40)

        await ask(job := uuid4())
        tab = await chromium.tab(f"http://127.0.0.1:{front}/#{job}")
        await shows(40)
