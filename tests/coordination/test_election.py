"""`Election` and `SyncElection` do what their docstrings say, on real nodes in one process."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from crdtpubsub import ClosedError, Codec, ConfigError, InvalidNameError, Node, SyncNode
from crdtpubsub.coordination import Election, SyncElection, election_job, election_thread
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import WAIT_S, in_a_child, local_nodes, nodes, until, wait_until

pytestmark = pytest.mark.net

CHANNEL = "election:cron"


@asynccontextmanager
async def leading(**options):
    async with Node(**options) as node, Election(node, "cron") as election:
        await election.won(timeout=WAIT_S)
        yield node, election


class Job:
    """Runs until it is cancelled, and then until `may_end` is set."""

    def __init__(self):
        self.begun = self.cancelled = 0
        self.may_end = asyncio.Event()
        self.may_end.set()

    async def __call__(self):
        self.begun += 1
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled += 1
            await self.may_end.wait()


async def start_job(election, *, lingers=False):
    """Return a job that has begun, and the task that runs it."""
    job = Job()
    if lingers:
        job.may_end.clear()
    running = asyncio.create_task(election.run(job))
    await until(lambda: job.begun)
    return job, running


def roles(node):
    return sorted(member.meta[0] for member in node.members(CHANNEL))


@pytest.mark.parametrize("sharded", [(False,) * 3, (True,) * 3, (True, False, True)], ids=str)
@async_test
async def test_candidates_lead_one_after_the_other(sharded):
    async with nodes(3) as cluster, AsyncExitStack() as stack:
        ids = {}
        for node, flag in zip(cluster, sharded, strict=True):
            election = Election(node.scope("jobs", sharded=flag), "cron")
            ids[await stack.enter_async_context(election)] = node.id
        while ids:
            await until(lambda: any(x.is_leader for x in ids))
            (leader,) = [x for x in ids if x.is_leader]
            named = {ids[leader]}
            await until(lambda named=named: {x.leader and x.leader.node for x in ids} == named)
            await leader.__aexit__()
            assert (leader.is_leader, leader.leader) == (False, None)
            del ids[leader]


@pytest.mark.parametrize("closed", [False, True])
@async_test
async def test_block_waits_for_a_cleanup_that_is_not_cancelled(closed, monkeypatch):
    monkeypatch.setattr(election_job, "CANCEL_AGAIN_S", 0.001)
    begun, cleaned = asyncio.Event(), []

    async def job():
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.Event().wait(), 0.01)
            await asyncio.sleep(0.1)
            cleaned.append(True)

    async with leading() as (node, election):
        running = asyncio.create_task(election.run(job))
        await begun.wait()
        if closed:
            await node.close()
    assert cleaned
    await running


@async_test
async def test_successor_waits_until_the_cancelled_job_has_ended(monkeypatch, caplog):
    monkeypatch.setattr(election_thread, "JOB_END_S", 0.0)
    async with leading() as (node, first), Election(node, "cron") as second:
        job = Job()
        job.may_end.clear()
        running = asyncio.create_task(first.run(job))
        await until(lambda: job.begun and roles(node) == ["leading", "standby"])
        leaving = asyncio.create_task(first.__aexit__())
        await until(lambda: job.cancelled)
        assert not first.is_leader
        leaving.cancel()  # the candidate leaves nevertheless
        with pytest.raises(TimeoutError, match=r"'cron' was not won within 0.1 s"):
            await second.won(timeout=0.1)
        await until(lambda: "election:cron is still running after the leadership" in caplog.text)
        job.may_end.set()
        await second.won(timeout=WAIT_S)
        assert await running is None
        with pytest.raises(ClosedError):
            await first.won()


@async_test
async def test_job_runs_only_with_the_quorum_and_starts_again():
    async with Node() as node, Election(node, "cron", quorum=2) as election:
        job = Job()
        running = asyncio.create_task(election.run(job))
        for count in (1, 2):
            await until(lambda: roles(node) == ["joining"])
            assert (job.begun, job.cancelled) == (count - 1, count - 1)
            async with node.client() as voter:  # which never claims
                await voter.join(CHANNEL, meta=["joining", "", 0.0])
                await until(lambda: "claiming" in roles(node))
                (claim,) = [x for x in node.members(CHANNEL) if x.id != voter.id]
                await voter.update(CHANNEL, meta=["joining", claim.ref, 0.0])
                await until(lambda count=count: job.begun == count)
                assert await election.lost(timeout=0) is False
            assert await election.lost(timeout=WAIT_S)
            assert running.cancelling() <= 1
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running


@async_test
async def test_leadership_outlasts_a_job_that_returns_or_is_cancelled():
    async with leading() as (node, election), Election(node, "cron"):
        await until(lambda: roles(node) == ["leading", "standby"])
        assert await election.run(lambda: asyncio.sleep(0)) is None
        job, running = await start_job(election)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert await election.lost(timeout=2 * election_thread.STEP_S) is False
        assert (job.cancelled, election.is_leader) == (1, True)


async def time_out():
    async with asyncio.timeout(0):
        await asyncio.Event().wait()


async def await_cancelled_task():
    task = asyncio.create_task(asyncio.Event().wait())
    task.cancel()
    await task


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "error"), [(time_out, TimeoutError), (await_cancelled_task, asyncio.CancelledError)]
)
@async_test
async def test_failed_leader_stays_until_there_is_a_standby(job, error, caplog):
    async with leading() as (node, first):
        with pytest.raises(error):
            await first.run(job)
        assert f"'cron': the duty raised {error.__name__}(); this candidate yields" in caplog.text
        assert await first.lost(timeout=2 * election_thread.STEP_S) is False
        async with Election(node, "cron") as second:
            await second.won(timeout=WAIT_S)
        assert "no longer leads" not in caplog.text
        await until(lambda: roles(node) == ["joining"])
        with pytest.raises(TimeoutError):  # it does not stand
            async with asyncio.timeout(2 * election_thread.STEP_S):
                await until(lambda: roles(node) != ["joining"])
        await first.won(timeout=WAIT_S)
        async with Election(node, "cron"):
            await until(lambda: roles(node) == ["leading", "standby"])
            assert await first.lost(timeout=2 * election_thread.STEP_S) is False


@pytest.mark.parametrize(
    ("how", "sharded"),
    [("close", True), ("stop", False), ("drain", True), ("drain in the background", False)],
)
@async_test
async def test_node_that_ends_hands_over_after_the_job(how, sharded, caplog):
    async def end():
        if how == "stop":
            old.stop()
        else:
            await (old.close() if how == "close" else old.drain(wait=how == "drain"))

    async with nodes(2) as (old, new):
        here, there = (node.scope("jobs", sharded=sharded) for node in (old, new))
        async with Election(here, "cron") as first:
            job, running = await start_job(first, lingers=True)
            async with Election(there, "cron") as second:
                await until(lambda: second.leader and roles(there) == ["leading", "standby"])
                ending = asyncio.create_task(end())
                await until(lambda: job.cancelled)
                try:
                    with pytest.raises(TimeoutError):
                        await second.won(timeout=0.3)
                    if "drain" in how:
                        await old.publish("results", "the job may publish its last one")
                finally:
                    job.may_end.set()
                await second.won(timeout=WAIT_S)
                await asyncio.gather(running, ending)
    assert not caplog.text


@pytest.mark.parametrize("how", ["close", "drain"])
@async_test
async def test_node_waits_for_the_job_only_within_its_limit(how, caplog, monkeypatch):
    if how == "close":
        monkeypatch.setattr("crdtpubsub._runtime.status.CLOSE_MAX_S", 0.1)
    async with leading() as (node, election):
        job, running = await start_job(election, lingers=True)
        await (node.close() if how == "close" else node.drain(timeout=0.1))
        job.may_end.set()
        await running
    assert caplog.text.count("closing while the duty of election:cron still runs") == 1


@pytest.mark.parametrize("how", ["close", "drain", "close scope"])
def test_node_or_scope_does_not_wait_for_the_job_that_ends_it(how, caplog):
    with SyncNode() as node:
        scope = node.scope("jobs") if how == "close scope" else node
        with SyncElection(scope, "cron") as election:
            election.run(node.drain if how == "drain" else scope.close)
    assert not caplog.text


@pytest.mark.parametrize("how", ["close", "drain", "scope", "sharded scope"])
@async_test
async def test_end_of_the_node_or_scope_ends_the_election(how):
    async with Node() as node:
        scope = node.scope("jobs", sharded=how == "sharded scope")
        async with Election(scope, "cron") as election:
            job, running = await start_job(election)
            await {"close": node.close, "drain": node.drain}.get(how, scope.close)()
            await asyncio.wait_for(running, WAIT_S)
            assert (job.cancelled, election.is_leader, election.leader) == (1, False, None)
            with pytest.raises(ClosedError):
                await election.won()
        with pytest.raises(ClosedError):
            await Election(scope, "cron").__aenter__()


@asynccontextmanager
async def held_at_its_next_step(thread):
    clock, is_held, may_go_on = election_thread.clock, threading.Event(), threading.Event()

    def holding_clock():
        if threading.current_thread() is thread:
            is_held.set()
            may_go_on.wait(WAIT_S)
        return clock()

    with patch.object(election_thread, "clock", holding_clock):
        try:
            await until(is_held.is_set)
            yield
        finally:
            may_go_on.set()


@pytest.mark.parametrize(
    ("how", "sharded"),
    [
        ("close scope", False),
        ("close scope", True),
        ("leave", True),
        ("leave by its node", False),
        ("del_channel", True),
    ],
)
@async_test
async def test_successor_waits_for_the_job_of_a_leader_that_loses_its_membership(how, sharded):
    async with nodes(2) as cluster, AsyncExitStack() as stack:
        here, there = (node.scope("jobs", sharded=sharded) for node in cluster)
        first = await stack.enter_async_context(Election(here, "cron"))
        job, running = await start_job(first, lingers=True)
        (first_thread,) = [x for x in threading.enumerate() if x.name.endswith(CHANNEL)]
        second = await stack.enter_async_context(Election(there, "cron"))
        stack.callback(job.may_end.set)
        await until(lambda: second.leader and roles(there) == ["leading", "standby"])
        calls = {
            "close scope": here.close,
            "leave": lambda: there.leave(CHANNEL, second.leader),
            "leave by its node": lambda: here.leave(CHANNEL, second.leader),
            "del_channel": lambda: there.del_channel(CHANNEL),
        }
        # The leader's thread is busy, so it does not notice a removal and join again by itself.
        async with held_at_its_next_step(first_thread):
            call = asyncio.ensure_future(calls[how]())
            with pytest.raises(TimeoutError):
                await second.won(timeout=0.4)
        await until(lambda: job.cancelled)
        assert not second.is_leader
        job.may_end.set()
        await call
        await first.__aexit__()
        await second.won(timeout=WAIT_S)
        await running


@pytest.mark.slow
@async_test
async def test_removed_leader_steps_down_and_joins_again(caplog):
    async with leading() as (node, election):
        job, running = await start_job(election)
        assert await node.del_channel(CHANNEL) == 1
        await until(lambda: job.begun == 2)
        assert job.cancelled == 1
        assert "no longer leads election:cron: its member was removed" in caplog.text
    await running


async def in_wait_for(event):
    await asyncio.wait_for(event.wait(), WAIT_S)


async def in_task_group(event):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(event.wait())


async def in_suppress(_):
    with suppress(asyncio.CancelledError):
        await asyncio.Event().wait()


@pytest.mark.parametrize("wait", [in_wait_for, in_task_group, in_suppress])
@async_test
async def test_swallowed_cancellation_is_repeated(wait):
    event, begun = asyncio.Event(), asyncio.Event()

    async def job():
        begun.set()
        await wait(event)
        await asyncio.Event().wait()

    async with leading() as (_, election):
        running = asyncio.create_task(election.run(job))
        await begun.wait()
        leaving = asyncio.create_task(election.__aexit__())
        event.set()
        try:
            await until(running.done)
            assert (running.result(), running.cancelling()) == (None, 0)
        finally:
            running.cancel()
            await leaving


@async_test
async def test_candidate_below_its_quorum_holds_back_no_other():
    """As during a deployment that changes the quorum."""
    async with nodes(2) as cluster:
        first, second = sorted(cluster, key=lambda node: node.id)
        async with Election(second, "cron") as old:
            await old.won(timeout=WAIT_S)
            async with Election(first, "cron", quorum=3), Election(second, "cron") as new:
                await until(lambda: roles(second) == ["leading", "standby", "standby"])
                await old.__aexit__()
                await new.won(timeout=WAIT_S)


@async_test
async def test_codec_that_converts_every_dict_has_no_influence():
    codec = Codec(object_hook=lambda fields: SimpleNamespace(**fields))
    async with leading(codec=codec) as (_, election):
        assert election.is_leader


@async_test
async def test_other_members_and_elections_have_no_influence():
    garbage = [None, 5, ["leading"], ["king", "", 0.0], [[], 5, 0.0], {"role": "leading"}]
    garbage += [["leading", "", grace_s] for grace_s in (None, "5", -1.0, float("nan"))]
    async with Node(codec=Codec.standard()) as node:
        for meta in garbage:
            await node.client().join(CHANNEL, meta=meta)
        async with Election(node, "cron") as cron, Election(node, "mail", grace_s=1e300) as mail:
            await cron.won(timeout=WAIT_S)
            await mail.won(timeout=WAIT_S)
        assert (node.count(CHANNEL), node.stats().clients) == (len(garbage), len(garbage))


def test_blocked_loop_deposes_no_leader_and_wins_no_election():
    async def block(node, other):
        async with Election(node, "cron") as blocked:
            await blocked.won(timeout=WAIT_S)
            with SyncElection(other, "cron"):
                wait_until(lambda: roles(node) == ["leading", "standby"])
                assert blocked.is_leader
        with SyncElection(other, "cron") as first:
            first.won(timeout=WAIT_S)
            async with Election(node, "cron") as blocked:
                await until(lambda: roles(node) == ["leading", "standby"])
                wait_until(lambda: roles(node) == ["joining", "leading"])
                first.__exit__()
                with SyncElection(other, "cron") as second:
                    second.won(timeout=WAIT_S)
                await blocked.won(timeout=WAIT_S)

    async def main():
        async with Node() as node:
            with SyncNode() as other:
                await block(node, other)

    asyncio.run(main())


def test_blocking_job_sees_the_loss_and_holds_back_its_successor():
    begun, may_end = threading.Event(), threading.Event()

    def job():
        begun.set()
        assert first.lost(timeout=WAIT_S)
        assert may_end.wait(WAIT_S)

    with SyncNode() as node, ThreadPoolExecutor() as pool:
        scope = node.scope("jobs", sharded=True)
        with SyncElection(scope, "cron") as first:
            running = pool.submit(first.run, job)
            assert begun.wait(WAIT_S)
            with SyncElection(scope, "cron") as second:
                leaving = pool.submit(first.__exit__)
                wait_until(lambda: not first.is_leader)
                with pytest.raises(TimeoutError):
                    second.won(timeout=0.1)
                assert not leaving.done()
                may_end.set()
                with pytest.raises(ZeroDivisionError):
                    second.run(lambda: 1 / 0)
                assert (running.result(), leaving.result(), second.is_leader) == (None, None, True)


def test_forked_child_does_not_lead():
    with SyncNode() as node, SyncElection(node, "cron") as election:
        election.won(timeout=WAIT_S)
        calls = [election.won, election.lost, lambda: election.run(print), election.__exit__]
        raised = in_a_child([*calls, lambda: 1 / election.is_leader])
        assert raised == [*["ForkedError"] * 3, "None", "ZeroDivisionError"]
        assert election.is_leader


@async_test
async def test_wrong_arguments_and_wrong_order():
    wrong = 1.5
    async with leading() as (node, election):
        for quorum in (0, True, None, wrong):
            with pytest.raises(ConfigError, match="quorum must be"):
                Election(node, "cron", quorum=quorum)
        for grace_s in (-1, True, "10", float("inf"), float("nan")):
            with pytest.raises(ConfigError, match="grace_s must be a number of seconds"):
                Election(node, "cron", grace_s=grace_s)
        for name in ("", "a\nb", "x" * 247, wrong):
            with pytest.raises(InvalidNameError):
                Election(node, name)
        with pytest.raises(ConfigError, match="blocking code uses SyncElection"):
            Election(SyncNode(), "cron")
        with pytest.raises(ConfigError, match="asyncio code uses Election"):
            SyncElection(node, "cron")
        for job in (wrong, int):
            with pytest.raises(ConfigError, match="job must be an async function"):
                await election.run(job)
        with pytest.raises(ConfigError, match="job must be a function"):
            SyncElection(SyncNode(), "cron").run(asyncio.sleep)
        for call in (election.won, election.lost):
            with pytest.raises(ConfigError, match="timeout must be"):
                await call(timeout="x")
        with pytest.raises(ConfigError, match="entered before"):
            await election.__aenter__()
        with pytest.raises(ClosedError, match="not started"):
            await Election(node, "cron").won()


@pytest.mark.slow
@async_test
async def test_new_candidate_outwaits_the_lease_of_a_node_that_does_not_answer():
    """`met` gives up on a local node after a second, but a paused leader's lease lasts two."""
    async with (
        local_nodes(1) as [paused],
        stalled(paused),
        Node(wait_for_peers=False) as new,
        Election(new, "cron") as election,
    ):
        with pytest.raises(TimeoutError):
            await election.won(timeout=new.config.suspicion_min_s(1))
        await election.won(timeout=WAIT_S)


@pytest.mark.slow
@pytest.mark.parametrize("woken_by", ["result", "timeout"])
@async_test
async def test_job_does_not_resume_after_a_pause(
    woken_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock jumps, and the job is due before the election's thread has noticed."""
    event, limits, resumed = asyncio.Event(), [], []

    async def job() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                await event.wait()
        resumed.append(len(limits))

    async with leading() as (_, election):
        running = asyncio.create_task(election.run(job))
        await until(lambda: limits)
        clock, woken_at = election_thread.clock, time.monotonic()
        monkeypatch.setattr(election_thread, "clock", lambda: clock() + 1000)
        if woken_by == "result":
            event.set()
        else:
            limits[0].reschedule(0)
        await until(lambda: len(limits) == 2 or resumed)
        assert 1 not in resumed
        assert time.monotonic() - woken_at >= 2, "a successor needs time to reconnect"
    await running
