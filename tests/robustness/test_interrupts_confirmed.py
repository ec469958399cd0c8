"""A KeyboardInterrupt at every point of a confirmed publication to another node.

No call hangs, no message arrives twice, and the sender keeps no pending state.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

import pytest

from crdtpubsub import Message, Receipt, SyncClient, SyncNode
from crdtpubsub._protocol.delivery.driver import Waiter
from crdtpubsub._transport.zmq import ZmqTransport
from crdtpubsub._util.concurrency.threads import run
from tests.robustness.interrupting import PLACES_MIN, SPARED, check, started
from tests.support.coroutines import async_test
from tests.support.internals import (
    core_of,
    node_of,
    open_questions,
)
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, at_once, wait_until

pytestmark = [
    pytest.mark.net,
    # Python itself swallows what comes while it drops a generator that was not run to its end.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

Ask = Callable[[int], Coroutine[Any, Any, Receipt]]


class RemoteStage:
    """A node to interrupt, with local and remote clients, some of them in queue groups."""

    def __init__(self, here: SyncNode, there: SyncNode) -> None:
        self.here, self.there = here, there
        self.one, self.two = there.client("one"), there.client("two")
        self.one.join("room")
        self.two.join("room")
        self.two.join("work", queue="workers")
        self.own = here.client("own")
        self.own.join("own work", queue="workers")
        here.wait_for("room", 2, timeout=WAIT_S)
        here.wait_for("work", 1, timeout=WAIT_S)
        self.node = node_of(here)
        self.core = core_of(here)
        self.may_come_late: set[object] = set()  # jobs that the recovery lends, once at most

    def asks(self) -> dict[str, tuple[Ask, tuple[SyncClient, ...]]]:
        """Provide each kind of confirmed call, with its recipients."""
        node, one = self.node, self.one.address
        member = next(m for m in node.members("room") if m.id == "one")
        return {
            "publish": (
                lambda n: node.publish("room", n, confirm=WAIT_S),
                (self.one, self.two),
            ),
            "publish to a group": (
                lambda n: node.publish("work", n, confirm=WAIT_S),
                (self.two,),
            ),
            "publish to a group of this node": (
                lambda n: node.publish("own work", n, confirm=WAIT_S),
                (self.own,),
            ),
            "send to a client": (lambda n: node.send(one, n, confirm=WAIT_S), (self.one,)),
            "send to a member": (lambda n: node.send(member, n, confirm=WAIT_S), (self.one,)),
        }

    def verify(self, place: int, who: tuple[SyncClient, ...], *, broken: bool) -> None:
        """Check that the node still works and keeps no pending state for the message."""
        check(self.node)
        for client in who:
            receipt = self.here.send(client.address, "next", confirm=WAIT_S)
            assert receipt.clients == {client.address.node: 1}, (place, receipt)
        wait_until(lambda: not open_questions(self.node))
        transport = self.core.transport
        assert isinstance(transport, ZmqTransport)
        wait_until(lambda: not transport._sleep._awake)  # the I/O thread can now be woken
        for client in who:
            got = [self.data(client) for _ in range(client.pending)]
            assert got.count("next") == 1, (place, got)
            assert got.count(place) in ((0, 1) if broken else (1,)), (place, got)
            late = self.may_come_late.intersection(got)
            self.may_come_late -= late
            assert len(got) == 1 + got.count(place) + len(late), (place, got)
            if place not in got and self.core.dispatcher.jobs.table.jobs:
                self.may_come_late.add(place)

    def end(self) -> None:
        """Check that the node still sends, and can close."""
        assert self.here.send(self.one.address, "last", confirm=WAIT_S).clients
        self.here.drain(timeout=WAIT_S)

    @staticmethod
    def data(client: SyncClient) -> object:
        """Return the data of the next message."""
        item = client.get(timeout=WAIT_S)
        assert isinstance(item, Message)
        return item.data


@contextmanager
def remote_stage() -> Iterator[RemoteStage]:
    """Two nodes that know each other."""
    with (
        SyncNode("tcp://127.0.0.1:*", name="here", seeds=[]) as here,
        SyncNode(name="there", seeds=[here.endpoint]) as there,
    ):
        wait_until(lambda: all(sum(p.linked for p in n.peers()) == 1 for n in (here, there)))
        yield RemoteStage(here, there)


@pytest.mark.slow
@pytest.mark.parametrize(
    "what",
    [
        "publish",
        "publish to a group",
        "publish to a group of this node",
        "send to a client",
        "send to a member",
    ],
)
def test_interrupt_anywhere_in_a_confirmed_message(what: str) -> None:
    """From its first line to its return, the wait for the answer included."""
    with remote_stage() as stage:
        ask, who = stage.asks()[what]
        for place in count():
            call = ask(place)
            broken = interrupted(place, lambda: run(call), spared=SPARED)  # noqa: B023
            call.close()
            stage.verify(place, who, broken=broken)
            if not broken:
                break
        assert place > PLACES_MIN
        stage.end()


@async_test
async def test_interrupt_anywhere_in_a_confirmed_asyncio_call() -> None:
    """Until it suspends, and after it is resumed: in between the event loop runs."""
    with remote_stage() as stage:
        ask, who = stage.asks()["publish"]
        for place in count():
            call = ask(place)
            broken = interrupted(place, lambda: started(call), spared=SPARED)  # noqa: B023
            call.close()
            stage.verify(place, who, broken=True)  # it was not waited for
            if not broken:
                break
        assert place > PLACES_MIN
        for later in count():
            call = ask(place + later)
            while (waits_for := started(call)) is None:  # answered before it had looked
                stage.verify(place + later, who, broken=False)
                call = ask(place + later)
            woken = asyncio.Event()
            waits_for.add_done_callback(lambda _, woken=woken: woken.set())
            await woken.wait()
            broken = interrupted(later, lambda: at_once(call), spared=SPARED)  # noqa: B023
            call.close()
            stage.verify(place + later, who, broken=False)  # it was answered
            if not broken:
                break
        assert later
        stage.end()


def test_interrupt_while_waking_waiters_forgets_none() -> None:
    """A wake-up for another thread is taken from the list before it is delivered."""
    with SyncNode() as node:
        core, place, broken = core_of(node), 0, True
        node.close()  # or the I/O thread may deliver the wake-ups first
        while broken:
            woken_names: list[str] = []
            tickets = [Waiter(), Waiter()]
            for ticket, name in zip(tickets, ("one", "two"), strict=True):
                ticket.bell.subscribe(partial(woken_names.append, name))
            with core.lock:
                for ticket in tickets:
                    core._driver.wake(ticket)
            broken = interrupted(
                place, lambda: core.wakeups.run_deferred(wake=False), spared=SPARED
            )
            if broken:
                core.wake_all()
            wait_until(lambda: {*woken_names} == {"one", "two"})  # noqa: B023
            place += 1
        assert place > 5


def test_interrupt_in_a_wake_up_allows_the_next_wake_up() -> None:
    """A flag that is set before its byte is sent would suppress all later wake-ups."""
    transport = ZmqTransport()
    place, broken = 0, True
    while broken:
        broken = interrupted(place, transport.wake)
        transport.wake()
        before_s = time.monotonic()
        transport.poll(WAIT_S)
        assert time.monotonic() < before_s + WAIT_S / 2, place
        place += 1
    assert place > 3
    transport.close()
