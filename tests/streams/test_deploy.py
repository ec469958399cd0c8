"""A whole deploy with the guide's code: nginx, gunicorn, Celery, and a browser in mid-answer.

A Celery task streams 40 tokens to the browser. It waits for a file before each batch of ten, so the
test decides how far the answer has got when a process restarts.
"""

import asyncio
import os
import signal
import sys
from contextlib import AsyncExitStack, suppress
from uuid import uuid4

import pytest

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
from tests.support.processes.cluster import ROOT

pytestmark = [pytest.mark.net, pytest.mark.nightly, pytest.mark.outside, pytest.mark.timeout(300)]

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr crit; events {}
http {
  access_log access.log;
  client_body_temp_path body; proxy_temp_path proxy;
  fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
  server {
    listen 127.0.0.1:NGINX_PORT; root .;
    location /answers/ { proxy_pass http://127.0.0.1:WEB_PORT; proxy_http_version 1.1; }
  }
}
"""
MODEL = """
import os, time

def model(question):
    for number, token in enumerate(question.split()):
        while not os.path.exists(f"batch{number // 10}"):
            time.sleep(0.05)
        yield token
"""
GUNICORN = "-m gunicorn -w 2 -k uvicorn.workers.UvicornWorker --graceful-timeout 3 -b"
CELERY = "-m celery -A project worker -c 1"
SEND_TASK = """
import sys, project

job, question = sys.argv[1:]
project.tasks.answer.apply_async([question], task_id=job)
"""
TOKENS = [f"t{number}" for number in range(40)]


def page_script():
    """Adapt the guide's script, so that it logs each token and sets `window.ending`."""
    guide = (ROOT / "docs/guide/streams/fastapi.md").read_text("utf-8")
    script = guide.partition("```js\n")[2].partition("```")[0]
    script = script.replace("/jobs/", "/answers/").replace(".percent", "")
    return script.replace("source.close()", "source.close(); window.ending = data")


def save_site(directory, nginx_port, web_port):
    pytest.importorskip("celery")
    if reason := tools.missing("nginx"):
        pytest.skip(reason)
    save_programs("docs/guide/streams/django.md", directory)
    tasks = directory / "tasks.py"
    tasks.write_text(tasks.read_text().replace("question.split()", "model(question)") + MODEL)
    (directory / "project.py").write_text(PROJECT)
    (directory / "queue").mkdir()
    (directory / "index.html").write_text(PAGE.format(page_script()))
    config = NGINX.replace("NGINX_PORT", str(nginx_port)).replace("WEB_PORT", str(web_port))
    (directory / "nginx.conf").write_text(config)


async def kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()


async def expect_tokens(tab, count):
    """Wait until the tab has logged exactly the first `count` tokens, and after all, the end."""
    await evaluates(tab, "window.logged", lambda seen: seen and len(seen) >= count)
    assert await tab.eval("window.logged") == TOKENS[:count]
    if count == len(TOKENS):
        assert await evaluates(tab, "window.ending") == "finished"


@needs_chromium
@async_test
async def test_answer_is_complete_after_web_and_worker_have_restarted(tmp_path, monkeypatch):
    nginx_port, web_port = free_port(), free_port()
    save_site(tmp_path, nginx_port, web_port)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "project")
    monkeypatch.setenv("HOME", str(tmp_path))
    web_command = sys.executable, *GUNICORN.split(), f"127.0.0.1:{web_port}", "asgi:application"
    worker_command = sys.executable, *CELERY.split()
    stack = AsyncExitStack()

    async def start(*command):
        process = await asyncio.create_subprocess_exec(
            *command, cwd=tmp_path, start_new_session=True
        )
        stack.push_async_callback(kill_group, process)
        return process

    async def ask():
        """Send a question to Celery, and return the URL of the page that shows its answer."""
        job = str(uuid4())
        sender = await start(sys.executable, "-c", SEND_TASK, job, " ".join(TOKENS))
        assert await sender.wait() == 0
        return f"http://127.0.0.1:{nginx_port}/#{job}"

    def release_batch(number):
        (tmp_path / f"batch{number}").touch()

    def browser_got_bad_gateway():
        return '" 502 ' in (tmp_path / "access.log").read_text()

    async with stack:
        await start("nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr")
        web = await start(*web_command)
        worker = await start(*worker_command)
        await until(lambda: answers(nginx_port) and answers(web_port), timeout=WAIT_S)
        url = await ask()
        chromium = await stack.enter_async_context(browser())
        tab = await chromium.tab(url)
        release_batch(0)
        await expect_tokens(tab, 10)

        # The browser gets the tokens that were written while the web server was down.
        web.terminate()
        await web.wait()
        release_batch(1)
        await until(browser_got_bad_gateway, timeout=WAIT_S)
        await start(*web_command)
        await expect_tokens(tab, 20)

        # Celery's warm shutdown finishes the task.
        worker.terminate()
        release_batch(2)
        await expect_tokens(tab, 30)
        release_batch(3)
        await expect_tokens(tab, 40)
        await worker.wait()

        # The answer outlives the worker that wrote it.
        await start(*worker_command)
        await reload(tab)
        await expect_tokens(tab, 40)

        # The new processes answer a new question.
        new_tab = await chromium.tab(await ask())
        await expect_tokens(new_tab, 40)
