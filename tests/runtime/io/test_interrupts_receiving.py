"""A `KeyboardInterrupt` at each point of an event loop that receives loses no message silently."""

import asyncio
from functools import partial
from select import select

import pytest

from crdtpubsub import Receipt, UnreachableError
from tests.conftest import NIGHTLY
from tests.robustness.interrupting import SPARED, check
from tests.runtime.io.lending import loop_receiving
from tests.support.coroutines import async_test
from tests.support.gaps import GAP, Log
from tests.support.internals import open_questions
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, at_once, until, wait_until
from tests.support.staged_nodes import lend_to_loop

pytestmark = pytest.mark.net


def fd_of(loan):
    (fd,) = loan.sources
    return fd


def source_of(loan):
    return loan.sources[fd_of(loan)]


@async_test
async def test_interrupt_in_a_receiving_loop_loses_at_most_one_message(caplog):
    async with loop_receiving() as (here, messages, receiver):
        loop = asyncio.get_running_loop()
        place, broken = 0, True
        while broken:
            reader = await lend_to_loop(here, messages, receiver)
            loop.remove_reader(fd_of(reader))  # called by hand, so as to break into it
            here.publish_nowait("room", place)
            wait_until(reader.has_frames)
            received = partial(receiver._readable, loop, reader, source_of(reader))
            broken = interrupted(place, received, spared=frozenset({"recover", "wake_all"}))
            receiver._declined = True
            await here.publish("room", "after")
            got = []
            while not got or got[-1] != "after":
                got.append((await messages.get(timeout=WAIT_S)).data)
            assert got in ([place, "after"], ["after"])
            place += 1
        assert place > 10
        counters = messages.client.node.stats().counters
        assert counters.get("publications_lost", 0) <= place
        await until(lambda: "KeyboardInterrupt while receiving; clients may have" in caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["message", "confirmed", "request", "answer", "reply"])
@async_test
async def test_interrupt_while_the_loop_receives_is_reported_and_ends_every_call(kind):
    """The message may be lost, but never silently, and a call waits at most for its timeout."""
    async with loop_receiving() as (here, messages, receiver):
        there, loop, seen = messages.client.node, asyncio.get_running_loop(), Log()
        caller, callee = (there, here) if kind in ("answer", "reply") else (here, there)
        ann = callee.client(on_gap=seen.gap)
        call = partial(caller.send, ann.address, confirm=None if kind == "message" else 1.0)
        if kind in ("request", "reply"):
            call = partial(caller.request, ann.address, timeout=1.0)
        calls, lost, broken = [], set(), True

        def read():
            seen.append((item := at_once(ann.get())).data)
            if item.wants_reply:
                item.reply(item.data)

        while broken:
            reader, place = await lend_to_loop(here, messages, receiver), len(calls)
            loop.remove_reader(fd_of(reader))  # called by hand, so as to break into it
            seen.clear()
            calls.append(asyncio.create_task(call(place)))
            await asyncio.sleep(0)
            if kind == "reply":
                await until(lambda: ann.pending)
                read()
            select([fd_of(reader)], [], [], 0.1)
            received = partial(receiver._read, loop, reader, source_of(reader).read)
            broken = interrupted(place, received, spared=SPARED)
            broken |= receiver._loan is not reader or not (seen or ann.pending)  # missed it
            receiver._declined = True
            (await caller.send(ann.address, "after", confirm=WAIT_S)).check()
            while "after" not in seen:
                read()
            assert seen.count(place) == 1 or seen == [GAP, "after"], place
            lost |= {place} - {*seen}
            check(there)
        assert len(calls) > 10
        async with asyncio.timeout(WAIT_S):
            results = await asyncio.gather(*calls, return_exceptions=True)
        for place, result in enumerate(results):
            if isinstance(result, Receipt):
                assert not result.owners[callee.id].refused, place
            elif isinstance(result, UnreachableError):
                assert place in lost
            else:
                assert isinstance(result, TimeoutError) or result.data == place
        await until(lambda: not open_questions(caller))


@pytest.mark.slow
@async_test
async def test_interrupt_while_the_loop_receives_a_removal_leaves_one_exit():
    async with loop_receiving() as (here, messages, receiver):
        there, loop = messages.client.node, asyncio.get_running_loop()
        for place in range(400 if NIGHTLY else 70):
            async with there.client() as client:
                await client.join("hall")
                (member,) = await here.wait_for("hall", 1, timeout=WAIT_S)
                reader = await lend_to_loop(here, messages, receiver)
                await here.leave("hall", member)
                select([fd_of(reader)], [], [], 0.5)
                received = partial(receiver._readable, loop, reader, source_of(reader))
                interrupted(place, received, spared=frozenset({"recover", "wake_all"}))
                await until(lambda: not there.count("hall"))
                assert client.pending == 1, place
