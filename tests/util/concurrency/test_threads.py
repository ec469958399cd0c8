"""Threads that wait in the blocking API: wake-ups, signals and interrupts."""

import _thread
import asyncio
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import ClosedError, Exit, Snapshot, SyncNode
from crdtpubsub._runtime.operations.lookups import Lookups
from crdtpubsub._util.concurrency.threads import run
from tests.support.internals import expecting, mailbox_of, node_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, in_a_child, wait_until

pytestmark = pytest.mark.net


def test_readers_in_many_threads_end_when_the_node_closes():
    with SyncNode() as node:
        client = node.client()
        watch, events = node.watch("room"), node.events()
        assert next(watch) == Snapshot(())
        calls = [
            client.get,
            lambda: list(client),
            lambda: list(watch),
            lambda: list(events),
            lambda: node.wait_for("room"),
            lambda: list(node.subscribe("other")),
        ]
        with ThreadPoolExecutor(len(calls)) as pool:
            running = [pool.submit(call) for call in calls]
            wait_until(lambda: len(mailbox_of(client).bell) == 2)
            wait_until(lambda: node.count("other"))
            wait_until(lambda: expecting(node_of(node)))
            node.close()
            ends = [done.exception(WAIT_S) for done in running]
    # The single reads raise, and the iterations just end.
    assert [end and type(end) for end in ends] == [ClosedError, None, None, None, ClosedError, None]


def test_foreign_coroutine_is_rejected():
    async def suspends():
        await asyncio.sleep(0)

    with pytest.raises(AssertionError, match="other means"):
        run(suspends())


def test_interrupt_anywhere_in_a_get_loses_nothing():
    with SyncNode() as node:
        client = node.client()
        client.join("room")
        got = []

        def take():
            got[:] = [client.get(timeout=WAIT_S)]

        place = 0
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # a coroutine that had not begun
            while True:
                node.publish("room", place)
                got.clear()
                broken = interrupted(place, take)
                there = [item.data for item in got]
                there += [client.get(timeout=0).data for _ in range(client.pending)]
                assert there == [place]
                assert (client.pending, client.pending_bytes) == (0, 0)
                if not broken:
                    break
                place += 1
        assert place >= 8


def test_interrupt_in_a_read_loses_neither_messages_nor_exits():
    with SyncNode() as node:
        place, broken = 0, True
        while broken:
            messages = node.subscribe("a", "b")
            node.publish("a", 1)
            node.del_channel("a")
            node.publish("b", 2)
            node.del_channel("b")
            got = []

            def take():
                got[:] = messages.get_many()  # noqa: B023

            with warnings.catch_warnings():
                warnings.simplefilter("ignore", RuntimeWarning)  # a coroutine that had not begun
                broken = interrupted(place, take, spared=frozenset({"recover", "wake_all"}))
            while len(got) < 2:
                got += messages.get_many(timeout=WAIT_S)
            with pytest.raises(ClosedError):
                messages.get(timeout=WAIT_S)
            assert [message.data for message in got] == [1, 2]
            assert messages.exits == [Exit("a", "removed"), Exit("b", "removed")]
            place += 1
        assert place > 10


def test_signal_that_does_not_wake_the_thread_still_ends_a_wait():
    """`interrupt_main` only marks the signal, as one does that arrives just before the wait."""
    with SyncNode() as node, node.client() as client:
        timer = threading.Timer(0.2, _thread.interrupt_main)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            timer.start()
            client.get()
        timer.join()


def test_watches_and_events_raise_an_error_in_a_forked_child(monkeypatch):
    """Another thread is reading the watch, so the child inherits a lock that stays held."""
    read_feed, is_reading, has_forked = Lookups.read_feed, threading.Event(), threading.Event()

    def read_slowly(*arguments):
        is_reading.set()
        has_forked.wait(3 * WAIT_S)
        return read_feed(*arguments)

    monkeypatch.setattr(Lookups, "read_feed", read_slowly)
    with SyncNode() as node, ThreadPoolExecutor(1) as pool:
        watch, events = node.watch(), node.events()
        first = pool.submit(next, watch)
        assert is_reading.wait(WAIT_S)
        raised = in_a_child([watch.__next__, events.__next__, lambda: next(node.events())])
        has_forked.set()
        assert (raised, first.result()) == (3 * ["ForkedError"], Snapshot(()))
