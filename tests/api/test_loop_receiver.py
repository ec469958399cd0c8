"""The fast path in which the event loop receives single messages never loses one."""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from select import select
from time import monotonic
from typing import Final

import pytest
import zmq

from crdtpubsub import Message, Node, Subscription, SyncNode, fast
from crdtpubsub.engine.effects import Noted
from crdtpubsub.runtime.fast import receive as leading
from crdtpubsub.runtime.fast.receive import BUSY_MIN_S, LoopReceiver, _LoopReader
from tests.api.helpers import WAIT_S, held, nodes, until, wait_until
from tests.coroutines import async_test
from tests.internals import core_of, runtime_of
from tests.interrupts import interrupted

pytestmark = [
    pytest.mark.net,
    pytest.mark.skipif(not fast.enabled, reason="a speed-up, which is off"),
]

log: Final = logging.getLogger("crdtpubsub")


@asynccontextmanager
async def led() -> AsyncIterator[tuple[Node, Subscription, LoopReceiver]]:
    """Set up a publisher, and a remote reader whose event loop receives from the socket."""
    async with nodes(2) as (here, there):
        messages = await there.subscribe("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        lead = runtime_of(there).loop_receiver
        await come_to_lead(here, messages, lead)
        yield here, messages, lead


async def come_to_lead(here: Node, messages: Subscription, lead: LoopReceiver) -> _LoopReader:
    """Send and await single messages until the event loop takes over receiving."""
    served = lead._served
    while lead._loop_reader is None or lead._declined or lead._served in (0, served):
        await here.publish("room", "alone")
        assert (await messages.get(timeout=WAIT_S)).data == "alone"
    return lead._loop_reader


@async_test
async def test_a_loop_that_is_blocked_does_not_hold_up_its_node() -> None:
    """The node receives messages and answers peers while the application computes."""
    async with led() as (here, messages, lead):
        began_at = monotonic()
        here.publish_nowait("room", "meanwhile")
        wait_until(lambda: messages.client.pending)  # in the loop's own thread: it is blocked
        assert lead._loop_reader is None
        assert (await messages.get()).data == "meanwhile"
        await come_to_lead(here, messages, lead)
        assert monotonic() - began_at > BUSY_MIN_S / 2


@async_test
async def test_io_thread_receives_long_messages_in_order() -> None:
    async with led() as (here, messages, lead):
        said: list[object] = [1, bytes(50_000), 2, 3]
        for data in said:
            here.publish_nowait("room", data)
        assert [(await messages.get(timeout=WAIT_S)).data for _ in said] == said
        await until(lambda: lead._loop_reader is None)


class Waits(logging.Handler):
    """Hands each record to an event loop, and waits until it was taken there."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.taken: list[str] = []
        self._loop = loop
        self._thread = threading.get_ident()

    def emit(self, record: logging.LogRecord) -> None:
        assert record.thread != self._thread, "the loop would wait for itself"

        async def take() -> None:
            self.taken.append(record.getMessage())

        asyncio.run_coroutine_threadsafe(take(), self._loop).result(WAIT_S)


@pytest.mark.usefixtures("no_log_thread")
@async_test
async def test_log_handler_may_wait_for_the_loop() -> None:
    """The I/O thread logs while the loop may be about to receive."""
    async with led() as (here, messages, _lead):
        core, handler = core_of(messages.client.node), Waits(asyncio.get_running_loop())
        log.addHandler(handler)
        try:
            for number in range(1, 4):
                what = f"strange_{number}"  # the second of a kind is not logged
                core.notes.append(Noted(what, "", "somebody"))
                core.transport.wake()
                here.publish_nowait("room", number)
                assert (await messages.get(timeout=WAIT_S)).data == number
                await until(lambda: len(handler.taken) == number)  # noqa: B023
        finally:
            log.removeHandler(handler)


@async_test
async def test_write_does_not_log_to_handlers_that_wait_for_the_loop() -> None:
    """A call in the loop would wait there for that very loop."""
    async with nodes(1) as (node,):
        core, handler = core_of(node), Waits(asyncio.get_running_loop())
        log.addHandler(handler)
        try:
            for number in range(3):
                core.notes.append(Noted(f"strange_{number}", "", "somebody"))
                await node.join("room", node.client())
                await until(lambda: len(handler.taken) == number + 1)  # noqa: B023
        finally:
            log.removeHandler(handler)


@async_test
async def test_loop_that_receives_leaves_logging_to_another_thread() -> None:
    """A handler that waits for the loop would otherwise wait forever."""
    async with led() as (here, messages, lead):
        there, handler = messages.client.node, Waits(asyncio.get_running_loop())
        log.addHandler(handler)
        level = log.level
        log.setLevel(logging.DEBUG)
        try:
            async with Node("tcp://127.0.0.1:*", name="third", seeds=[there.endpoint]) as third:
                await until(lambda: any("n1: node third" in line for line in handler.taken))
                await third.converged(timeout=WAIT_S)
                await come_to_lead(here, messages, lead)
            await until(lambda: any(re.match("n1: .*third.* left", s) for s in handler.taken))
            with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
                stranger.connect(there.endpoint)
                await come_to_lead(here, messages, lead)
                stranger.send(b"garbage")
                await until(lambda: any("n1: dropped a frame" in line for line in handler.taken))
        finally:
            log.setLevel(level)
            log.removeHandler(handler)


class Slow(logging.Handler):
    """A log handler that simulates a slow disk."""

    def __init__(self) -> None:
        super().__init__()
        self.began, self.may_end = threading.Event(), threading.Event()

    def emit(self, _record: logging.LogRecord) -> None:
        self.began.set()
        self.may_end.wait(WAIT_S)


@pytest.mark.usefixtures("no_log_thread")
@async_test
async def test_busy_io_thread_does_not_slow_down_the_loop() -> None:
    async with led() as (here, messages, lead):
        core, handler = core_of(messages.client.node), Slow()
        eye = await come_to_lead(here, messages, lead)
        log.addHandler(handler)
        try:
            core.notes.append(Noted("strange", "", "somebody"))
            core.transport.wake()
            await until(handler.began.is_set)
            await here.publish("room", "meanwhile")
            wait_until(lambda: select([eye.fd], [], [], 0.0)[0])
            async with asyncio.timeout(2.0):
                for _ in range(1000):
                    await asyncio.sleep(0)
            handler.may_end.set()
            assert (await messages.get(timeout=WAIT_S)).data == "meanwhile"
        finally:
            handler.may_end.set()
            log.removeHandler(handler)


@async_test
async def test_a_loop_that_serves_for_long_is_no_longer_taken_for_busy() -> None:
    """Otherwise each pause of the machine would double the loop's backoff, up to a minute."""
    async with led() as (here, messages, lead):
        lead._busy_s = 2 * BUSY_MIN_S  # it was blocked before
        began_at = monotonic()
        while lead._busy_s > BUSY_MIN_S:
            assert monotonic() - began_at < WAIT_S
            await come_to_lead(here, messages, lead)
        assert monotonic() - began_at > BUSY_MIN_S


@async_test
async def test_unused_loop_stops_receiving_for_the_node() -> None:
    async with led() as (_, _messages, lead):
        await until(lambda: lead._loop_reader is None)


def _received(lead: LoopReceiver, loop: asyncio.AbstractEventLoop, eye: _LoopReader) -> None:
    """Run the event loop's receive callbacks in order."""
    lead._readable(loop, eye)
    lead._settle()


@async_test
async def test_interrupt_in_a_receiving_loop_loses_at_most_one_message() -> None:
    async with led() as (here, messages, lead):
        core, loop = core_of(messages.client.node), asyncio.get_running_loop()
        place, broken = 0, True
        while broken:
            eye = await come_to_lead(here, messages, lead)
            loop.remove_reader(eye.fd)  # called by hand, so as to break into it
            here.publish_nowait("room", place)
            wait_until(core.transport.has_frames)
            received = partial(_received, lead, loop, eye)
            broken = interrupted(place, received, spared=frozenset({"recover", "wake_all"}))
            lead._declined = True
            await here.publish("room", "after")
            got: list[object] = []
            while not got or got[-1] != "after":
                got.append((await messages.get(timeout=WAIT_S)).data)
            assert got in ([place, "after"], ["after"])
            place += 1
        assert place > 10
        counters = messages.client.node.stats().counters
        assert counters.get("publications_lost", 0) <= place


def test_a_loop_that_ended_is_not_waited_for() -> None:
    """`async_to_sync` runs each call in a loop of its own; nor does a file stay open."""
    before = held()
    with SyncNode("tcp://127.0.0.1:*") as here:
        there = Node("tcp://127.0.0.1:*", seeds=[here.endpoint])

        async def begin() -> Subscription:
            await there.start()
            messages = await there.subscribe("room")
            here.wait_for("room", 1, timeout=WAIT_S)
            while runtime_of(there).loop_receiver._loop_reader is None:
                here.publish("room", "alone")
                await messages.get(timeout=WAIT_S)
            return messages

        async def end(messages: Subscription) -> None:
            item = await messages.get(timeout=WAIT_S)
            assert isinstance(item, Message)
            assert item.data == "later"
            await there.close()

        messages = asyncio.run(begin())
        here.publish("room", "later")
        asyncio.run(end(messages))
    wait_until(lambda: held() == before)


@pytest.mark.parametrize("closed", [True, False])
def test_stopped_loop_is_not_asked_to_receive_again_and_again(
    closed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node is used in a second loop while the first one still exists."""
    monkeypatch.setattr(leading, "IDLE_CHECKS_MAX", 2)
    first = asyncio.new_event_loop()
    with SyncNode("tcp://127.0.0.1:*") as here:
        there = Node("tcp://127.0.0.1:*", seeds=[here.endpoint])

        async def begin() -> Subscription:
            await there.start()
            return await there.subscribe("room")

        async def hear(messages: Subscription) -> None:
            here.wait_for("room", 1, timeout=WAIT_S)
            lead, core = runtime_of(there).loop_receiver, core_of(there)

            async def say_until(holds: Callable[[], object]) -> None:
                async with asyncio.timeout(WAIT_S):
                    while not holds():
                        here.publish("room", "alone")
                        await messages.get(timeout=WAIT_S)
                        await until(lambda: core.sleeping)

            if closed:
                await say_until(lambda: lead._loop() is None)
                assert lead._busy_s == BUSY_MIN_S
            else:
                await say_until(lambda: lead._busy_s > BUSY_MIN_S)  # it was blocked
                lead._lend_at = 0.0
                await say_until(lambda: lead._loop_reader)
                await until(lambda: lead._loop_reader is None)  # nothing came
                assert lead._busy_s > BUSY_MIN_S
            await there.close()

        messages = first.run_until_complete(begin())
        if closed:
            first.close()
        asyncio.run(hear(messages))
    first.close()
