"""At its size limit, a writer waits for its fastest live reader, and for no other."""

import asyncio
from dataclasses import replace

import pytest

from crdtpubsub.streams import pacing
from tests.streams.helpers import WAIT_S, cluster, outcome, until, write
from tests.support.coroutines import async_test
from tests.support.nodes import PATIENT

pytestmark = pytest.mark.net

LIMIT = 1_000_000
ONE_ENTRY = 25_000
ENTRIES = [[number, "x" * 20_000] for number in range(200)]
"""Four times the limit."""
FOREVER = {"config": replace(PATIENT, resume_s=10 * WAIT_S)}
"""No writer gives up on a reader, so one that waits by mistake makes its test fail."""


async def read_slowly(entries):
    data = []
    async for entry in entries:
        data.append(entry.data)
        await asyncio.sleep(0.002)  # the work
    return data


async def begin(origin, writer, *readers):
    """Let the readers take a first entry in other tasks, and wait until the writer knows that."""
    await writer.append("first")
    for reader in readers:
        await asyncio.create_task(reader.__anext__())
    reports = origin.log("s").readers
    await until(lambda: None not in reports and any(x.position for x in [*reports.values()]))


async def append_all(writer, entries=ENTRIES):
    for entry in entries:
        await writer.append(entry)


async def blocked_appends(origin, writer):
    appending = asyncio.create_task(append_all(writer))
    await until(lambda: origin.service.pacing.must_wait(origin.log("s"), 20_100, LIMIT))
    return appending


@pytest.fixture
def _no_first_wait(monkeypatch):
    monkeypatch.setattr(pacing, "FIRST_REPORT_S", 0.0)


@pytest.mark.parametrize(
    ("where", "limit"), [("origin", ONE_ENTRY), ("copy", LIMIT), ("elsewhere", ONE_ENTRY)]
)
@async_test
async def test_reader_that_awaits_a_stream_gets_all(where, limit, monkeypatch):
    monkeypatch.setattr(pacing, "FIRST_REPORT_S", WAIT_S)
    options = {"max_stream_bytes": limit, "keep_copies": where == "copy"}
    async with cluster(2, FOREVER, **options) as (a, b):
        reader = (a if where == "origin" else b).read("s")
        data, _ = await asyncio.gather(read_slowly(reader), write(a, "s", ENTRIES))
        assert data == ENTRIES


@pytest.mark.usefixtures("_no_first_wait")
@async_test
async def test_slower_reader_holds_up_nobody():
    async with cluster(3, FOREVER, max_stream_bytes=LIMIT) as (a, b, c):
        fast, slow = b.read("s"), c.read("s")
        async with a.writer("s") as writer:
            await begin(a, writer, fast, slow)
            reading = asyncio.create_task(outcome(fast))
            await append_all(writer)
        assert await reading == (ENTRIES, "finished")
        assert (await outcome(slow))[1] == "trimmed"


@pytest.mark.usefixtures("_no_first_wait")
@pytest.mark.parametrize("end", ["aclose", "garbage", "block", "node"])
@async_test
async def test_writer_goes_on_when_its_reader_ends(end, monkeypatch):
    monkeypatch.setattr(pacing, "LAPSE_S", 10 * WAIT_S)
    async with cluster(2, FOREVER, max_stream_bytes=LIMIT) as (a, b), a.writer("s") as writer:
        reader = b.read("s")
        await begin(a, writer, reader)
        appending = await blocked_appends(a, writer)
        if end == "aclose":
            await reader.aclose()
        elif end == "garbage":
            del reader
        elif end == "block":
            await b.__aexit__()
        else:
            await b.node.close()
        await asyncio.wait_for(appending, WAIT_S)
        assert (await outcome(a.read("s")))[1] == "trimmed"


@pytest.mark.usefixtures("_no_first_wait")
@async_test
async def test_writer_does_not_wait_for_itself():
    async with cluster(1, FOREVER, max_stream_bytes=LIMIT) as (streams,):
        reader = streams.read("s")
        async with streams.writer("s") as writer, asyncio.timeout(WAIT_S):
            await begin(streams, writer, reader)
            await writer.append("second")
            await anext(reader)
            await append_all(writer)
        assert (await outcome(reader))[1] == "trimmed"
