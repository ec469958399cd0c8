"""Requests outlast the pause of a member or a caller."""

import asyncio
import signal
import time
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import Config, Node, UnreachableError
from crdtpubsub.testing import private_cluster
from tests.support.coroutines import async_test
from tests.support.nodes import message, until
from tests.support.processes.cluster import WAIT_S, suspend
from tests.support.processes.workers import QUICK
from tests.support.workers import worker

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.usefixtures("fixed_timeouts")]

WORKER = """
from crdtpubsub import SyncNode

with SyncNode() as node:
    scope = node.scope("work")
    client, seen = scope.client(), []
    client.join("jobs", queue="workers")
    print("ready", flush=True)
    for job in client:
        if job.data == "report":
            job.reply(seen)
        elif job.data == "ask back":
            seen.append(scope.request("questions", None, timeout=60).data)
        else:
            job.reply("done")
"""


@pytest.fixture
def process(tmp_path):
    with private_cluster(), worker(tmp_path / "worker.py", WORKER) as process:
        yield process


@asynccontextmanager
async def caller(**config):
    async with Node(config=Config(**QUICK, **config)) as node:
        scope = node.scope("work")
        await scope.request("jobs", "report", timeout=WAIT_S)
        yield scope


async def hide(scope, process):
    suspend(process.pid)
    await until(lambda: not scope.count("jobs"))


async def resume(scope, process, member):
    """Return what the worker has received."""
    process.send_signal(signal.SIGCONT)
    await until(lambda: member in scope.members("jobs"))
    return (await scope.request(member, "report", timeout=WAIT_S)).data


@async_test
async def test_reply_is_held_for_a_hidden_caller(process):
    async with caller() as scope, scope.subscribe("questions") as questions:
        (member,) = scope.members("jobs")
        await scope.publish("jobs", "ask back")
        question = await message(questions)
        await hide(scope, process)
        assert await question.reply(42)
        assert await resume(scope, process, member) == [42]


@pytest.mark.parametrize(
    "end", ["resume_s", "killed", pytest.param("timeout", marks=pytest.mark.nightly)]
)
@async_test
async def test_request_to_a_paused_worker_waits_until(process, end):
    async with caller(resume_s=2 if end == "resume_s" else 3600) as scope:
        suspend(process.pid)
        began = time.monotonic()
        call = asyncio.create_task(
            scope.request("jobs", 1, timeout=4 if end == "timeout" else 3600)
        )
        await hide(scope, process)
        if end == "killed":
            assert not call.done()
            process.kill()
        with pytest.raises(UnreachableError, match="may have been"):
            await call
        assert time.monotonic() - began >= {"timeout": 4, "resume_s": 2, "killed": 0}[end]
        process.kill()
