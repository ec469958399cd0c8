"""A forked child does not disturb the nodes of its parent, and may start its own."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from crdtpubsub import ForkedError, Node, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, in_a_child, nodes
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net


def test_forked_child_leaves_the_blocks_of_its_parent_but_cannot_close_their_clients():
    with SyncNode() as node, node.client() as client, node.subscribe("room") as room:
        assert in_a_child([client.close, room.close]) == [ForkedError.__name__] * 2
        ends = [partial(block.__exit__, None, None, None) for block in (room, client, node)]
        assert in_a_child(ends) == ["None"] * 3
        assert node.count("room") == 1


@async_test
async def test_forked_worker_may_start_a_node_while_a_message_waits():
    """The child must not take the event loop of its parent for its own."""

    def start_node():
        async def starts():
            async with Node():
                pass

        asyncio.run(starts())

    async with Node() as node:
        jobs = await node.subscribe("jobs")

        async def work():
            await jobs.get()
            return in_a_child([start_node])

        working = asyncio.create_task(work())
        await asyncio.sleep(0)  # the task now waits for a message
        await node.publish("jobs", 1)
        assert await working == ["None"]


def test_node_created_before_a_fork_runs_in_each_child_with_its_own_id_and_pid():
    with SyncNode("tcp://127.0.0.1:*") as seed, seed.subscribe("room") as messages:
        node = SyncNode(seeds=[seed.endpoint])
        watch = node.watch("room")

        def work():
            with node:
                node.wait_for("room", timeout=WAIT_S)
                assert next(watch).members == node.members("room")
                node.publish("room", node.id, confirm=WAIT_S).check()
                with SyncNode(seeds=[node.endpoint]) as other:
                    pids = {peer.node: peer.pid for peer in other.met(2, timeout=WAIT_S)}
                    assert pids[node.id] == os.getpid()

        assert in_a_child([work]) + in_a_child([work]) == ["None", "None"]
        got = [messages.get(timeout=WAIT_S) for _ in range(2)]
        assert [item.sender for item in got] == [item.data for item in got]
        assert len({node.id, *(item.sender for item in got)}) == 3


def connections():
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
async def test_forked_child_keeps_only_connections_that_are_not_ours():
    before = connections()
    async with nodes(2) as made:
        ports = [int(node.endpoint.rpartition(":")[2]) for node in made]
        with (
            socket.create_server(("127.0.0.1", 0)) as mine,
            socket.create_connection(("127.0.0.1", ports[0])) as also_mine,
        ):
            kept = {(mine.getsockname(), None), (also_mine.getsockname(), also_mine.getpeername())}

            def look():
                here = connections()
                assert kept <= here
                tcp = {pair for pair in here - before - kept if isinstance(pair[0], tuple)}
                assert not tcp

            assert in_a_child([look]) == ["None"]
            assert len(connections() - before) > len(kept) + 2
        await made[0].client("c").join("room")
        await made[1].wait_for("room", timeout=WAIT_S)  # their parent is not disturbed


OPEN = "import os; print([n for n in range(4096) if os.path.lexists(f'/dev/fd/{n}')])"


@needs_unix("/dev/fd")
def test_program_that_is_started_inherits_nothing():
    """Without `close_fds`, too: a server that restarts itself by `exec`, say."""
    command = [sys.executable, "-c", OPEN]
    before = subprocess.run(command, capture_output=True, check=True, close_fds=False)
    with SyncNode("tcp://127.0.0.1:*") as node, SyncNode(seeds=[node.endpoint]) as other:
        other.met(timeout=WAIT_S)
        after = subprocess.run(command, capture_output=True, check=True, close_fds=False)
    assert after.stdout == before.stdout
