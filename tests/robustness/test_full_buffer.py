"""Interrupts, cancellation and closing while a message waits in line at a full send buffer."""

import asyncio
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import pytest

from crdtpubsub import ClosedError, ConfigError, Outcome
from crdtpubsub.coordination import request_all
from crdtpubsub.streams import Streams
from tests.robustness.interrupting import SPARED, breaks, check, everywhere, started
from tests.robustness.staging import BUFFER_BYTES, SMALL, staged
from tests.runtime.helpers import hold
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.gaps import GAP
from tests.support.internals import core_of, runtime_of
from tests.support.interrupts import interrupted
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, until

pytestmark = [
    pytest.mark.net,
    # Python itself swallows what comes while it drops a generator that was not run to its end.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NEVER_S = 3600.0

CALLS = {
    "publish": lambda stage: stage.here.publish("room", "it"),
    "send": lambda stage: stage.here.send(stage.ann.address, "it"),
    "confirmed": lambda stage: stage.here.publish("room", "it", confirm=NEVER_S),
    "request": lambda stage: stage.here.request("room", "it", timeout=NEVER_S),
}


@asynccontextmanager
async def staged_with_stalled_peer():
    """A caller has waited for the peer in vain, so its full buffer refuses messages."""
    async with staged(replace(SMALL, resume_s=0.2)) as stage, Streams(stage.there):
        await stage.here.met(1, timeout=WAIT_S)
        stage.fill()
        receipt = await stage.here.publish("room", "it")
        assert receipt.owners == {stage.there.id: Outcome.REFUSED_LAGGING}
        try:
            yield stage
        finally:
            stage.release()


@async_test
async def test_request_all_asks_a_stalled_peer_once_its_buffer_has_room():
    async with staged_with_stalled_peer() as stage:
        asking = asyncio.create_task(request_all(stage.here, "room", "it", timeout=NEVER_S))
        await until(lambda: core_of(stage.here).counters["requests_full"])
        stage.release()
        assert (await message(stage.ann)).data == bytes(BUFFER_BYTES)
        (await message(stage.ann)).reply("done")
        assert [reply.data for reply in (await asking).values()] == ["done"]


@pytest.mark.slow
@async_test
async def test_streams_open_beside_a_stalled_peer():
    async with staged_with_stalled_peer() as stage:
        runtime_of(stage.here).lookups.patience_s = 0.1  # `PATIENT` would wait for 100 s
        async with Streams(stage.here) as streams:
            stage.release()
            async with streams.writer("chat") as writer:
                await writer.append("first")
            assert [entry.data async for entry in streams.read("chat")] == ["first"]


@pytest.mark.parametrize("kind", CALLS)
@async_test
async def test_interrupt_anywhere_on_the_way_into_the_line(kind):
    async with staged() as stage:

        async def at(place):
            stage.fill()
            call = CALLS[kind](stage)
            broken = interrupted(place, partial(started, call), spared=SPARED)
            check(stage.here)
            assert broken or stage.lines
            assert await stage.arrived() in ([[], [GAP], ["it"]] if broken else [["it"]]), place
            call.close()
            return broken

        await everywhere(at)


@async_test
async def test_interrupt_anywhere_in_a_job_that_waits_at_its_owner_for_the_buffer():
    async with staged() as stage:
        jobs = core_of(stage.here).dispatcher.jobs.table.jobs

        async def at(place):
            stage.fill()
            broken = breaks(place, stage.here.publish("jobs", "it"))
            check(stage.here)
            kept = ["it"] * len(jobs)
            assert broken or kept
            assert not stage.lines
            arrived = await stage.arrived()
            if kept and not arrived:  # a later message may overtake a job that has waited
                arrived.append((await message(stage.ann)).data)
                with pytest.raises(TimeoutError):
                    await stage.ann.get(timeout=0)  # finishes the job
            assert arrived == kept, place
            await until(lambda: not jobs)
            return broken

        await everywhere(at)


@pytest.mark.parametrize("kind", ["publish", "request"])
@async_test
async def test_interrupt_anywhere_on_the_way_out_of_the_line(kind):
    """Ctrl-C comes while a cancelled call takes its message back."""
    allowed = [[], ["it"]] if kind == "request" else [[GAP], ["it"], ["it", GAP], [GAP, "it", GAP]]
    async with staged() as stage:

        async def at(place):
            stage.fill()
            started(call := CALLS[kind](stage))

            def cancel():
                with suppress(asyncio.CancelledError):
                    call.throw(asyncio.CancelledError())

            broken = interrupted(place, cancel, spared=SPARED)
            call.close()
            assert await stage.arrived() in allowed, place
            return broken

        await everywhere(at)


@pytest.mark.parametrize("kind", CALLS)
@async_test
async def test_cancelled_call_leaves_the_line_unless_it_is_confirmed(kind):
    taken_back = {"confirmed": ["it"], "request": []}.get(kind, [GAP])
    async with staged() as stage:

        async def attempt(cancelling):
            stage.fill()
            calling = asyncio.create_task(cancelling(CALLS[kind](stage)))
            for _ in range(5):  # it joins the line, and an early cancellation takes effect
                await asyncio.sleep(0)
            arrived, outcome = await stage.arrived(), await calling
            early = not (outcome.place or outcome.late)
            assert arrived == (taken_back if early else ["it"]), outcome

        assert await cancelled_everywhere(attempt) >= 2


async def received_request(stage, worker):
    asking = asyncio.create_task(stage.there.request(worker.address, 1, timeout=WAIT_S))
    return asking, await message(worker)


@async_test
async def test_interrupt_anywhere_in_a_reply_that_waits_in_line():
    async with staged() as stage:
        worker = stage.here.client()

        async def at(place):
            asking, request = await received_request(stage, worker)
            stage.fill()
            broken = interrupted(place, partial(request.reply, "done"), spared=SPARED)
            with suppress(ConfigError):  # it was answered
                request.reply("done")
            assert stage.lines
            assert (await stage.arrived(), (await asking).data) == ([], "done"), place
            return broken

        await everywhere(at)


@async_test
async def test_reply_stays_in_line_if_its_wait_is_cancelled():
    async def wait(replied):
        return await replied

    async with staged() as stage:
        worker = stage.here.client()

        async def attempt(cancelling):
            asking, request = await received_request(stage, worker)
            stage.fill()
            waiting = asyncio.create_task(cancelling(wait(request.reply("done"))))
            for _ in range(5):
                await asyncio.sleep(0)
            assert (await stage.arrived(), (await asking).data) == ([], "done")
            outcome = await waiting
            assert outcome.cancelled or outcome.result is True

        assert await cancelled_everywhere(attempt) >= 2


@async_test
async def test_closing_the_node_ends_every_wait_in_line():
    async with staged() as stage:
        here, there = stage.here, stage.there
        stage.fill()
        calls = {kind: asyncio.create_task(call(stage)) for kind, call in CALLS.items()}
        await until(lambda: len(stage.lines.get(there.id, ())) == len(calls))
        core_of(here).status.limit_close(0.0)
        await here.close()
        async with asyncio.timeout(WAIT_S):
            with pytest.raises(ClosedError):
                await calls.pop("request")
            assert not (await calls.pop("confirmed")).complete
            for receipt in await asyncio.gather(*calls.values()):
                assert (receipt.members, receipt.owners) == (0, {there.id: Outcome.REFUSED_LAGGING})


@async_test
async def test_peers_that_share_the_budget_lose_nothing_in_a_pause():
    config = replace(PATIENT, outboxes_bytes_max=17 * 1024 * 1024)
    async with nodes(3, config=config) as (here, *others):
        lines, sends, data = core_of(here).sender.lines, [], bytes(256 * 1024)
        addresses = [node.client().address for node in others]
        for node in others:
            hold(here, node, held=True)
        counters = core_of(here).counters
        while len(lines) < len(others):
            sends += [asyncio.create_task(here.send(to, data, confirm=WAIT_S)) for to in addresses]
            await asyncio.sleep(0)
        excess_bytes = len(others) * 2 * len(data)
        assert here.stats().counters["outboxes_bytes"] <= config.outboxes_bytes_max + excess_bytes
        for node in others:
            hold(here, node, held=False)
        assert all(receipt.complete for receipt in await asyncio.gather(*sends))
        assert counters["internal_errors"] == 0
