"""The lifecycle of a node in one process, on real sockets: start, close, fork and leaks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

import crdtpubsub.runtime.runtime as runtime_module
from crdtpubsub import (
    BindError,
    ClosedError,
    Config,
    ConfigError,
    ForkedError,
    Lost,
    Node,
    PayloadError,
    SyncNode,
)
from crdtpubsub.runtime import Runtime
from tests.api.helpers import (
    WAIT_S,
    at_once,
    forked,
    held,
    in_a_child,
    message,
    nodes,
    until,
    wait_until,
)
from tests.api.test_cancellation import stalled
from tests.coroutines import async_test
from tests.internals import core_of, mailbox_of, runtime_of

pytestmark = pytest.mark.net


@async_test
async def test_start_and_close_are_shown_in_the_repr() -> None:
    node = Node(name="n")
    assert await node.start() is node
    assert node.node is node
    assert node.endpoint.startswith("ipc:///")
    assert "running" in repr(node)
    await node.close()
    await node.close()
    assert "closed" in repr(node)


@async_test
async def test_a_node_starts_once() -> None:
    async with Node() as node:
        with pytest.raises(ConfigError, match="create a new Node"):
            await node.start()
        assert node.peers() == ()  # and goes on
    with pytest.raises(ConfigError, match="create a new Node"):
        await node.start()


@async_test
async def test_every_call_on_a_closed_node_says_so() -> None:
    async with Node(name="gone") as node:
        client = node.client("c")
        await client.join("room")
    calls: list[Callable[[], object]] = [
        lambda: node.members("room"),
        lambda: node.local_members("room"),
        lambda: node.count("room"),
        node.channels,
        node.local_channels,
        node.peers,
        node.stats,
        node.client,
        lambda: node.publish_nowait("room", 1),
        lambda: at_once(node.publish("room", 1)),
        lambda: at_once(node.add_channel("room")),
        lambda: at_once(node.del_channel("room")),
        lambda: at_once(node.wait_for("room")),
        lambda: at_once(node.converged()),
        lambda: at_once(client.join("other")),
        lambda: at_once(client.get()),
    ]
    for call in calls:
        with pytest.raises(ClosedError, match="closed"):
            call()
    assert client.channels == ()
    assert client.closed
    await client.close()


@async_test
async def test_queued_messages_can_be_read_after_close() -> None:
    async with Node() as node:
        client = node.client()
        await client.join("room")
        await node.publish("room", "last words")
    assert (await message(client)).data == "last words"
    with pytest.raises(ClosedError):
        await client.get()


@async_test
async def test_close_ends_what_waits() -> None:
    node = await Node().start()
    client = node.client()
    await client.join("room")
    subscription = await node.subscribe("other")

    async def iterate() -> list[object]:
        return [item async for item in client]

    async def listen() -> list[object]:
        return [item async for item in subscription]

    waiting = [asyncio.create_task(client.get()), asyncio.create_task(node.wait_for("room", 9))]
    ending = [asyncio.create_task(iterate()), asyncio.create_task(listen())]
    await asyncio.sleep(0)
    await node.close()
    async with asyncio.timeout(WAIT_S):
        for outcome in await asyncio.gather(*waiting, return_exceptions=True):
            assert isinstance(outcome, ClosedError)
        assert await asyncio.gather(*ending) == [[], []]


@async_test
async def test_a_taken_port_is_a_bind_error_and_leaves_nothing() -> None:
    async with Node("tcp://127.0.0.1:*") as first:
        before = held()
        second = Node(bind=first.endpoint)
        with pytest.raises(BindError) as caught:
            await second.start()
        assert caught.value.endpoint == first.endpoint
        assert "in use" in caught.value.reason
        with pytest.raises(ClosedError, match="closed"):
            second.members("room")
        await second.close()
        await until(lambda: held()[0] == before[0])
        assert held()[2] <= before[2]  # one that the start had open may be closed meanwhile


@pytest.mark.parametrize(
    ("bind", "why"),
    [
        ("tcp://127.0.0.1:99999", "1 to 65535"),
        ("tcp://127.0.0.1:http", "the port must be a number"),
        ("tcp://127.0.0.1", r"the port is missing, as in 127\.0\.0\.1:7400"),
        ("tcp://[::1]:", "the port is missing"),
        ("ipc:///no/such/dir", ""),
    ],
)
@async_test
async def test_a_bind_that_cannot_be(bind: str, why: str) -> None:
    node = Node(bind=bind)
    with pytest.raises(BindError, match=f"cannot listen on .*{why}"):
        await node.start()


@async_test
async def test_node_starts_although_its_seeds_are_down() -> None:
    async with Node("tcp://127.0.0.1:*") as gone:
        seed = gone.endpoint
    async with Node(name="early", seeds=[seed]) as early:
        assert early.peers() == ()
        async with Node(name="late", bind=seed):
            await until(lambda: [p.name for p in early.peers() if p.linked] == ["late"])


@async_test
async def test_ipc_works_as_well() -> None:
    path = f"ipc://@crdtpubsub-test-{os.getpid()}"
    async with Node(bind=path) as a, Node(seeds=[path]) as b:
        assert a.endpoint == path
        await a.add_channel("room")
        await until(lambda: b.channels() == ("room",))


@async_test
async def test_a_start_that_was_cancelled_leaves_nothing_behind() -> None:
    """Cancelling the runtime's own future too would end its thread with the sockets open."""
    await asyncio.to_thread(lambda: None)
    before = held()
    for _ in range(20):
        node = Node()
        starting = asyncio.create_task(node.start())
        await asyncio.sleep(0)
        if not starting.cancel():  # its thread was faster than this one
            await node.close()
            continue
        with pytest.raises(asyncio.CancelledError):
            await starting
        with pytest.raises(ClosedError):
            node.members("room")
    gc.collect()
    await until(lambda: held()[0] == before[0])
    assert held()[2] <= before[2]


@async_test
async def test_a_close_that_was_cancelled_closes() -> None:
    node = await Node().start()
    closing = asyncio.create_task(node.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.gather(closing, return_exceptions=True)
    assert "closed" in repr(node)
    await until(lambda: held()[0] == [])


@async_test
async def test_twenty_concurrent_calls_of_close_return() -> None:
    node = await Node().start()
    async with asyncio.timeout(WAIT_S):
        here = [node.close() for _ in range(10)]
        there = [asyncio.to_thread(asyncio.run, node.close()) for _ in range(10)]
        await asyncio.gather(*here, *there)
    await until(lambda: held()[0] == [])


@pytest.mark.parametrize("after", range(3))
@async_test
async def test_close_during_start_ends_the_start(after: int) -> None:
    node = Node()
    starting = asyncio.create_task(node.start())
    for _ in range(after):
        await asyncio.sleep(0)
    began = starting.done()  # where its thread was faster than this one
    await node.close()
    if began:
        assert await starting is node
        return
    with pytest.raises(ClosedError, match="while it started" if after else "before it started"):
        await starting
    await until(lambda: held()[0] == [])  # a thread ends a moment after its node


def test_close_just_before_the_thread_runs_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The start gives up and must wake the waiting `close`."""
    node = SyncNode()
    closer = threading.Thread(target=node.close, daemon=True)

    def close_meanwhile(runtime: Runtime) -> None:
        closer.start()
        wait_until(lambda: runtime.closed and runtime.bell)

    monkeypatch.setattr(runtime_module, "register_started", close_meanwhile)
    with pytest.raises(ClosedError):
        node.start()
    closer.join(WAIT_S)
    assert not closer.is_alive()


@async_test
async def test_close_waits_for_a_slow_peer_after_telling_the_others() -> None:
    patient = Config(suspicion_mult=100, forget_after_s=1e6)  # for longer than `CLOSE_MAX_S`
    async with nodes(3, config=patient) as (node, slow, reads):
        clients = [other.client("c", max_pending_bytes=2**30) for other in (slow, reads)]
        for client in clients:
            await client.join("room")
        await node.wait_for("room", 2, timeout=WAIT_S)
        async with stalled(slow):
            for number in range(100):
                node.publish_nowait("room", [number, b"x" * 5000])
            closing = asyncio.create_task(node.close())
            await until(lambda: [peer.name for peer in reads.peers()] == ["n1"])
            assert not closing.done()
        await closing
        await until(lambda: [peer.name for peer in slow.peers()] == ["n2"])
        for client in clients:
            got = [(await message(client)).data[0] for _ in range(100)]  # type: ignore[index]
            assert got == list(range(100))


@async_test
async def test_changes_made_before_close_reach_a_slow_peer() -> None:
    patient = Config(suspicion_mult=100, forget_after_s=1e6)
    async with nodes(2, config=patient) as (node, slow):
        clients = [slow.client(f"c{number}") for number in range(10_000)]
        for client in clients:  # two channels, so the removed sequence numbers are not one range
            await client.join("stays")
            await client.join("ends")
        await node.wait_for("ends", len(clients), timeout=WAIT_S)
        async with stalled(slow):
            await node.del_channel("ends")
            assert core_of(node).sender.queued_bytes() > 0
            closing = asyncio.create_task(node.close())
            await until(lambda: runtime_of(node).closed)
        await closing
        await until(lambda: not slow.count("ends"))
        assert slow.count("stays") == len(clients)


@pytest.mark.parametrize("state", ["alive", "suspect", "down"])
def test_messages_that_a_hung_peer_did_not_take_are_reported(
    caplog: pytest.LogCaptureFixture, state: str
) -> None:
    @async_test
    async def node_id() -> None:
        async with nodes(2) as (node, hangs):
            await hangs.client("c").join("room")
            await node.wait_for("room", timeout=WAIT_S)
            notices = node.events()
            async with stalled(hangs):
                for number in range(100):
                    node.publish_nowait("room", [number, b"x" * 5000])
                await until(lambda: state == "alive" or node.peers()[0].state in (state, "down"))
                await asyncio.wait_for(node.close(), WAIT_S)
            lost = [notice async for notice in notices if isinstance(notice, Lost)]
            assert sum(notice.publications for notice in lost) == 100
            counters = runtime_of(node).snapshot()
            unsure = counters["publications_unacknowledged"]
            assert counters["publications_unsent"] + unsure == 100
            await until(lambda: not hangs.peers())  # it hears the goodbye when it goes on

    node_id()
    (told,) = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
    assert told.startswith("n0: closed, and dropped")
    assert told.endswith(": 100 for n1")


@async_test
async def test_a_node_that_nobody_closed_is_closed_with_a_warning() -> None:
    async with Node() as witness:
        before = held()[0]
        node = await Node(seeds=[witness.endpoint]).start()
        await node.client("c").join("room")
        await witness.wait_for("room", timeout=WAIT_S)
        held_by = [node]
        del node
        with pytest.warns(ResourceWarning, match="unclosed Node"):
            held_by.clear()
        await until(lambda: not witness.count("room"))
        await until(lambda: held()[0] == before)


@async_test
async def test_a_subscription_that_could_not_join_leaves_its_name_free() -> None:
    async with Node() as node:
        with pytest.raises(PayloadError):
            await node.subscribe("room", id="s", meta=object())
        with pytest.raises(PayloadError):
            async with node.subscribe("room", id="s", meta=object()):
                pass
        assert node.count("room") == 0
        async with node.subscribe("room", id="s"):
            assert [m.id for m in node.members("room")] == ["s"]


@async_test
async def test_fifty_lives_leave_no_thread_and_no_file() -> None:
    async def live() -> None:
        async with Node() as a, Node(seeds=[a.endpoint]) as b:
            client = a.client()
            await client.join("room")
            await b.wait_for("room", timeout=WAIT_S)
            await b.publish("room", 1)
            await message(client)

    for _ in range(3):
        await live()
    gc.collect()
    before = held()
    for _ in range(25):
        await live()
    gc.collect()
    await until(lambda: held()[1] <= before[1])
    assert held()[0] == before[0] == []
    assert held()[2] <= before[2]


@async_test
async def test_two_clusters_on_one_host_never_see_each_other() -> None:
    async with (
        Node(name="a", cluster="red") as a,
        Node(name="b", cluster="red", seeds=[a.endpoint]) as b,
        Node(name="x", cluster="blue", seeds=[a.endpoint, b.endpoint]) as x,
    ):
        for node in (a, x):
            await node.client("c").join("room")
        await b.wait_for("room", timeout=WAIT_S)
        frames = a.stats().counters["transport_frames_in"]
        await until(lambda: a.stats().counters["transport_frames_in"] > frames + 5)
        assert [p.name for p in a.peers()] == ["b"]
        assert [p.name for p in b.peers()] == ["a"]
        assert x.peers() == ()
        assert {m.node for m in b.members("room")} == {a.id}
        assert (await x.publish("room", 1)).members == 1


@async_test
async def test_forked_child_gets_forked_error_and_its_parent_goes_on() -> None:
    async with nodes(2) as (node, other):
        client = node.client("c")
        await client.join("room")
        await node.publish("room", "before")
        calls: list[Callable[[], object]] = [
            lambda: node.members("room"),
            lambda: node.count("room"),
            node.channels,
            node.peers,
            node.stats,
            node.client,
            lambda: node.publish_nowait("room", 1),
            lambda: at_once(node.publish("room", 1)),
            lambda: at_once(node.add_channel("other")),
            lambda: at_once(node.del_channel("room")),
            lambda: at_once(node.wait_for("room")),
            lambda: at_once(node.converged()),
            lambda: at_once(client.join("other")),
            lambda: at_once(client.leave("room")),
            lambda: at_once(client.get()),
        ]
        assert in_a_child(calls) == [ForkedError.__name__] * len(calls)
        assert node.count("room") == 1
        await other.wait_for("room", timeout=WAIT_S)
        await other.publish("room", "after")
        assert [(await message(client)).data for _ in range(2)] == ["before", "after"]


@async_test
async def test_a_child_of_a_fork_may_have_a_node_of_its_own() -> None:
    async with Node() as node:
        await node.client("c").join("room")
        seed = node.endpoint

        def node_ids() -> None:
            async def joins() -> None:
                async with Node(seeds=[seed]) as mine:
                    await mine.wait_for("room", timeout=WAIT_S)

            thread = threading.Thread(target=lambda: asyncio.run(joins()))
            thread.start()
            thread.join()

        assert await asyncio.to_thread(in_a_child, [node_ids]) == ["None"]


@async_test
async def test_forked_worker_may_start_a_node_while_a_message_waits() -> None:
    """The child must not take the event loop of its parent for its own."""

    def node_ids() -> None:
        async def starts() -> None:
            async with Node():
                pass

        asyncio.run(starts())

    async with Node() as node:
        jobs = await node.subscribe("jobs")

        async def work() -> list[str]:
            await jobs.get()
            return in_a_child([node_ids])

        working = asyncio.create_task(work())
        await until(lambda: len(mailbox_of(jobs.client).bell))
        await node.publish("jobs", 1)
        assert await working == ["None"]


def _connections() -> set[tuple[object, object]]:
    """Both ends of each socket that this process has open; of one that listens one end."""
    found = set()
    for file in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(int(file.name))) as copy:
            here, there = copy.getsockname(), None
            with contextlib.suppress(OSError):
                there = copy.getpeername()
            found.add((here, there))
    return found


@async_test
async def test_forked_child_keeps_only_connections_that_are_not_ours() -> None:
    before = _connections()
    async with nodes(2) as made:
        ports = [int(node.endpoint.rpartition(":")[2]) for node in made]
        with (
            socket.create_server(("127.0.0.1", 0)) as mine,
            socket.create_connection(("127.0.0.1", ports[0])) as also_mine,
        ):
            kept = {(mine.getsockname(), None), (also_mine.getsockname(), also_mine.getpeername())}

            def look() -> None:
                here = _connections()
                assert kept <= here
                tcp = {pair for pair in here - before - kept if isinstance(pair[0], tuple)}
                assert not tcp

            assert in_a_child([look]) == ["None"]
            assert len(_connections() - before) > len(kept) + 2
        await made[0].client("c").join("room")
        await made[1].wait_for("room", timeout=WAIT_S)  # their parent is not disturbed


OPEN = "import os; print([n for n in range(4096) if os.path.lexists(f'/proc/self/fd/{n}')])"


def test_a_program_that_is_started_inherits_nothing() -> None:
    """Without `close_fds`, too: a server that restarts itself by `exec`, say."""
    command = [sys.executable, "-c", OPEN]
    before = subprocess.run(command, capture_output=True, check=True, close_fds=False)
    with SyncNode("tcp://127.0.0.1:*") as node, SyncNode(seeds=[node.endpoint]) as other:
        other.met(timeout=WAIT_S)
        after = subprocess.run(command, capture_output=True, check=True, close_fds=False)
    assert after.stdout == before.stdout


def test_a_port_can_be_bound_again_while_a_forked_child_lives() -> None:
    here, there = socket.socketpair()

    def waits() -> None:
        there.send(b"runs")
        there.recv(1)

    with here, there:
        with SyncNode("tcp://127.0.0.1:*") as node:
            pid = forked(waits)
            assert here.recv(4) == b"runs"
        with SyncNode(node.endpoint) as again:
            assert again.endpoint == node.endpoint
        here.send(b"!")
        assert os.waitpid(pid, 0)[1] == 0
