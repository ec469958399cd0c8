"""Queue groups on real sockets: one member of each group, on any node, gets the message."""

import asyncio
from collections import Counter

import pytest

from crdtpubsub import Client, ConfigError, InvalidNameError, NodeId, Outcome
from tests.contract.workers import jobs_of, workers
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, until

pytestmark = pytest.mark.net

JOBS = 900


async def all_there(clients: list[Client], count: int) -> dict[tuple[NodeId, str], list[object]]:
    await until(lambda: sum(client.pending for client in clients) >= count)
    return jobs_of(clients)


def assert_even(got: dict[tuple[NodeId, str], list[object]], each: int) -> None:
    """Allow 20 % deviation: on a busy machine a briefly suspected node is skipped."""
    counts = [len(jobs) for jobs in got.values()]
    assert 0.8 * each <= min(counts) <= max(counts) <= 1.2 * each, counts


@async_test
async def test_jobs_are_spread_evenly_over_the_workers() -> None:
    async with nodes(3) as (a, b, c):
        there = await workers(a, b, c, each=2)
        await a.wait_for("jobs", 6, timeout=WAIT_S)
        assert [member.group for member in a.members("jobs")] == ["workers"] * 6
        for n in range(JOBS):
            receipt = await a.publish("jobs", n)
            assert receipt.members == 1
            assert receipt.groups in ({"workers": Outcome.QUEUED}, {"workers": Outcome.DELIVERED})
            assert list(receipt.owners.values()) == list(receipt.groups.values())
        got = await all_there(there, JOBS)
        assert sorted(job for mine in got.values() for job in mine) == list(range(JOBS))  # type: ignore[type-var]
        assert_even(got, JOBS // 6)
        assert all(mine == sorted(mine) for mine in got.values())  # type: ignore[type-var]


@async_test
async def test_several_publishers_spread_evenly_too() -> None:
    async with nodes(3) as (a, b, c):
        there = await workers(b, c, each=2)
        for node in (a, b, c):
            await node.wait_for("jobs", 4, timeout=WAIT_S)
        for n in range(100):
            for node in (a, b, c):
                assert node.publish_nowait("jobs", n) == 1
        got = await all_there(there, 300)
        assert sum(map(len, got.values())) == 300
        assert_even(got, 75)


@async_test
async def test_groups_and_plain_members_all_at_once() -> None:
    async with nodes(2) as (a, b):
        one = await workers(a, b)
        audit = b.client("audit-0")
        await audit.join("jobs", queue="audit")
        plain = [a.client("plain"), b.client("plain")]
        for client in plain:
            await client.join("jobs")
        await a.wait_for("jobs", 5, timeout=WAIT_S)
        assert a.count("jobs") == 5
        for n in range(20):
            receipt = await a.publish("jobs", n)
            assert receipt.members == 4
            assert receipt.owners == {a.id: Outcome.DELIVERED, b.id: Outcome.QUEUED}
            assert set(receipt.groups) == {"audit", "workers"}
        for client in (audit, *plain):
            assert [(await message(client)).data for _ in range(20)] == list(range(20))
        assert_even(await all_there(one, 20), 10)
        assert not any(client.pending for client in (audit, *plain))


@async_test
async def test_receipts_of_confirmed_jobs_count_the_workers() -> None:
    async with nodes(3) as (a, b, c):
        there = await workers(a, b, c)
        watcher = c.client("plain")
        await watcher.join("jobs")
        await a.wait_for("jobs", 4, timeout=WAIT_S)
        receipts = await asyncio.gather(*[a.publish("jobs", n, confirm=WAIT_S) for n in range(60)])
        for receipt in receipts:
            assert receipt.members == 2
            assert receipt.groups == {"workers": Outcome.DELIVERED}
            assert set(receipt.owners.values()) == {Outcome.DELIVERED}
        took = Counter[NodeId]()
        for receipt in receipts:
            took.update(receipt.clients)
        got = jobs_of(there)
        assert_even(got, 20)
        assert watcher.pending == 60
        mine = {owner: len(jobs) for (owner, _), jobs in got.items()}
        assert took == {a.id: mine[a.id], b.id: mine[b.id], c.id: mine[c.id] + 60}


@async_test
async def test_refused_confirmed_job_is_retried_on_another_worker() -> None:
    async with nodes(3) as (a, b, c):
        full, free = b.client("full", max_pending=1), c.client("free", max_pending=1000)
        for client in (full, free):
            await client.join("jobs", queue="workers")
        await a.wait_for("jobs", 2, timeout=WAIT_S)
        (member,) = [m for m in a.members("jobs") if m.id == "full"]
        assert (await a.send(member, "fill", confirm=WAIT_S)).members == 1
        for n in range(10):
            receipt = await a.publish("jobs", n, confirm=WAIT_S)
            assert receipt.owners == {c.id: Outcome.DELIVERED}
            assert receipt.groups == {"workers": Outcome.DELIVERED}
        assert (full.pending, free.pending) == (1, 10)
        assert a.stats().counters["picked_again"] >= 4
        await free.leave("jobs")
        await until(lambda: a.count("jobs") == 1)
        receipt = await a.publish("jobs", 10, confirm=WAIT_S)
        assert receipt.members == 0
        assert receipt.owners == {b.id: Outcome.REFUSED_FULL}
        assert receipt.groups == {"workers": Outcome.REFUSED_FULL}


@async_test
async def test_full_local_worker_is_skipped() -> None:
    async with nodes(2) as (a, b):
        mine, theirs = a.client("mine", max_pending=2), b.client("theirs", max_pending=1000)
        for client in (mine, theirs):
            await client.join("jobs", queue="workers")
        await a.wait_for("jobs", 2, timeout=WAIT_S)
        for n in range(20):
            assert (await a.publish("jobs", n)).members == 1
        await until(lambda: theirs.pending == 18)
        assert (mine.pending, mine.dropped) == (2, 0)
        for n in range(10):
            confirmed = await a.publish("jobs", n, confirm=WAIT_S)
            assert confirmed.owners == {b.id: Outcome.DELIVERED}


@async_test
async def test_excluded_publisher_gets_no_job_of_its_own() -> None:
    async with nodes(2) as (a, b):
        mine, theirs = await workers(a, b)
        await a.wait_for("jobs", 2, timeout=WAIT_S)
        for n in range(6):
            receipt = await a.publish("jobs", n, exclude=mine)
            assert receipt.owners == {b.id: Outcome.QUEUED}
            receipt = await a.publish("jobs", n, exclude=mine, confirm=WAIT_S)
            assert receipt.owners == {b.id: Outcome.DELIVERED}
        assert (mine.pending, theirs.pending) == (0, 12)
        await theirs.close()
        await until(lambda: a.count("jobs") == 1)
        for confirm in (None, WAIT_S):
            receipt = await a.publish("jobs", 1, exclude=mine, confirm=confirm)
            assert (receipt.members, receipt.owners, receipt.groups) == (0, {}, {})


@async_test
async def test_queue_groups_work_in_scopes_and_after_a_token() -> None:
    async with nodes(2) as (a, b):
        here, there = a.scope("floor"), b.scope("floor")
        async with there.subscribe("jobs", queue="workers") as work:
            await here.wait_for("jobs", 1, timeout=WAIT_S)
            ann = a.client("ann")
            await ann.join("room")
            assert (await here.publish("jobs", 1, after=a.token())).members == 1
            assert (await work.get(timeout=WAIT_S)).data == 1
            assert a.count("jobs") == 0


@async_test
async def test_round_robin_follows_joins_and_leaves() -> None:
    async with nodes(2) as (a, b):
        first = a.client("first")
        await first.join("jobs", queue="workers")
        assert (await a.publish("jobs", 1)).owners == {a.id: Outcome.DELIVERED}
        second = b.client("second")
        await second.join("jobs", queue="workers")
        await a.wait_for("jobs", 2, timeout=WAIT_S)
        owners = [next(iter((await a.publish("jobs", n)).owners)) for n in range(4)]
        assert set(owners) == {a.id, b.id}
        await first.leave("jobs")
        owners = [next(iter((await a.publish("jobs", n)).owners)) for n in range(4)]
        assert owners == [b.id] * 4
        await until(lambda: second.pending == 9)  # with the unread jobs of the first
        assert first.pending == 0


@async_test
async def test_joining_again_changes_the_queue_group_if_given() -> None:
    async with nodes(1) as (a,):
        client = a.client("ann")
        await client.join("jobs")
        await client.join("jobs", queue="workers")
        assert [m.group for m in a.members("jobs")] == ["workers"]
        await client.join("jobs", meta={"n": 1})
        assert [(m.group, m.meta) for m in a.members("jobs")] == [("workers", {"n": 1})]
        await client.update("jobs", meta=None)
        assert [m.group for m in a.members("jobs")] == ["workers"]
        with pytest.raises(InvalidNameError):
            await client.join("jobs", queue="")
        with pytest.raises(InvalidNameError):
            a.subscribe("jobs", queue="two\nlines")
        with pytest.raises(ConfigError):
            a.subscribe(queue="workers")


@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@async_test
async def test_job_waits_for_a_full_worker_whatever_its_overflow(overflow: str) -> None:
    async with nodes(1) as (a,):
        client = a.client("ann", max_pending=1, overflow=overflow)
        await client.join("jobs", queue="workers")
        assert [a.publish_nowait("jobs", n) for n in range(3)] == [1, 1, 1]
        assert [(await message(client)).data for _ in range(3)] == [0, 1, 2]
        assert (client.closed, client.dropped) == (False, 0)
