"""`Streams` on real nodes in one process."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal

import pytest

from crdtpubsub import (
    ClosedError,
    Codec,
    Config,
    ConfigError,
    DrainError,
    InvalidNameError,
    PayloadError,
    PayloadTooLargeError,
    QueueFullError,
    SyncNode,
)
from crdtpubsub.streams import StreamError, Streams, SyncStreams, directory
from tests.streams.helpers import WAIT_S, cluster, held, meet, new_node, outcome, until, write
from tests.support import nodes
from tests.support.coroutines import async_test

pytestmark = pytest.mark.net


async def settled(*all_streams):
    for streams in all_streams:
        await streams.node.converged(timeout=WAIT_S)


def used_bytes(streams):
    (block,) = streams.service.store.blocks
    return block.used_bytes


@async_test
async def test_readers_before_during_and_after_the_writer():
    async with cluster(2, {"codec": Codec.standard()}) as (a, b):
        name, items = "*" * 255, [Decimal(1), None, {"$type": "Decimal", "value": "1"}, b"x"]
        early = asyncio.create_task(outcome(b.read(name)))
        await asyncio.sleep(0)
        ids, readers = [], [a.read(name), b.read(name)]
        async with a.writer(name) as writer:
            for item in items:
                ids.append(await writer.append(item))
                for reader in readers:
                    entry = await anext(reader)
                    assert (entry.id, entry.data) == (ids[-1], item)
        assert await early == (items, "finished")
        for at, cursor in enumerate([None, *ids]):
            assert await outcome(b.read(name, after=cursor)) == (items[at:], "finished")
        await write(a, "empty", [])
        assert await outcome(b.read("empty")) == ([], "finished")
        assert b.node.channels() == ()


@pytest.mark.parametrize("error", [ValueError("\ud800" * 9999), asyncio.CancelledError()])
@async_test
async def test_failed_writer_is_reported_after_its_entries(error):
    async with cluster(2) as (a, b):
        with pytest.raises(type(error)):  # noqa: PT012
            async with a.writer("s") as writer:
                await writer.append(1)
                raise error
        reader = b.read("s")
        assert await outcome(reader) == ([1], "failed")
        with pytest.raises(StreamError, match=type(error).__name__) as raised:
            await anext(reader)
        assert pickle.loads(pickle.dumps(raised.value)).reason == "failed"


@async_test
async def test_wrong_cursors(monkeypatch):
    async with cluster(2) as (a, b):
        (old,) = await write(a, "s", [1])
        assert await outcome(b.read("s", after="")) == ([1], "finished")
        for cursor in ("1", old + "\n", old[:-1] + "0", old + "9" * 5000, old[:-1] + "١"):
            with pytest.raises(StreamError, match="after must be"):
                b.read("s", after=cursor)
        assert await outcome(b.read("s", after=old + "0")) == ([], "bad_cursor")
        assert await outcome(b.read("s", after="f" + old[1:], timeout=0)) == ([], "not_found")
        assert await outcome(b.read("other", timeout=0.01)) == ([], "not_found")
        with monkeypatch.context() as patch:
            patch.setattr(directory.time, "time_ns", lambda: 0)  # a host whose clock is behind
            await write(b, "s", [2, 3])
        await settled(a)
        assert await outcome(a.read("s", after=old)) == ([], "replaced")
        assert await outcome(a.read("s")) == ([2, 3], "finished")


@async_test
async def test_second_writer_is_refused():
    async with cluster(2) as (a, b), a.writer("s") as writer:
        await b.scope.client("a bystander").join("stream:s")
        await settled(b)
        for streams in (a, b):
            with pytest.raises(StreamError, match="has a writer"):
                await write(streams, "s", [0])
        await writer.append(1)
        assert (await anext(b.read("s"))).data == 1


@async_test
async def test_writers_that_miss_each_other_are_not_interleaved(monkeypatch):
    async with cluster(3) as (a, b, c):
        first, reader = await a.writer("s").__aenter__(), c.read("s")
        await first.append("a")
        await anext(reader)
        await settled(b)
        replaced = a.log("s")
        with monkeypatch.context() as patch:
            patch.setattr(directory, "is_origin_listed", lambda *_: False)  # as if `a` were hidden
            await write(b, "s", "bbb")
        await until(lambda: replaced.dropped)
        for call in (first.append("a"), first.__aexit__(None, None, None)):
            with pytest.raises(StreamError, match="another writer"):
                await call
        assert await outcome(reader) == ([], "replaced")
        assert await outcome(c.read("s")) == ([*"bbb"], "finished")


@async_test
async def test_two_copies_outlive_the_writer_and_then_every_node():
    small = {"config": Config(payload_bytes_max=4096)}
    items = [*range(200), b"x" * 2040]
    async with cluster(4, small) as keepers, cluster(1, small, keep_copies=False) as (guest,):
        async with cluster(1, small, keep_copies=False) as (job,):
            await meet(job, 4)
            await write(job, "s", items)
        await until(lambda: [x for x in map(held, keepers) if x] == [{"s": 202}] * 2)
        async with cluster(1, small) as (successor,):
            await settled(successor, *keepers)
            for keeper in keepers:
                await meet(keeper, 5)
            await asyncio.gather(*[keeper.__aexit__() for keeper in keepers])
            for keeper in keepers:
                await keeper.node.close()
            await settled(guest)
            assert await outcome(guest.read("s")) == (items, "finished")
        assert held(guest) == {}


@async_test
async def test_expiry_frees_everything_but_open_streams():
    async with cluster(2, keep_s=0.1) as (a, b):
        async with a.writer("open") as writer:
            await writer.append(1)
            (cursor,) = await write(a, "s", [1])
            await until(lambda: held(a) == held(b) == {"open": 1})
            await settled(b)
            assert await outcome(b.read("s", after=cursor, timeout=0)) == ([], "not_found")
            assert (await anext(b.read("open"))).data == 1  # and abandoned
        for streams in (a, b):
            await until(lambda x=streams: x.scope.channels() == (directory.KEEPERS,))
            await until(lambda x=streams: (used_bytes(x), x.scope.stats().clients) == (0, 1))


@async_test
async def test_stalled_reader_is_told_of_trimming():
    impatient = {"config": Config(resume_s=1.0)}
    async with cluster(2, impatient, max_stream_bytes=67 * 3000) as (a, b):
        slow, too_slow = b.read("s"), b.read("s")
        async with a.writer("s") as writer:
            await writer.append(0)
            await anext(slow), await anext(too_slow)
            for number in range(1, 3000):
                await writer.append(number)
            assert [(await anext(slow)).data for _ in range(2999)] == [*range(1, 3000)]
            await writer.append(b"x" * 100_000)  # too large to be published
            for number in range(3000, 9000):
                await writer.append(number)
        data, reason = await outcome(too_slow)
        assert (data, reason) == ([*range(1, len(data) + 1)], "trimmed")
        await until(lambda: held(a) == held(b))
        with pytest.raises(StreamError) as raised:
            await anext(b.read("s"))
        rest = b.read("s", after=raised.value.cursor)
        assert await outcome(rest) == ([*range(6000, 9000)], "finished")
        assert used_bytes(a) == used_bytes(b) == 67 * 3000 + 4096


@async_test
async def test_limits_refuse_at_once(caplog):
    async with cluster(2, max_bytes=30_000) as (a, b):
        await write(a, "large", [b"x" * 20_000])
        async with a.writer("s") as writer:
            for data, error in (
                (b"x" * 30_000, PayloadTooLargeError),
                (b"x" * 5000, QueueFullError),
                (object(), PayloadError),
            ):
                with pytest.raises(error):
                    await writer.append(data)
            await writer.append(1)
        with pytest.raises(QueueFullError, match="max_bytes=30000"):
            await write(a, "third", [])
        assert await outcome(b.read("s")) == ([1], "finished")
        await until(lambda: held(b) == {"s": 2} and "no room for a copy" in caplog.text)
        assert await outcome(b.read("large")) == ([b"x" * 20_000], "finished")


@async_test
async def test_job_without_keepers_warns(caplog):
    async with cluster(1, keep_copies=False) as (job,):
        await write(job, "s", [1])
    assert "may end with this process" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keepers", "waves", "warns", "drain"),
    [
        pytest.param(3, [[0, 1, 2]], True, True, id="all at once"),
        pytest.param(2, [[0], [1]], True, False, id="the copy last"),
        pytest.param(2, [[1], [0]], True, True, id="the origin last"),
        pytest.param(3, [[0, 1]], False, True, id="a copy remains"),
        pytest.param(3, [[1, 2]], False, False, id="the origin remains"),
        pytest.param(1, [[0]], False, False, id="a single server"),
    ],
)
@async_test
async def test_last_of_several_keepers_warns(caplog, keepers, waves, warns, drain):
    async def stop(streams):
        with suppress(DrainError):  # its peers stop too
            await (streams.node.drain(timeout=WAIT_S) if drain else streams.__aexit__())
        await streams.node.close()  # writes the queued log lines

    async with cluster(keepers) as all_streams:
        await write(all_streams[0], "s", [1])
        for wave in waves:
            await asyncio.gather(*[stop(all_streams[at]) for at in wave])
        assert ("1 stream(s), such as 'stream:s', may be lost" in caplog.text) == warns


@async_test
async def test_closing_ends_readers_writers_and_the_thread(caplog):
    before = nodes.Resources()
    async with cluster(2) as (a, b):
        writer = await a.writer("s").__aenter__()
        await writer.append(1)
        waiting = a.read("other")
        await a.__aexit__()
        for call in (writer.append(2), anext(waiting), writer.__aexit__(None, None, None)):
            with pytest.raises(ClosedError):
                await call
        assert await outcome(b.read("s")) == ([1], "failed")
        await until(lambda: "1 open writer(s), such as 'stream:s'" in caplog.text)
        reading = asyncio.create_task(outcome(b.read("other", timeout=None)))
        await b.node.close()
        with pytest.raises(ClosedError):
            await reading
    await until(before.no_new_threads)


@pytest.mark.parametrize("wait", [True, False])
@async_test
async def test_drain_hands_over_the_only_copies(wait):
    entries = [bytes(100_000)] * 10  # many round trips
    async with cluster(1) as (old,):
        for name in "xyz":
            await write(old, name, entries)
        unfinished = await old.writer("open").__aenter__()
        async with cluster(1) as (new,):
            await meet(old, 2)
            await unfinished.append(1)
            await old.node.drain(timeout=WAIT_S, wait=wait)
            await until(lambda: not new.node.peers())
            assert held(new) == {"x": 11, "y": 11, "z": 11, "open": 2}
            assert await outcome(new.read("open")) == ([1], "failed")


@async_test
async def test_drain_that_times_out_fails_the_open_streams(caplog):
    async with cluster(2) as (a, b), a.node.subscribe("jobs") as jobs:

        async def work():
            async for _ in jobs:
                async with a.writer("s") as writer:
                    await writer.append(1)
                    await asyncio.Event().wait()

        working = asyncio.create_task(work())
        await a.node.publish("jobs", None)
        await anext(b.read("s"))
        await a.node.drain(timeout=8)  # which leaves a second for the hand-over
        working.cancel()
        await asyncio.wait([working])
        assert await outcome(b.read("s")) == ([1], "failed")
    assert "1 loop(s) still worked" in caplog.text
    assert "1 open writer(s)" in caplog.text


@async_test
async def test_drain_that_times_out_passes_unread_requests_on():
    async def work(streams, jobs):
        async for job in jobs:
            try:
                async with streams.writer(job.data):
                    await until(lambda: streams is b or a.service.store.closing)
                await job.reply("done")
            except ClosedError:
                await job.reply("interrupted")

    async with cluster(2) as (a, b), a.node.subscribe("jobs") as old, asyncio.TaskGroup() as tasks:
        tasks.create_task(work(a, old))
        calls = [b.node.request("jobs", name, timeout=WAIT_S) for name in "xyz"]
        replies = asyncio.gather(*calls, return_exceptions=True)
        await until(lambda: held(a) and old.client.pending == 2)
        async with b.node.subscribe("jobs") as new:
            tasks.create_task(work(b, new))
            with suppress(DrainError):  # on a busy machine
                await a.node.drain(timeout=4)
            assert [reply.data for reply in (await replies)[1:]] == ["done", "done"]


@async_test
async def test_drain_warns_if_a_hung_keeper_prevents_the_hand_over(caplog):
    async with cluster(2) as (a, b):
        await write(a, "s", [1])
        with b.service.store.lock, suppress(DrainError):  # stops the thread of `b`
            await a.node.drain(timeout=1)
    assert "before Streams had handed its streams over" in caplog.text


@async_test
async def test_last_job_of_a_draining_worker_reads_live_streams():
    async with cluster(2) as (a, b), a.node.subscribe("jobs") as jobs, b.writer("s") as writer:
        await a.node.publish("jobs", None)
        early, reader = asyncio.create_task(anext(a.read("s"))), a.read("s")
        live = directory.live_channel(b.log("s").epoch)
        await b.scope.wait_for(live, timeout=WAIT_S)
        async for _ in jobs:
            await a.node.drain(timeout=WAIT_S, wait=False)
            late = asyncio.create_task(anext(reader))
            await b.scope.wait_for(live, 2, timeout=WAIT_S)  # it has caught up
            await writer.append(1)
            assert (await late).data == 1
            await early
        assert early.result().data == 1


def test_blocking_api_with_threads_and_a_fork():
    with new_node(SyncNode) as node, SyncStreams(node) as streams, ThreadPoolExecutor(4) as pool:
        reading = pool.submit(list, streams.read("s"))
        with SyncStreams(node, keep_copies=False) as job, job.writer("s") as writer:
            ids = [*pool.map(writer.append, range(300))]
            calls = [lambda: writer.append(0), lambda: job.read("s"), job.__exit__]
            assert nodes.in_a_child(calls) == ["ForkedError", "ForkedError", "None"]
        entries = reading.result(WAIT_S)
        assert sorted((entry.data, entry.id) for entry in entries) == [*enumerate(ids)]
        assert [*streams.read("s")] == entries


@async_test
async def test_bad_arguments():
    async with cluster(1) as (streams,):
        node = streams.node
        for name in ("keep_s", "keep_copies", "max_stream_bytes", "max_bytes"):
            for value in (None, "1", 0, -1, float("nan"), float("inf"), 10**5000):
                with pytest.raises(ConfigError, match=name):
                    Streams(node, **{name: value})
        for call in (lambda: Streams(None), lambda: SyncStreams(node)):
            with pytest.raises(ConfigError, match="node must be"):
                call()
        for value in (None, "", "a\n", "x" * 256):
            for method in (streams.read, streams.writer):
                with pytest.raises(InvalidNameError):
                    method(value)
        for name in ("after", "timeout"):
            with pytest.raises(ConfigError, match=name):
                streams.read("s", **{name: b"1"})
        with pytest.raises(ClosedError, match="not open"):
            Streams(node).read("s")
        with pytest.raises(ClosedError, match="outside"):
            await streams.writer("s").append(1)
        with pytest.raises(ConfigError, match="opened before"):
            await streams.__aenter__()
