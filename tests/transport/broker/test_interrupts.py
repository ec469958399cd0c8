"""Interrupts, signal handlers and finalizers inside a caller's use of the broker's connection."""

import asyncio
import threading
from functools import partial
from select import select

import pytest

from tests.robustness.interrupting import SPARED
from tests.support.coroutines import async_test
from tests.support.gaps import GAP, Log
from tests.support.internals import core_of, engine_of, runtime_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, until
from tests.transport.broker.helpers import loop_receiving, only

pytestmark = pytest.mark.net


@only("redis")
@async_test
async def test_interrupt_in_a_write_is_raised_and_loses_nothing_else(broker):
    async with loop_receiving(broker.url) as (here, messages, _):
        core, place, broken = core_of(here), 0, True
        (endpoint,) = core.sender.links
        while broken:
            await until(lambda: here.connected)
            send = partial(core.transport.send_asleep, endpoint, b"\xc5p")
            broken = interrupted(place, send, spared=frozenset({"fail_in_caller"}))
            await here.publish("room", place)
            assert (await messages.get(timeout=WAIT_S)).data == place
            place += 1
        assert place > 5


@pytest.mark.slow
@only("nats")
@async_test
async def test_interrupt_in_a_read_loses_nothing_in_silence(broker):
    async with loop_receiving(broker.url) as (here, messages, lend):
        there, loop, seen = messages.client.node, asyncio.get_running_loop(), Log()
        ann, receiver = there.client(on_gap=seen.gap), runtime_of(there).loop_receiver
        place, broken = 0, True
        while broken:
            loan = await lend()
            ((fd, source),) = loan.sources.items()
            loop.remove_reader(fd)  # called by hand, so as to break into it
            await here.send(ann.address, place)
            select([fd], [], [], 0.1)
            read = partial(source.read, receiver._unhandled, 4096)
            broken = interrupted(place, read, spared=SPARED | {"fail_in_caller"})
            receiver._declined = True
            await here.send(ann.address, "after")
            while "after" not in seen:
                seen.add([await ann.get(timeout=WAIT_S)])
            assert [x for x in seen if x != GAP] == [place, "after"]
            seen.clear()
            place += 1
        assert place > 5


async def lend_forever(lend):
    while True:
        await lend()


@only("nats")
@async_test
async def test_node_that_closes_right_after_an_interrupted_write_says_goodbye(broker, monkeypatch):
    class Interrupt(BaseException):
        pass

    def interrupt(*_):
        raise Interrupt

    async with loop_receiving(broker.url) as (here, messages, lend):
        monkeypatch.setattr(core_of(here).transport._client.outbound, "send_now", interrupt)
        with pytest.raises(Interrupt):
            await lend_forever(lend)
        await here.close()
        await until(lambda: here.id in engine_of(messages.client.node).cluster.former.left)


@only("nats")
@async_test
async def test_caller_does_not_wait_for_the_connection(broker):
    """Its holder may be in a finalizer that waits for the node's lock, which the caller has."""
    async with loop_receiving(broker.url) as (here, messages, _):
        core, has_it, published = core_of(here), threading.Event(), threading.Event()

        def hold():
            with core.transport._lock:
                has_it.set()
                published.wait(WAIT_S)

        await until(lambda: core.wakeups.sleeping)
        (holder := threading.Thread(target=hold)).start()
        has_it.wait(WAIT_S)
        here.publish_nowait("room", "parked")
        assert holder.is_alive()
        published.set()
        holder.join()
        assert (await messages.get(timeout=WAIT_S)).data == "parked"
