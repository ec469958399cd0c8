"""A process that is busy or briefly paused stays listed. After a long pause, it is listed again."""

import asyncio
import signal
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest

from crdtpubsub import Outcome
from tests.contract.membership.helpers import assert_no_change, begun
from tests.contract.watching import change, ids
from tests.support.coroutines import async_test
from tests.support.faults import shorten_absent_wait
from tests.support.nodes import WAIT_S, joined, message, nodes, until, until_raises
from tests.support.processes.cluster import Cluster, equals, suspend

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]


@asynccontextmanager
async def beside_a_process(count):
    """Yield a process with the member "reader" of "room", and `count` nodes of this process."""
    async with (
        Cluster() as cluster,
        nodes(count, bind="tcp://127.0.0.1:*", insecure=True) as others,
    ):
        process = await cluster.start("process", seeds=[others[0].endpoint])
        await process.join("room", "reader")
        await equals(process.linked, {node.id for node in others})
        for node in others:
            await node.wait_for("room", timeout=WAIT_S)
            await node.met(count, timeout=WAIT_S)
        yield process, *others


@contextmanager
def paused(process):
    suspend(process.pid)
    try:
        yield
    finally:
        if process.running:
            process.signal(signal.SIGCONT)


def nightly(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


@pytest.mark.parametrize(
    ("work", "options"),
    [
        ("stall", {"burn": False}),
        nightly("stall", {"burn": True}),
        nightly("compute", {"threads": 8}),
    ],
    ids=["blocked loop", "busy loop", "eight busy threads"],
)
@async_test
async def test_busy_application_stays_listed(work, options):
    async with beside_a_process(2) as (process, *others):
        watches = [await begun(node.watch("room")) for node in others]
        await process.ask(work, seconds=5.0, **options)
        for watch in watches:
            await assert_no_change(watch)
        assert await process.ask("downs") == 0
        assert work == "compute" or not (await process.ask("stats")).get("refuted")


@pytest.mark.parametrize("seconds", [4, nightly(20)])
@async_test
async def test_messages_published_after_a_pause_are_delivered(seconds):
    async with beside_a_process(1) as (process, node):
        ann = await joined(node, "ann", "news")
        ask = partial(process.ask, "publish_after_pause", channel="news", patience_s=60)
        assert await ask(seconds=seconds) == 1
        assert [(await message(ann)).data for _ in range(2)] == ["plain", "confirmed"]
        assert await process.ask("downs") == 0


# T05 of Phoenix.Tracker
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_publisher_waits_through_a_long_pause_and_the_members_reappear():
    count, size_bytes = 400, 65_536  # more than the send buffer holds

    async def flood():
        return [await here.publish("room", bytes(size_bytes)) for _ in range(count)]

    async def bytes_read():
        return (await process.ask("stats"))["bytes_read"]

    async with beside_a_process(2) as (process, here, third):
        watch = await begun(third.watch("room"))
        with paused(process):
            await until_raises(
                TimeoutError,
                "not converged with process after",
                lambda: here.converged(timeout=0.2),
            )
            flooding = asyncio.create_task(flood())
            hidden = await watch.get(timeout=2 * WAIT_S)
            assert (ids(hidden.left), hidden.cause) == (["reader"], "node_down")
            assert not flooding.done()
        back = await change(watch)
        assert (back.joined, back.cause) == (hidden.left, "node_up")
        assert {receipt.owners[process.id] for receipt in await flooding} == {Outcome.QUEUED}
        await equals(bytes_read, count * size_bytes)
        assert here.stats().counters["dropped_publications"] == 0


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_wait_at_a_full_buffer_ends_when_the_paused_peer_is_killed(monkeypatch):
    shorten_absent_wait(monkeypatch, 1000)  # so only the kill can end it

    async def flood():
        for _ in range(40):
            await here.publish("room", bytes(2**20))

    async with beside_a_process(2) as (process, here, _):
        with paused(process):
            # A down peer has ended at its first refusal. That of a suspect needs a confirmation.
            await until(lambda: not here.count("room"), timeout=2 * WAIT_S)
            flooding = asyncio.create_task(flood())
            await asyncio.wait([flooding], timeout=0.5)
            assert not flooding.done()
            await process.kill()
        await asyncio.wait_for(flooding, WAIT_S)
