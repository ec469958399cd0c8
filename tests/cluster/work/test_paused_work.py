"""Requests and jobs while a worker or a caller is paused, and their spread over workers."""

import asyncio
import signal
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, asynccontextmanager

import pytest

from crdtpubsub import Config, Node, Outcome, UnreachableError
from crdtpubsub.coordination import request_all
from crdtpubsub.testing import private_cluster
from tests.support.coroutines import async_test
from tests.support.nodes import message, until
from tests.support.processes.cluster import WAIT_S, suspend
from tests.support.processes.workers import QUICK
from tests.support.workers import worker

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]

SHARDED = pytest.mark.parametrize("sharded", [False, True], ids=["full", "sharded"])

WORKER = """
import ctypes, sys, time
from crdtpubsub import SyncNode

with SyncNode() as node:
    scope = node.scope("work", sharded=sys.argv[1] == "True")
    client, seen, unanswered = scope.client(), [], []
    client.join("room")
    client.join("jobs", queue="workers")
    print("ready", flush=True)
    for job in client:
        if job.data == "report":
            job.reply(seen)
            seen = []
            continue
        if isinstance(job.data, list):
            seen += job.data
            unanswered.append(job)
            continue
        if job.data == "answer now":
            while unanswered:
                unanswered.pop().reply("done")
        elif job.data == "hold the GIL":
            ctypes.PyDLL(None).sleep(4)
        elif isinstance(job.data, dict):
            time.sleep(job.data["takes_s"])
            seen.append(job.data["number"])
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
    start_worker()
    async with caller() as (_, scope):
        call = asyncio.create_task(scope.request("jobs", "hold the GIL", timeout=60))
        await until(lambda: not scope.count("jobs"))
        assert (await call).data == "done"


@pytest.mark.usefixtures("fixed_timeouts")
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


@pytest.mark.parametrize("end", ["timeout", "resume_s", "killed"])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_request_to_a_paused_worker_waits_until(start_worker, end):
    process = start_worker()
    async with caller(resume_s=2 if end == "resume_s" else 60) as (_, scope):
        suspend(process.pid)
        began = time.monotonic()
        call = asyncio.create_task(scope.request("jobs", 1, timeout=4 if end == "timeout" else 60))
        await hide(scope, process)
        assert not call.done()
        if end == "killed":
            process.kill()
        with pytest.raises(UnreachableError, match="may have been"):
            await call
        assert {"timeout": 4, "resume_s": 2, "killed": 0}[end] <= time.monotonic() - began < 12
        process.kill()


@SHARDED
@pytest.mark.usefixtures("fixed_timeouts")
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


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_receipts_for_a_hidden_worker_say_what_arrives(start_worker):
    process = start_worker()
    async with caller() as (_, scope):
        (member,) = scope.members("jobs")
        await hide(scope, process)
        with pytest.raises(UnreachableError, match="held, and may still arrive"):
            (await scope.publish("room", "held", confirm=0.1)).check()
        assert (await scope.publish("jobs", "refused", confirm=0.1)).groups["workers"].refused
        assert await resume(scope, process, member) == ["held"]


async def collect_shares(scope, count):
    """Return the jobs of each worker, once they have done that many."""
    shares = defaultdict(list)

    async def are_done():
        for member, reply in (await request_all(scope, "jobs", "report", timeout=WAIT_S)).items():
            shares[member] += reply.data
        return sum(map(len, shares.values())) >= count

    await until(are_done)
    return [*shares.values()]


@SHARDED
@async_test
async def test_new_node_spreads_its_first_jobs_and_requests(start_worker, sharded):
    for _ in range(3):
        start_worker(sharded)
    async with Node(wait_for_peers=False) as observer:
        observed = observer.scope("work", sharded=sharded)
        await observed.wait_for("jobs", 3, timeout=WAIT_S)
        for how in ("publish", "request") * 2:
            async with Node(wait_for_peers=False) as node:
                scope = node.scope("work", sharded=sharded)
                if how == "request":
                    # A worker that replies sooner rightly gets more, so none replies until the end.
                    calls = [scope.request("jobs", [n], timeout=20) for n in range(90)]
                    replied = asyncio.gather(*calls)
                    await until(lambda node=node: node.stats().counters["requests"] == 90)
                    await scope.publish("room", "answer now")
                    await replied
                else:
                    # One worker may rightly do all jobs that take no time.
                    for number in range(90):
                        await scope.publish("jobs", {"number": number, "takes_s": 0.02})
            shares = await collect_shares(observed, 90)
            assert Counter(job for share in shares for job in share) == Counter(range(90))
            assert min(map(len, shares)) >= 15, how
