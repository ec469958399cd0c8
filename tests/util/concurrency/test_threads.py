"""Threads that wait in the blocking API: wake-ups, signals and interrupts."""

import _thread
import asyncio
import signal
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import ClosedError, Exit, ForkedError, Message, Node, Snapshot, SyncClient, SyncNode
from crdtpubsub._util.concurrency.threads import run
from tests.contract.helpers import data, of, pair
from tests.support.internals import expecting, mailbox_of, node_of, reader_of
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, in_a_child, wait_until

pytestmark = pytest.mark.net


def test_blocking_get_returns_a_message_of_another_thread() -> None:
    with pair() as (one, two):
        client = one.client()
        client.join("room")
        two.wait_for("room", timeout=WAIT_S)
        with ThreadPoolExecutor(1) as pool:
            reader = pool.submit(client.get)
            wait_until(lambda: len(mailbox_of(client).bell))  # it waits
            two.publish("room", "now")
            assert data(reader.result(WAIT_S)) == "now"
        assert not len(mailbox_of(client).bell)  # and is forgotten


def test_readers_in_many_threads_end_when_the_node_closes() -> None:
    with SyncNode(seeds=["tcp://127.0.0.1:1"]) as node:
        client = node.client()
        watch, events = node.watch("room"), node.events()
        assert next(watch) == Snapshot(())
        calls: list[Callable[[], object]] = [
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
    assert [type(end) for end in ends] == [
        ClosedError,
        type(None),
        type(None),
        type(None),
        ClosedError,
        type(None),
    ]


def test_signal_handler_may_run_a_loop_during_a_blocking_wait() -> None:
    """The thread is blocked, but asyncio calls in the handler must not be."""
    saw: list[object] = []

    async def asks(node: Node) -> None:
        client = node.client("other")
        reader = asyncio.create_task(client.get(timeout=WAIT_S))  # would never let go of the loop
        await asyncio.sleep(0)
        await client.join("room")
        await node.publish("room", "from the handler")
        saw.append(data(await reader))

    with SyncNode(seeds=["tcp://127.0.0.1:1"]) as node:
        client = node.client("waits")
        client.join("room")
        before = signal.signal(signal.SIGUSR1, lambda *_: asyncio.run(asks(node_of(node))))
        try:
            thread = threading.Thread(target=when_it_waits, args=(client, signal.SIGUSR1))
            thread.start()
            assert data(client.get(timeout=WAIT_S)) == "from the handler"
            thread.join()
        finally:
            signal.signal(signal.SIGUSR1, before)
    assert saw == ["from the handler"]


def when_it_waits(client: SyncClient, what: signal.Signals) -> None:
    wait_until(lambda: len(mailbox_of(client).bell))
    signal.pthread_kill(threading.main_thread().ident or 0, what)


def test_foreign_coroutine_is_rejected() -> None:
    async def suspends() -> None:
        await asyncio.sleep(0)

    with pytest.raises(AssertionError, match="other means"):
        run(suspends())


def test_interrupt_anywhere_in_a_get_loses_nothing() -> None:
    with SyncNode(seeds=["tcp://127.0.0.1:1"]) as node:
        client = node.client()
        client.join("room")
        got: list[Message | Exit] = []

        def take() -> None:
            got[:] = [client.get(timeout=WAIT_S)]

        place = 0
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # a coroutine that had not begun
            while True:
                node.publish("room", place)
                got.clear()
                broken = interrupted(place, take)
                there = [data(item) for item in got]
                there += [data(client.get(timeout=0)) for _ in range(client.pending)]
                assert there == [place]
                assert (client.pending, client.pending_bytes) == (0, 0)
                if not broken:
                    break
                place += 1
        assert place >= 8


def test_interrupt_in_a_read_loses_neither_messages_nor_exits() -> None:
    with SyncNode() as node:
        place, broken = 0, True
        while broken:
            messages = node.subscribe("a", "b")
            node.publish("a", 1)
            node.del_channel("a")
            node.publish("b", 2)
            node.del_channel("b")
            got: list[Message] = []

            def take() -> None:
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


def test_signal_that_does_not_wake_the_thread_still_ends_a_wait() -> None:
    """`interrupt_main` only marks the signal, as one does that arrives just before the wait."""
    with SyncNode() as node, node.client() as client:
        timer = threading.Timer(0.2, _thread.interrupt_main)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            timer.start()
            client.get()
        timer.join()


def test_control_c_leaves_a_get_at_once_and_loses_nothing() -> None:
    script = """
        import os, signal, threading, time
        from crdtpubsub import SyncNode
        from tests.support.internals import expecting, mailbox_of
        with SyncNode("tcp://127.0.0.1:*") as node:
            client = node.client()
            client.join("room")
            def interrupt(is_waiting):
                while not is_waiting():
                    time.sleep(0.001)
                os.kill(os.getpid(), signal.SIGINT)
            threading.Thread(target=interrupt, args=(lambda: len(mailbox_of(client).bell),)).start()
            try:
                client.get()
            except KeyboardInterrupt:
                print("left")
            node.publish("room", "still running")
            print(client.get(timeout=5).data)
            threading.Thread(target=interrupt, args=(lambda: expecting(node),)).start()
            try:
                node.wait_for("nobody")
            except KeyboardInterrupt:
                print("left again")
        print("closed")
    """
    assert of(script) == ["left", "still running", "left again", "closed"]


def test_watches_and_events_raise_an_error_in_a_forked_child() -> None:
    with SyncNode(seeds=["tcp://127.0.0.1:1"]) as node:
        watch, events = node.watch(), node.events()
        assert next(watch) == Snapshot(())
        calls: list[Callable[[], object]] = [
            lambda: next(watch),
            lambda: next(events),
            lambda: next(node.events()),
        ]
        with reader_of(watch)._working:  # as a thread that is at an item has it
            assert in_a_child(calls) == [ForkedError.__name__] * len(calls)
