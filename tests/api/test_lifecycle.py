"""The lifecycle of a node in one process, on real sockets: start, close, fork and leaks."""

import asyncio
import contextlib
import gc
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from crdtpubsub import (
    BindError,
    ClosedError,
    ConfigError,
    ForkedError,
    Node,
    PayloadError,
    SyncNode,
)
from tests.support.coroutines import async_test
from tests.support.nodes import (
    WAIT_S,
    Resources,
    at_once,
    forked,
    held,
    in_a_child,
    message,
    nodes,
    until,
)
from tests.support.systems import WINDOWS, needs_linux, needs_unix

pytestmark = pytest.mark.net


@async_test
async def test_start_and_close_are_shown_in_the_repr() -> None:
    node = Node(name="n")
    assert await node.start() is node
    assert node.node is node
    assert node.endpoint.startswith("tcp://127.0.0.1:" if WINDOWS else "ipc:///")
    assert "running" in repr(node)
    await node.close()
    await node.close()
    assert "closed" in repr(node)


@async_test
async def test_node_starts_once() -> None:
    async with Node() as node:
        with pytest.raises(ConfigError, match="create a new Node"):
            await node.start()
        assert node.peers() == ()  # and goes on
    with pytest.raises(ConfigError, match="create a new Node"):
        await node.start()


@async_test
async def test_close_ends_waiting_calls() -> None:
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
async def test_taken_port_is_a_bind_error_and_leaves_nothing() -> None:
    async with Node("tcp://127.0.0.1:*") as first:
        before = Resources()
        second = Node(bind=first.endpoint)
        with pytest.raises(BindError) as caught:
            await second.start()
        assert caught.value.endpoint == first.endpoint
        assert "in use" in caught.value.reason
        with pytest.raises(ClosedError, match="closed"):
            second.members("room")
        await second.close()
        await until(before.nothing_new)


@pytest.mark.parametrize(
    ("bind", "why"),
    [
        ("tcp://127.0.0.1:99999", "1 to 65535"),
        ("tcp://127.0.0.1:http", "the port must be a number"),
        ("tcp://127.0.0.1", r"the port is missing, as in 127\.0\.0\.1:7400"),
        ("tcp://[::1]:", "the port is missing"),
        pytest.param("ipc:///no/such/dir", "", marks=needs_unix("ipc://")),
    ],
)
@async_test
async def test_invalid_bind_raises_at_start(bind: str, why: str) -> None:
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


@needs_linux("abstract names")
@async_test
async def test_ipc_works_as_well() -> None:
    path = f"ipc://@crdtpubsub-test-{os.getpid()}"
    async with Node(bind=path) as a, Node(seeds=[path]) as b:
        assert a.endpoint == path
        await a.add_channel("room")
        await until(lambda: b.channels() == ("room",))


@async_test
async def test_start_that_was_cancelled_leaves_nothing_behind() -> None:
    """Cancelling the runtime's own future too would end its thread with the sockets open."""
    await asyncio.to_thread(lambda: None)
    before = Resources()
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
    await until(before.nothing_new)


@async_test
async def test_close_that_was_cancelled_closes() -> None:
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


@async_test
async def test_unclosed_node_is_closed_with_a_warning() -> None:
    async with Node() as witness:
        before = Resources()
        node = await Node(seeds=[witness.endpoint]).start()
        await node.client("c").join("room")
        await witness.wait_for("room", timeout=WAIT_S)
        held_by = [node]
        del node
        with pytest.warns(ResourceWarning, match="unclosed Node"):
            held_by.clear()
        await until(lambda: not witness.count("room"))
        await until(before.no_new_threads)


@async_test
async def test_subscription_that_could_not_join_leaves_its_name_free() -> None:
    async with Node() as node:
        with pytest.raises(PayloadError):
            await node.subscribe("room", id="s", meta=object())
        with pytest.raises(PayloadError):
            async with node.subscribe("room", id="s", meta=object()):
                pass
        assert node.count("room") == 0
        async with node.subscribe("room", id="s"):
            assert [m.id for m in node.members("room")] == ["s"]


@pytest.mark.slow
@async_test
async def test_repeated_starts_leak_no_thread_and_no_file() -> None:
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
    await until(lambda: not held()[0] and held()[2] <= before[2])


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")  # it waits for probes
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
async def test_forked_child_raises_and_its_parent_keeps_running() -> None:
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
async def test_child_of_a_fork_may_have_a_node_of_its_own() -> None:
    async with Node() as node:
        await node.client("c").join("room")
        seed = node.endpoint

        def start_node() -> None:
            async def joins() -> None:
                async with Node(seeds=[seed]) as mine:
                    await mine.wait_for("room", timeout=WAIT_S)

            thread = threading.Thread(target=lambda: asyncio.run(joins()))
            thread.start()
            thread.join()

        assert await asyncio.to_thread(in_a_child, [start_node]) == ["None"]


def _connections() -> set[tuple[object, object]]:
    """Both ends of each socket that this process has open; of one that listens one end."""
    found = set()
    for file in Path("/dev/fd").iterdir():
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(int(file.name))) as copy:
            here, there = copy.getsockname(), None
            with contextlib.suppress(OSError):
                there = copy.getpeername()
            found.add((here, there))
    return found


@needs_unix("fork")
@pytest.mark.tcp("it connects to the port of a node")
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


OPEN = "import os; print([n for n in range(4096) if os.path.lexists(f'/dev/fd/{n}')])"


@needs_unix("/dev/fd")
def test_program_that_is_started_inherits_nothing() -> None:
    """Without `close_fds`, too: a server that restarts itself by `exec`, say."""
    command = [sys.executable, "-c", OPEN]
    before = subprocess.run(command, capture_output=True, check=True, close_fds=False)
    with SyncNode("tcp://127.0.0.1:*") as node, SyncNode(seeds=[node.endpoint]) as other:
        other.met(timeout=WAIT_S)
        after = subprocess.run(command, capture_output=True, check=True, close_fds=False)
    assert after.stdout == before.stdout


def test_port_can_be_bound_again_while_a_forked_child_lives() -> None:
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


def test_node_created_before_a_fork_runs_in_each_child_with_its_own_id() -> None:
    with SyncNode("tcp://127.0.0.1:*") as seed, seed.subscribe("room") as messages:
        node = SyncNode(seeds=[seed.endpoint])
        watch = node.watch("room")

        def work() -> None:
            with node:
                node.wait_for("room", timeout=WAIT_S)
                assert next(watch).members == node.members("room")
                node.publish("room", node.id, confirm=WAIT_S).check()

        assert in_a_child([work]) + in_a_child([work]) == ["None", "None"]
        got = [messages.get(timeout=WAIT_S) for _ in range(2)]
        assert [item.sender for item in got] == [item.data for item in got]
        assert len({node.id, *(item.sender for item in got)}) == 3
