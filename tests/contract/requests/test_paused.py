"""Requests outlast the pause of a member or a caller. Unsent work moves to another worker."""

import asyncio
import signal
import time
from contextlib import ExitStack, asynccontextmanager

import pytest

from crdtpubsub import (
    Config,
    Node,
    Outcome,
    UnreachableError,
)
from crdtpubsub.testing import private_cluster
from tests.support.coroutines import async_test
from tests.support.nodes import message, until
from tests.support.processes.cluster import WAIT_S, suspend
from tests.support.processes.workers import QUICK
from tests.support.workers import worker

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.usefixtures("fixed_timeouts")]

WORKER = """
import ctypes, sys
from crdtpubsub import SyncNode

with SyncNode() as node:
    scope = node.scope("work", sharded=sys.argv[1] == "True")
    client, seen = scope.client(), []
    client.join("room")
    client.join("jobs", queue="workers")
    print("ready", flush=True)
    for job in client:
        if job.data == "report":
            job.reply(seen)
            seen = []
            continue
        if job.data == "hold the GIL":
            ctypes.PyDLL(None).getchar()
        elif job.data == "ask back":
            seen.append(scope.request("questions", None, timeout=60).data)
        else:
            seen.append(job.data)
        if job.wants_reply:
            job.reply("done")
"""


@pytest.fixture
def start_worker(tmp_path):
    with private_cluster(), ExitStack() as stack:
        yield lambda sharded=False: stack.enter_context(
            worker(tmp_path / "worker.py", WORKER, str(sharded))
        )


@asynccontextmanager
async def caller(sharded=False, **config):
    async with Node(config=Config(**QUICK, **config)) as node:
        scope = node.scope("work", sharded=sharded)
        for channel in ("jobs", "room"):
            await scope.request(channel, "report", timeout=WAIT_S)
        yield node, scope


async def hide(scope, process):
    suspend(process.pid)
    await until(lambda: not scope.count("jobs"))


async def resume(scope, process, member):
    """Return what the worker has received."""
    process.send_signal(signal.SIGCONT)
    await until(lambda: member in scope.members("jobs"))
    return (await scope.request(member, "report", timeout=WAIT_S)).data


@async_test
async def test_request_outlasts_a_long_c_call(start_worker):
    process = start_worker()
    async with caller() as (_, scope):
        call = asyncio.create_task(scope.request("jobs", "hold the GIL", timeout=60))
        await until(lambda: not scope.count("jobs"))
        process.stdin.close()  # ends the call
        assert (await call).data == "done"


@async_test
async def test_reply_is_held_for_a_hidden_caller(start_worker):
    process = start_worker()
    async with caller() as (_, scope), scope.subscribe("questions") as questions:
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
async def test_request_to_a_paused_worker_waits_until(start_worker, end):
    process = start_worker()
    async with caller(resume_s=2 if end == "resume_s" else 3600) as (_, scope):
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


@pytest.mark.parametrize("sharded", [False, True], ids=["full", "sharded"])
@async_test
async def test_unsent_work_moves_to_the_first_available_worker(start_worker, sharded):
    process = start_worker(sharded)
    async with caller(sharded) as (_, scope):
        (hidden,) = scope.members("jobs")
        suspend(process.pid)
        await scope.publish("jobs", "sent")
        await hide(scope, process)
        for number in range(0, 30, 3):
            receipt = await scope.publish("jobs", number)
            assert (receipt.held, receipt.groups) == ((hidden.node,), {"workers": Outcome.QUEUED})
            await scope.publish("jobs", number + 1, key="k")
            await scope.publish("room", number + 2, key="k")  # no job: it stays with its member
        await scope.publish("room", "broadcast")
        calls = asyncio.gather(
            scope.publish("jobs", 30, confirm=WAIT_S),
            scope.publish("jobs", 31, key="k", confirm=WAIT_S),
            scope.request("jobs", 32, timeout=WAIT_S),
            scope.request("jobs", 33, key="k", timeout=WAIT_S),
        )
        await asyncio.to_thread(start_worker, sharded)
        assert all(receipt.complete for receipt in (await calls)[:2])
        direct = [*range(2, 30, 3)]
        moved = []
        async with asyncio.timeout(WAIT_S):
            while len(moved) < 34 - len(direct):
                moved += (await scope.request("jobs", "report", timeout=WAIT_S)).data
        assert sorted(moved + direct) == [*range(34)]
        for kind in range(2):
            assert [n for n in moved if n < 30 and n % 3 == kind] == [*range(kind, 30, 3)]
        assert await resume(scope, process, hidden) == ["sent", *direct, "broadcast"]
