"""Messages that wait for a slow reader, while their node or their caller does something else."""

import asyncio
import gc
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import pytest

from crdtpubsub import ClosedError
from crdtpubsub._protocol.delivery.pacing.lines import CreditWait
from crdtpubsub._util.concurrency.callers import Caller
from tests.robustness.interrupting import SPARED, check, everywhere, started
from tests.runtime.helpers import hold
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, stop_reading, until

pytestmark = [
    pytest.mark.net,
    # Python itself swallows what comes while it drops a generator that was not run to its end.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

MIB = 2**20
SMALL = replace(PATIENT, outbox_bytes_max=MIB, payload_bytes_max=MIB, link_credit_bytes=MIB // 4)
BLOB = bytes(100_000)
COUNT = 150
"""So many blobs exceed the queue, and all that it takes beyond its limit."""


class Stage:
    def __init__(self, here, there, scope, reader):
        self.here, self.there, self.scope, self.reader = here, there, scope, reader
        self.pacing = core_of(here).dispatcher.pacing

    def waiting(self):
        return sum(len(line.waits) for line in [*self.pacing.lines.lines.values()])

    async def line_up(self, **options):
        """Start `COUNT` calls once the reader has given credit."""
        for _ in range(3):
            await self.scope.publish("feed", [None, BLOB])
        await until(lambda: self.pacing.grants.by_queue)
        calls = [self.scope.publish("feed", [n, BLOB], **options) for n in range(COUNT)]
        tasks = [*map(asyncio.create_task, calls)]
        await until(lambda: self.waiting() > COUNT // 2)
        return tasks

    async def read(self):
        numbers = []
        while len(numbers) < COUNT and not self.reader.dropped:
            number, _ = (await message(self.reader)).data
            numbers += [] if number is None else [number]
            await asyncio.sleep(0.003)  # the work
        return numbers


@asynccontextmanager
async def staged():
    async with nodes(2, config=SMALL) as (here, there):
        reader = there.scope("s").client(max_pending_bytes=MIB, overflow="wait")
        scope = here.scope("s")
        await reader.join("feed", wait="all")
        await scope.wait_for("feed", timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)
        await stop_reading(reader)
        yield Stage(here, there, scope, reader)
        assert core_of(here).counters["internal_errors"] == 0


@pytest.mark.parametrize("end", ["close", "drain"])
@async_test
async def test_node_that_ends_keeps_to_the_pace_of_its_reader(end):
    async with staged() as stage:
        calls = await stage.line_up()
        numbers, _ = await asyncio.gather(stage.read(), getattr(stage.here, end)())
        assert numbers == [*range(COUNT)]
        assert {receipt.members for receipt in await asyncio.gather(*calls)} == {1}


@async_test
async def test_close_waits_only_briefly_for_a_reader_that_has_stopped(monkeypatch):
    monkeypatch.setattr("crdtpubsub._protocol.delivery.pacing.service.CLOSING_WAIT_S", 0.1)
    async with staged() as stage:
        calls = await stage.line_up()
        await stage.here.close()
        assert {receipt.members for receipt in await asyncio.gather(*calls)} == {1}
        assert stage.reader.dropped


@async_test
async def test_closing_the_scope_fails_the_calls_that_wait():
    async with staged() as stage:
        calls = await stage.line_up()
        await stage.scope.close()
        results = await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), WAIT_S)
        sent = [n for n, result in enumerate(results) if not isinstance(result, ClosedError)]
        assert len(sent) < COUNT // 2
        received = [(await message(stage.reader)).data[0] for _ in range(3 + len(sent))]
        assert received[3:] == sent


@async_test
async def test_confirmed_calls_keep_their_order():
    async with staged() as stage:
        calls = await stage.line_up(confirm=60)
        receipts = asyncio.gather(*calls)
        numbers = []
        while not receipts.done() or stage.reader.pending:
            with suppress(TimeoutError):
                numbers.append((await stage.reader.get(timeout=0.05)).data[0])
        # A full queue refuses a confirmed message, and the receipt says so.
        assert numbers[3:] == [n for n, receipt in enumerate(await receipts) if receipt.complete]


@async_test
async def test_messages_are_paced_again_after_a_pause_in_which_the_credit_has_lapsed():
    def lift_and_count_waiting():
        """A message that was still on its way starts a new credit, so one call may not do."""
        with core_of(stage.there).lock:
            granter = core_of(stage.there).dispatcher.pacing.granter
            for watched in granter.watched.values():
                granter._lift(watched)  # noqa: SLF001
            core_of(stage.there).perform()
        return stage.waiting()

    async with staged() as stage:
        calls = await stage.line_up()
        hold(stage.here, stage.there, held=True)
        await until(lambda: not lift_and_count_waiting())
        hold(stage.here, stage.there, held=False)
        assert await stage.read() == [*range(COUNT)]
        await asyncio.gather(*calls)


async def use_up_credit(node, *channels):
    """Overfill queues of eight messages."""
    for channel in channels * 12:
        node.publish_nowait(channel, "filler")
    await until(lambda: len(core_of(node).dispatcher.pacing.grants.by_queue) == len(channels))
    for channel in channels:
        node.publish_nowait(channel, "filler")


def keeps_a_wait(lines):
    """Return whether any table of `lines` keeps a waiting call, and so its message, alive."""
    tables = gc.get_referents(lines)
    return any(isinstance(kept, CreditWait) for kept in gc.get_referents(*tables))


@asynccontextmanager
async def without_credit():
    """Yield a node, a function that uses up its credit, and one that reads what has arrived."""
    async with nodes(1) as (node,):
        reader = node.client(max_pending=8, overflow="wait")
        await reader.join("feed")
        await stop_reading(reader)
        pacing = core_of(node).dispatcher.pacing

        async def read():
            last = asyncio.create_task(node.publish("feed", "last"))
            got = []
            while "last" not in got:
                got.append((await message(reader)).data)
            await last
            await until(lambda: not pacing.is_in_use)
            assert not keeps_a_wait(pacing.lines)
            check(node)
            return [data for data in got[:-1] if data != "filler"]

        yield node, partial(use_up_credit, node, "feed"), lambda: asyncio.create_task(read())


@pytest.mark.slow
@pytest.mark.parametrize("way", ["in", "out"])
@async_test
async def test_interrupt_anywhere_on_the_way_into_and_out_of_the_line(way):
    async with without_credit() as (node, fill, arrived):

        async def at(place):
            await fill()
            call = node.publish("feed", "it")

            def cancel():
                with suppress(asyncio.CancelledError):
                    call.throw(asyncio.CancelledError())

            if way == "out":
                assert started(call)
                assert keeps_a_wait(core_of(node).dispatcher.pacing.lines)
            step = partial(started, call) if way == "in" else cancel
            broken = interrupted(place, step, spared=SPARED)
            assert await arrived() in ([[], ["it"]] if broken else [["it"]]), place
            call.close()
            return broken

        await everywhere(at)


@async_test
async def test_cancellation_anywhere_sends_the_message_once():
    async with without_credit() as (node, fill, arrived):

        async def attempt(cancelling):
            await fill()
            calling = asyncio.create_task(cancelling(node.publish("feed", "it")))
            for _ in range(5):  # it joins the line, and an early cancellation takes effect
                await asyncio.sleep(0)
            assert await arrived() == ["it"]
            await calling

        assert await cancelled_everywhere(attempt) >= 2


@async_test
async def test_search_for_cycles_is_bounded_with_many_lines(monkeypatch):
    count = 300
    async with nodes(1) as (node,):
        clients = [node.client(max_pending=8, overflow="wait") for _ in range(count)]
        core = core_of(node)
        lines = core.dispatcher.pacing.lines

        async def send_all(client):
            for number in range(20):
                await node.send(client.address, number)

        sends = [asyncio.create_task(send_all(client)) for client in clients]
        calls = []

        def search_if_all_wait():
            with core.lock, monkeypatch.context() as patch:  # or new credit could end the waits
                if len(lines.lines) < count:
                    return False
                patch.setattr(Caller, "blocks", lambda *_: calls.append(None))
                lines.advance(core.sender.clock() + 1)
                return True

        await until(search_if_all_wait)
        assert 0 < len(calls) < 10 * count
        for client in clients:
            await client.close()
        await asyncio.gather(*sends)


async def subscribed(node, channel):
    return await node.subscribe(channel, max_pending=8, overflow="wait")


@async_test
async def test_queue_paces_although_the_task_that_opened_it_is_gone():
    async with nodes(1) as (node,):
        messages = await asyncio.create_task(subscribed(node, "feed"))
        await use_up_credit(node, "feed")
        gc.collect()
        publishing = asyncio.create_task(node.publish("feed", "it"))
        await until(lambda: core_of(node).dispatcher.pacing.lines._search_at > 0)  # noqa: SLF001
        while (await message(messages)).data != "it":
            pass
        await publishing
        assert node.stats().counters["internal_errors"] == 0


@async_test
async def test_readers_that_await_their_publishing_tasks_do_not_wait_for_each_other():
    async with nodes(1) as (node,), asyncio.timeout(WAIT_S):
        is_filled = asyncio.Event()

        async def work(mine, other):
            async with await subscribed(node, mine):
                await is_filled.wait()
                await asyncio.gather(node.publish(other, "it"))

        working = asyncio.gather(work("a", "b"), work("b", "a"))
        await until(lambda: node.count("a") and node.count("b"))
        await use_up_credit(node, "a", "b")
        is_filled.set()
        await working
        assert node.stats().counters["waited_for_reader"] > 0
