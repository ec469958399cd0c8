"""The blocking API with scripts, threads, executors, running loops, forks and interrupts."""

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from crdtpubsub import (
    Change,
    ClosedError,
    ConfigError,
    ForkedError,
    Node,
    Outcome,
    PeerUp,
    Snapshot,
    SyncClient,
    SyncEvents,
    SyncNode,
    SyncWatch,
)
from tests.contract.helpers import data, of, pair, python
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, forked, in_a_child, wait_until
from tests.support.systems import WINDOWS

pytestmark = pytest.mark.net

THREADS = 20
EACH = 50


def test_from_env_of_a_subclass(monkeypatch: pytest.MonkeyPatch) -> None:
    class Mine(SyncNode):
        pass

    monkeypatch.setenv("CRDTPUBSUB_NAME", "of-env")
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", "tcp://127.0.0.1:1")
    with Mine.from_env() as node:
        assert (type(node), node.name) == (Mine, "of-env")
        assert node.endpoint.startswith("tcp://127.0.0.1:")
    monkeypatch.setenv("CRDTPUBSUB_SEEDS", "nonsense")
    with pytest.raises(ConfigError, match="CRDTPUBSUB_SEEDS"):
        SyncNode.from_env()


def test_twenty_threads_share_a_node_and_a_client() -> None:
    """Each item goes to one reader; every call of every thread is seen by all."""
    with pair() as (one, two):
        shared = one.client("shared")
        shared.join("room")
        two.wait_for("room", timeout=WAIT_S)
        before, alive = threading.active_count(), list[int]()

        def work(number: int) -> list[object]:
            mine = two.client(f"mine-{number}")
            mine.join("own", meta=number)
            for step in range(EACH):
                confirm = WAIT_S if step % 10 == 0 else None
                two.publish("room", [number, step], confirm=confirm)
                alive.append(threading.active_count())
            got = [data(shared.get(timeout=WAIT_S)) for _ in range(EACH)]
            mine.close()
            return got

        with ThreadPoolExecutor(THREADS) as pool:
            running = [pool.submit(work, number) for number in range(THREADS)]
            got = [item for work_done in running for item in work_done.result(60)]
        assert sorted(map(str, got)) == sorted(
            str([number, step]) for number in range(THREADS) for step in range(EACH)
        )
        assert two.count("own") == 0
        assert max(alive) <= before + THREADS  # no thread was made for a call


def calls_on(node: SyncNode, client: SyncClient) -> list[Callable[[], object]]:
    return [
        lambda: node.members("room"),
        lambda: node.count("room"),
        node.channels,
        node.peers,
        node.stats,
        node.client,
        lambda: node.subscribe("room"),
        lambda: node.publish("room", 1),
        lambda: node.publish("room", 1, confirm=1),
        lambda: node.publish_nowait("room", 1),
        lambda: node.send(client.address, 1),
        lambda: node.add_channel("room"),
        lambda: node.del_channel("room"),
        lambda: node.wait_for("room"),
        node.converged,
        node.drain,
        lambda: client.join("room"),
        client.get,
    ]


def test_watch_and_events_are_blocking_iterators() -> None:
    with SyncNode("tcp://127.0.0.1:*", name="one", seeds=[]) as one:
        events, watch = one.events(), one.watch(prefix="ro")
        assert isinstance(events, SyncEvents)
        assert isinstance(watch, SyncWatch)
        assert next(watch) == Snapshot(())
        with SyncNode(name="two", seeds=[one.endpoint]) as two:
            up = next(events)
            assert isinstance(up, PeerUp)
            two.client("bob").join("room")
            change = next(watch)
            assert isinstance(change, Change)
            assert [member.id for member in change.joined] == ["bob"]
        watch.close()
        events.close()
        assert [type(item) for item in events][-1:] != [PeerUp]
        assert all(isinstance(item, Change) for item in watch)


def test_with_closes_events_and_watch_after_an_exception() -> None:
    with SyncNode() as node:
        with pytest.raises(KeyError), node.events() as events, node.watch("room") as watch:  # noqa: PT012
            assert next(watch) == Snapshot(())
            raise KeyError
        with SyncNode(seeds=[node.endpoint]) as other, other.subscribe("room"):
            node.wait_for("room", timeout=WAIT_S)
            assert list(events) == []
            assert list(watch) == []


def test_drain_closes_when_all_is_acknowledged() -> None:
    with pair() as (one, two):
        client = one.client()
        client.join("room")
        two.wait_for("room", timeout=WAIT_S)
        for number in range(500):
            two.publish("room", number)
        two.drain(timeout=WAIT_S)
        assert [data(client.get(timeout=0)) for _ in range(500)] == list(range(500))
        with pytest.raises(ClosedError):
            two.publish("room", 1)


@async_test
async def test_in_the_executor_of_a_running_loop() -> None:
    with SyncNode("tcp://127.0.0.1:*", name="sync", seeds=[]) as blocking:
        async with Node(name="async", seeds=[blocking.endpoint]) as node:
            client = blocking.client("ann")
            await asyncio.to_thread(client.join, "room")
            await node.wait_for("room", timeout=WAIT_S)
            readers = [asyncio.to_thread(client.get, timeout=WAIT_S) for _ in range(5)]
            waits = asyncio.gather(*readers)
            for number in range(5):
                await node.publish("room", number, confirm=WAIT_S)
            assert sorted(str(data(item)) for item in await waits) == list("01234")


@async_test
async def test_blocking_call_in_the_thread_of_a_running_loop_returns() -> None:
    """No part of a node needs the loop of its caller: even its asyncio twin answers."""
    async with Node("tcp://127.0.0.1:*", name="async", seeds=[]) as node:
        listener = node.client("bob")
        await listener.join("room")
        with SyncNode(name="sync", seeds=[node.endpoint]) as blocking:
            blocking.wait_for("room", timeout=WAIT_S)
            receipt = blocking.publish("room", 1, confirm=WAIT_S)
            assert receipt.owners == {node.id: Outcome.DELIVERED}
            blocking.converged(timeout=WAIT_S)
            with blocking.subscribe("answers") as answers:
                await node.wait_for("answers", timeout=WAIT_S)
                await node.publish("answers", 2)
                assert answers.get(timeout=WAIT_S).data == 2
                with pytest.raises(TimeoutError):
                    answers.get(timeout=0.01)
        assert data(await listener.get(timeout=WAIT_S)) == 1


def test_uncaught_control_c_ends_the_process() -> None:
    script = """
        import os, signal, threading
        from crdtpubsub import SyncNode
        with SyncNode(seeds=["tcp://127.0.0.1:1"]) as node:
            press = signal.raise_signal if os.name == "nt" else lambda n: os.kill(os.getpid(), n)
            threading.Timer(0.2, press, [signal.SIGINT]).start()
            for item in node.client():
                print("never")
    """
    ran = python(script)
    assert ran.returncode == (0xC000_013A if WINDOWS else -signal.SIGINT)  # CONTROL_C_EXIT
    assert "KeyboardInterrupt" in ran.stderr
    assert ran.stdout == ""


def test_interpreter_exit_sends_a_goodbye_despite_a_waiting_thread() -> None:
    """Others see the node leave, not die, and a waiting daemon thread blocks nothing."""
    with SyncNode("tcp://127.0.0.1:*", name="stays", seeds=[]) as node:
        watch = node.watch("room")
        assert next(watch) == Snapshot(())
        script = f"""
            import threading
            from crdtpubsub import SyncNode
            node = SyncNode(seeds=[{node.endpoint!r}]).start()
            client = node.client("ann")
            client.join("room")
            threading.Thread(target=lambda: list(client), daemon=True).start()
            events = node.events()
            while not any(peer.linked for peer in node.peers()):
                next(events)
            node.converged(timeout=10)
            print("done")
        """
        assert of(script) == ["done"]
        came, went = next(watch), next(watch)
        assert isinstance(came, Change)
        assert isinstance(went, Change)
        assert ([m.id for m in came.joined], [m.id for m in went.left]) == (["ann"], ["ann"])
        assert went.cause == "op"  # a goodbye, and no failure


def test_blocking_calls_raise_in_a_forked_child() -> None:
    with SyncNode(seeds=["tcp://127.0.0.1:1"]) as node:
        client = node.client("c")
        client.join("room")
        calls = calls_on(node, client)
        assert in_a_child(calls) == [ForkedError.__name__] * len(calls)
        node.publish("room", "after")
        assert data(client.get(timeout=WAIT_S)) == "after"


def test_forked_child_leaves_the_blocks_of_its_parent_but_cannot_close_their_clients() -> None:
    with SyncNode() as node, node.client() as client, node.subscribe("room") as room:
        assert in_a_child([client.close, room.close]) == [ForkedError.__name__] * 2
        ends = [partial(block.__exit__, None, None, None) for block in (room, client, node)]
        assert in_a_child(ends) == ["None"] * 3
        assert node.count("room") == 1


def test_forked_workers_discover_each_other() -> None:
    """The master imports, describes nothing, and forks; each worker starts a node of its own."""
    with SyncNode("tcp://127.0.0.1:*", name="seed", seeds=[]) as seed:
        endpoint = seed.endpoint

        def worker() -> None:
            with SyncNode(seeds=[endpoint]) as node, node.subscribe("workers") as messages:
                node.wait_for("workers", 4, timeout=WAIT_S)
                node.publish("workers", "hello", confirm=WAIT_S)
                senders = {messages.get(timeout=WAIT_S).sender for _ in range(4)}
                assert len(senders) == 4

        pids = [forked(worker) for _ in range(4)]
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
        assert codes == [0, 0, 0, 0]
        wait_until(lambda: seed.count("workers") == 0)


def test_blocking_objects_have_their_own_repr_and_node() -> None:
    with SyncNode(name="one") as node, node.subscribe("there", "too", id="s") as messages:
        assert node.node is node
        assert "SyncNode('one'" in repr(node)
        assert (
            repr(messages) == "SyncSubscription('there', 'too' by Client('s' on 'one', pending=0))"
        )
        with pytest.raises(ConfigError):
            node.subscribe()
