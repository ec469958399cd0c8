"""With `prefetch`, jobs wait at their publisher, and go to the worker that is free."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import (
    ClosedError,
    Config,
    ConfigError,
    Outcome,
    QueueFullError,
    SyncNode,
    UnreachableError,
)
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until, wait_until

pytestmark = pytest.mark.net

anywhere = pytest.mark.parametrize("place", ["remote", "local"])


@asynccontextmanager
async def crew(place="remote", workers=1, prefetch=0, queue="g", config=None, **options):
    """Yield a publisher, and the subscriptions of workers that do not read yet."""
    async with nodes(1 if place == "local" else 1 + workers, config=config or Config()) as made:
        boss = made[0]
        homes = made[1:] or [boss] * workers
        subscriptions = [
            await home.subscribe("jobs", id=f"w{n}", queue=queue, prefetch=prefetch, **options)
            for n, home in enumerate(homes)
        ]
        await boss.wait_for("jobs", workers, timeout=WAIT_S)
        yield boss, *subscriptions


def counter(node, name):
    return node.stats().counters[name]


async def until_waiting(node, count):
    await until(lambda: counter(node, "jobs_waiting") == count)


async def publish_waiting(boss, numbers, **options):
    """Publish to busy workers, and wait until all of these jobs wait at the publisher."""
    before = counter(boss, "jobs_waiting")
    receipts = [await boss.publish("jobs", number, **options) for number in numbers]
    await until_waiting(boss, before + len(receipts))
    return receipts


async def read(worker, count):
    return [(await worker.get(timeout=WAIT_S)).data for _ in range(count)]


# ---------------------------------------------------------------- which jobs a worker accepts


@anywhere
@pytest.mark.parametrize("prefetch", [0, 1, 3])
@async_test
async def test_busy_worker_holds_only_its_prefetch(place, prefetch):
    async with crew(place, prefetch=prefetch) as (boss, worker):
        receipts = [await boss.publish("jobs", number) for number in range(10)]
        await until(lambda: worker.client.pending >= prefetch)
        await until_waiting(boss, 10 - prefetch)
        assert worker.client.pending == prefetch
        assert receipts[-1].groups == {"g": Outcome.QUEUED}
        assert await read(worker, 1) == [0]
        await until_waiting(boss, 9 - prefetch)
        await until(lambda: worker.client.pending == prefetch)
        assert await read(worker, 9) == [*range(1, 10)]


@anywhere
@async_test
async def test_each_waiting_reader_adds_a_place(place):
    async with crew(place) as (boss, worker):
        await publish_waiting(boss, range(10))
        jobs = await asyncio.gather(*[worker.get(timeout=WAIT_S) for _ in range(3)])
        assert sorted(job.data for job in jobs) == [0, 1, 2]
        assert counter(boss, "jobs_waiting") == 7
        assert worker.client.pending == 0


@anywhere
@async_test
async def test_reader_of_batches_leaves_the_other_readers_their_jobs(place):
    async with crew(place) as (boss, worker):
        readers = [asyncio.create_task(worker.get_many(timeout=WAIT_S)) for _ in range(4)]
        await asyncio.sleep(0)  # each task now waits
        for number in range(4):
            boss.publish_nowait("jobs", number)
        wait_until(lambda: worker.client.pending == 4)  # blocks the readers
        assert [len(jobs) for jobs in await asyncio.gather(*readers)] == [1, 1, 1, 1]


@async_test
async def test_first_burst_reaches_the_only_free_worker_in_order():
    async with crew(workers=2) as (boss, _, other):
        await other.close()
        async with other.client.node.subscribe("jobs", queue="g", prefetch=5) as free:
            await boss.wait_for("jobs", 2, timeout=WAIT_S)
            for number in range(10):
                boss.publish_nowait("jobs", number)
            assert await read(free, 10) == [*range(10)]


async def by_iteration(worker, got):
    async for job in worker:
        got([job])


async def by_get(worker, got):
    while True:
        got([await worker.get()])


async def by_get_many(worker, got):
    while True:
        got(await worker.get_many())


async def by_handle(worker, got):
    await worker.handle(got)


@anywhere
@pytest.mark.parametrize("reader", [by_iteration, by_get, by_get_many, by_handle])
@async_test
async def test_reader_gets_one_job_at_a_time_in_order(place, reader):
    async with crew(place) as (boss, worker):
        await publish_waiting(boss, range(50))
        batches = []

        def got(jobs):
            batches.append(([job.data for job in jobs], worker.client.pending))

        task = asyncio.create_task(reader(worker, got))
        await until(lambda: len(batches) == 50)
        task.cancel()
        assert batches == [([number], 0) for number in range(50)]


def test_blocking_worker_takes_a_job_only_while_it_waits():
    with SyncNode() as boss, SyncNode() as node, node.client(prefetch=0) as worker:
        worker.join("jobs", queue="g")
        boss.wait_for("jobs", timeout=WAIT_S)
        for number in range(5):
            boss.publish("jobs", number)
        wait_until(lambda: counter(boss, "jobs_waiting") == 5)
        assert worker.get(timeout=WAIT_S).data == 0
        assert counter(boss, "jobs_waiting") == 4
        assert [job.data for _, job in zip(range(2), worker, strict=False)] == [1, 2]
        waiting_in_handler = []

        def handler(jobs):
            waiting_in_handler.append((len(jobs), counter(boss, "jobs_waiting")))
            if jobs[0].data == 4:
                worker.close()

        thread = threading.Thread(target=worker.handle, args=(handler,))
        thread.start()
        thread.join(WAIT_S)
        assert waiting_in_handler == [(1, 1), (1, 0)]


@async_test
async def test_job_for_a_cancelled_read_stays_queued():
    async with crew("local") as (boss, worker):
        reading = asyncio.create_task(worker.get())
        await asyncio.sleep(0)
        await boss.publish("jobs", 1)
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        await publish_waiting(boss, [2])
        assert worker.client.pending == 1
        assert await read(worker, 2) == [1, 2]


@anywhere
@async_test
async def test_keys_addresses_and_broadcasts_ignore_the_prefetch(place):
    async with crew(place) as (boss, worker):
        await worker.client.join("news", wait="all")
        await publish_waiting(boss, ["waits"])
        (member,) = boss.members("jobs")
        await boss.publish("jobs", "key", key="k")
        (await boss.publish("jobs", "confirmed key", key="k", confirm=WAIT_S)).check()
        await boss.send(member, "member")
        await boss.publish("news", "broadcast")
        calls = [
            boss.request("jobs", "request with key", key="k", timeout=WAIT_S),
            boss.request(member, "request to member", timeout=WAIT_S),
            boss.request(worker.client.address, "request to address", timeout=WAIT_S),
        ]
        calls = asyncio.gather(*calls)
        await until(lambda: worker.client.pending == 7)
        for message in await worker.get_many():
            assert message.data != "waits"
            if message.wants_reply:
                await message.reply(None)
        await calls
        assert await read(worker, 1) == ["waits"]


@anywhere
@pytest.mark.parametrize("limit", [{"max_pending": 2}, {"max_pending_bytes": 2500}])
@async_test
async def test_prefetch_never_overflows_the_queue(place, limit):
    async with crew(place, prefetch=100, **limit) as (boss, worker):
        jobs = [bytes([number]) * 1000 for number in range(10)]
        for job in jobs:
            await boss.publish("jobs", job)
        await until_waiting(boss, 8)
        assert await read(worker, 10) == jobs
        assert worker.client.dropped == 0


@pytest.mark.parametrize("prefetch", [-1, 1.0, "1", True])
@async_test
async def test_invalid_prefetch_is_rejected(prefetch):
    async with nodes(1) as (node,):
        with pytest.raises(ConfigError, match="prefetch must be an integer"):
            node.subscribe("jobs", prefetch=prefetch)
        with pytest.raises(ConfigError, match="max_pending=0"):
            node.client(prefetch=1, max_pending=0)


# ---------------------------------------------------------------- waiting jobs


@anywhere
@async_test
async def test_burst_that_several_workers_refuse_goes_to_a_new_worker_in_order(place):
    async with crew(place, workers=3) as (boss, _ann, _bob, cid):
        await publish_waiting(boss, range(200))
        async with cid.client.node.subscribe("jobs", queue="g", prefetch=0) as new:
            assert await read(new, 200) == [*range(200)]


@async_test
async def test_worker_without_a_prefetch_takes_all_that_the_others_refuse():
    async with crew() as (boss, _busy):
        await publish_waiting(boss, range(20))
        async with boss.subscribe("jobs", queue="g") as plain:
            for number in range(20, 40):
                await boss.publish("jobs", number)
            await until(lambda: plain.client.pending == 40)
            assert await read(plain, 40) == [*range(40)]


@anywhere
@async_test
async def test_waiting_job_keeps_its_headers_age_and_exclusion(place):
    async with crew(place, workers=2) as (boss, ann, bob):
        (excluded,) = [member for member in boss.members("jobs") if member.id == "w0"]
        began = asyncio.get_running_loop().time()
        await publish_waiting(boss, ["job"], headers={"trace": "7"}, exclude=excluded)
        with pytest.raises(TimeoutError):
            await ann.get(timeout=0.2)
        job = await bob.get(timeout=WAIT_S)
        assert (job.data, job.headers) == ("job", {"trace": "7"})
        assert 0.18 < job.age_s < asyncio.get_running_loop().time() - began + 0.02


@async_test
async def test_waiting_job_expires_with_a_warning(caplog):
    async with crew() as (boss, worker):
        await publish_waiting(boss, ["stays"])
        await boss.publish("jobs", "expires", max_age_s=0.05)
        await until(lambda: counter(boss, "expired") == 1)
        await boss.publish("jobs", "last")
        assert await read(worker, 2) == ["stays", "last"]
    assert "1 job(s) or direct message(s) for channel 'jobs' expired" in caplog.text


@async_test
async def test_waiting_jobs_take_no_room_in_the_send_buffer(caplog):
    config = Config(outbox_bytes_max=100_000, outbox_high_water_bytes=100_000)
    jobs = [bytes([number]) * 40_000 for number in range(10)]
    async with crew(config=config) as (boss, worker):
        gaps = []
        node = worker.client.node
        async with (
            node.subscribe("jobs", queue="other", on_gap=lambda: gaps.append(1)) as other,
            node.subscribe("jobs", on_gap=lambda: gaps.append(1)) as listener,
        ):
            await boss.wait_for("jobs", 3, timeout=WAIT_S)
            for job in jobs:
                receipt = await boss.publish("jobs", job)
                assert receipt.groups == {"g": Outcome.QUEUED, "other": Outcome.QUEUED}
            for reader in (other, listener, worker):
                assert await read(reader, 10) == jobs
            await worker.close()
            assert gaps == []
    assert caplog.messages == []


@async_test
async def test_publish_nowait_raises_at_the_limit_of_jobs():
    async with crew(config=Config(jobs_bytes_max=100_000)) as (boss, worker):
        await publish_waiting(boss, [bytes(150_000)])
        with pytest.raises(QueueFullError, match="jobs_bytes_max"):
            boss.publish_nowait("jobs", "refused")
        await read(worker, 1)


@async_test
async def test_jobs_outlast_the_restart_of_the_only_worker():
    async with crew() as (boss, worker):
        await publish_waiting(boss, range(3))
        await worker.close()
        await until(lambda: not boss.count("jobs"))
        async with worker.client.node.subscribe("jobs", id="w0", queue="g", prefetch=0) as new:
            assert await read(new, 3) == [0, 1, 2]


# ---------------------------------------------------------------- callers that wait


@anywhere
@async_test
async def test_confirmed_job_waits_for_a_free_worker_behind_earlier_jobs(place):
    async with crew(place) as (boss, worker):
        boss.publish_nowait("jobs", 0)
        confirmed = asyncio.create_task(boss.publish("jobs", 1, confirm=WAIT_S))
        await asyncio.sleep(0)
        boss.publish_nowait("jobs", 2)
        await until_waiting(boss, 3)
        assert not confirmed.done()
        assert await read(worker, 3) == [0, 1, 2]
        assert (await confirmed).check().groups == {"g": Outcome.DELIVERED}


@anywhere
@pytest.mark.parametrize("queue", ["g", None])
@async_test
async def test_requests_wait_for_a_free_worker(place, queue):
    async with crew(place, workers=2, queue=queue) as (boss, _busy, worker):
        calls = asyncio.gather(*[boss.request("jobs", n, timeout=WAIT_S) for n in range(5)])
        await until_waiting(boss, 5)
        for number in range(5):
            request = await worker.get(timeout=WAIT_S)
            assert request.data == number
            await request.reply(-number)
        assert [reply.data for reply in await calls] == [0, -1, -2, -3, -4]


@anywhere
@async_test
async def test_timeout_withdraws_the_job(place):
    async with crew(place) as (boss, worker):
        await publish_waiting(boss, ["first"])
        receipt = await boss.publish("jobs", "withdrawn", confirm=0.05)
        assert receipt.groups == {"g": Outcome.REFUSED_FULL}
        assert receipt.members == 0
        with pytest.raises(UnreachableError, match="queue group 'g'"):
            receipt.check()
        with pytest.raises(TimeoutError, match=r"became free within 0\.5 s; none got the request"):
            await boss.request("jobs", "withdrawn", timeout=0.5)
        with pytest.raises(TimeoutError, match="within its max_age_s; none got the request"):
            await boss.request("jobs", "withdrawn", max_age_s=0.05, timeout=WAIT_S)
        await boss.publish("jobs", "last")
        assert await read(worker, 2) == ["first", "last"]


def start_calls(boss):
    return [
        asyncio.create_task(boss.publish("jobs", "withdrawn", confirm=WAIT_S)),
        asyncio.create_task(boss.request("jobs", "withdrawn", timeout=WAIT_S)),
    ]


async def cancel(calls):
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)


@anywhere
@async_test
async def test_cancellation_withdraws_the_job(place):
    async with crew(place) as (boss, worker):
        calls = start_calls(boss)
        await until_waiting(boss, 2)
        await cancel(calls)
        await publish_waiting(boss, ["last"])
        assert await read(worker, 1) == ["last"]
        assert (counter(boss, "jobs_waiting"), counter(boss, "jobs_lent")) == (0, 1)


@async_test
async def test_close_ends_a_waiting_request():
    async with crew() as (boss, worker):
        call = asyncio.create_task(boss.request("jobs", None, timeout=WAIT_S))
        await until_waiting(boss, 1)
        await boss.close()
        with pytest.raises(ClosedError, match="no member got it"):
            await call
        assert worker.client.pending == 0


# ---------------------------------------------------------------- handing over


async def flush(boss):
    await boss.flush()


async def close(boss):
    await boss.close()


async def drain(boss):
    await boss.drain()


async def delete_channel(boss):
    await boss.del_channel("jobs")


async def remove_workers(boss):
    await boss.leave_many([("jobs", member) for member in boss.members("jobs")])


@pytest.mark.parametrize("call", [flush, close, drain])
@async_test
async def test_waiting_jobs_get_a_copy_and_stay_out_of_busy_workers(call, caplog):
    async with crew(workers=2) as (boss, ann, bob):
        await publish_waiting(boss, range(10))
        await call(boss)
        assert (ann.client.pending, bob.client.pending) == (0, 0)
        assert await read(ann, 3) + await read(bob, 7) == [*range(10)]
        await ann.close()
        await bob.close()
    assert not caplog.records


@pytest.mark.parametrize("call", [delete_channel, remove_workers])
@pytest.mark.parametrize("has_waited", [False, True])
@async_test
async def test_waiting_jobs_are_lent_evenly_before_a_removal(call, has_waited, caplog):
    async with crew(workers=2) as (boss, ann, bob):
        for number in range(10):
            boss.publish_nowait("jobs", number)
        if has_waited:
            await until_waiting(boss, 10)
        await call(boss)
        shares = [[job.data for job in await x.get_many(timeout=0)] for x in (ann, bob)]
        assert sorted(shares[0] + shares[1]) == [*range(10)]
        assert abs(len(shares[0]) - len(shares[1])) <= 1
        await ann.close()
        await bob.close()
    assert not caplog.records


@pytest.mark.parametrize("call", [flush, close])
@pytest.mark.parametrize("free", range(3))
@async_test
async def test_hand_over_gives_a_job_to_the_free_worker(call, free):
    async with crew(workers=3) as (boss, *workers):
        reading = asyncio.create_task(read(workers[free], 1))
        await boss.publish("jobs", "only")
        await call(boss)
        assert await reading == ["only"]


@pytest.mark.parametrize("how", ["close", "leave", "leave_many"])
@pytest.mark.parametrize("workers", [1, 2])
@async_test
async def test_own_last_worker_gets_the_jobs_before_it_leaves(how, workers):
    async with crew("local", workers) as (boss, *subscriptions):
        await publish_waiting(boss, range(3))
        for worker in subscriptions:
            assert counter(boss, "jobs_waiting") == 3
            if how == "close":
                await worker.close()
            elif how == "leave":
                await worker.client.leave("jobs")
            else:
                await boss.leave_many([("jobs", worker.client)])
        assert await read(subscriptions[-1], 3) == [0, 1, 2]


@async_test
async def test_close_leaves_no_job_with_the_own_worker():
    async with crew() as (boss, remote), boss.subscribe("jobs", queue="g", prefetch=3) as own:
        await boss.wait_for("jobs", 2, timeout=WAIT_S)
        for number in range(10):
            await boss.publish("jobs", number)
        await until(lambda: own.client.pending == 3)
        await boss.close()
        assert own.client.pending == 0
        assert await read(remote, 10) == [*range(10)]


@async_test
async def test_drain_finishes_the_waiting_jobs_with_the_own_worker():
    done = []

    async def work(worker):
        async for job in worker:
            await asyncio.sleep(0)
            done.append(job.data)

    async with crew("local") as (boss, worker):
        await publish_waiting(boss, range(10))
        task = asyncio.create_task(work(worker))
        await boss.drain()
        await task
        assert done == [*range(10)]


@async_test
async def test_own_worker_gets_the_jobs_before_its_removal():
    async with crew("local") as (boss, worker):
        await publish_waiting(boss, range(3))
        await boss.leave("jobs", *boss.members("jobs"))
        assert [job.data async for job in worker] == [0, 1, 2]


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_closing_scope_hands_its_jobs_over(sharded):
    async with nodes(2) as (boss, node):
        scope = boss.scope("s", sharded=sharded)
        async with node.scope("s", sharded=sharded).subscribe("jobs", queue="g", prefetch=0) as ann:
            await scope.wait_for("jobs", timeout=WAIT_S)
            for number in range(5):
                await scope.publish("jobs", number)
            await scope.close()
            assert await read(ann, 5) == [*range(5)]


@async_test
async def test_jobs_without_a_worker_outlast_their_publisher(caplog):
    async with crew() as (boss, worker):
        await publish_waiting(boss, range(3))
        await worker.close()
        await until(lambda: not boss.count("jobs"))
        await boss.flush(timeout=WAIT_S)
        await boss.close()
        async with worker.client.node.subscribe("jobs", queue="g", prefetch=0) as new:
            assert await read(new, 3) == [0, 1, 2]
    assert caplog.messages == []
