"""With local discovery, a join is written to the peers' pipes, and needs no answer from them."""

import asyncio
import os
import signal
import stat
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from crdtpubsub import Config, Node
from tests.contract.membership.helpers import added, begun, started
from tests.contract.watching import ids, read
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import WAIT_S, at_once, local_nodes, until_piped
from tests.support.pipes import frozen, piped
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, needs_linux("pipes between nodes")]

KILLED_WRITER = """
import os, signal
from crdtpubsub import SyncNode
from crdtpubsub._transport.pipe import Pipe

def write_and_die(pipe, entry, generation):
    os.write(pipe.fd, entry)
    os.kill(os.getpid(), signal.SIGKILL)

signal.alarm(60)
with SyncNode() as node:
    while not node.stats().counters["pipe_writes"]:
        node.subscribe("warm").close()
    node.synced()
    Pipe.write = write_and_die
    node.client("last").join("room", wait="all")
"""


def directory_of(node):
    return Path(node.endpoint.removeprefix("ipc://")).parent


READS = {
    "members": lambda node: len(node.members("room")),
    "count": lambda node: node.count("room"),
    "with down": lambda node: len(node.members("room", include_down=True)),
    "publish": lambda node: at_once(node.publish("room", 1)).members,
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@async_test
async def test_cached_read_knows_a_subscriber_although_its_node_has_not_answered(read):
    async with piped(3) as (a, b, c), c.subscribe("room"):
        with frozen(b):
            assert len(b.members("room")) == 1
            assert [read(b) for _ in range(5)] == [1] * 5
            await a.client().join("room")
            assert read(b) == 2


@async_test
async def test_closed_watch_has_the_joins_that_were_in_the_pipe():
    async with piped() as (a, b):
        changes = b.watch("room")
        await anext(changes)
        with frozen(b):
            await a.client("ann").join("room")
            changes.close()
        assert [member.id async for change in changes for member in change.joined] == ["ann"]


@pytest.mark.parametrize("options", [{}, {"interval": 0.01}, {"grace_s": 5}], ids=str)
@async_test
async def test_waiting_watches_get_a_join_without_the_io_thread(options):
    async with piped(3) as (a, b, _):
        members = await started(read(await begun(b.watch("room", **options))))
        channels = await started(read(await begun(b.watch_channels("room"))))
        with frozen(b):
            await a.client("ann").join("room")
            assert ids((await members).joined) == ["ann"]
            assert await channels == added("room")


@pytest.mark.parametrize("queue", [None, "workers"])
@async_test
async def test_keys_reach_the_successor_of_a_member_that_left_behind_messages(queue):
    async with piped() as (a, b), b.subscribe("news"):
        for n in range(10):
            async with a.subscribe("jobs", queue=queue) as jobs:
                assert b.count("jobs") == 1
                await b.publish("jobs", n, key=str(n))
                assert (await jobs.get(timeout=WAIT_S)).data == n
                await a.publish("news", bytes(200_000))


@async_test
async def test_loop_of_subscriptions_lets_other_tasks_run():
    async with piped() as (a, _):
        other_task = asyncio.create_task(asyncio.sleep(0))
        for n in range(3):
            await (await a.subscribe(f"room{n}")).close()
        assert other_task.done()


@pytest.mark.parametrize("options", [{"config": Config(pipe_peers_max=0)}, {"secret": "s" * 40}])
@async_test
async def test_nodes_without_pipes(options):
    async with local_nodes(2, **options) as (a, b), a.subscribe("room"):
        assert not [*directory_of(a).glob("*.pipe")]
        await b.wait_for("room", timeout=WAIT_S)


@async_test
async def test_pipes_and_pages_are_in_memory_and_have_no_name():
    memory = os.lstat("/dev/shm/.").st_dev
    async with piped():
        files = []
        for path in [*Path("/proc/self/fd").iterdir()]:  # noqa: ASYNC240
            with suppress(FileNotFoundError):
                files.append(path.stat())
    shared = [file for file in files if file.st_dev == memory]
    assert {stat.S_IFMT(file.st_mode) for file in shared} == {stat.S_IFIFO, stat.S_IFREG}
    for file in shared:
        assert file.st_nlink == 0
        assert file.st_blocks * 512 >= file.st_size  # or a full /dev/shm would cause SIGBUS


@pytest.mark.slow
@async_test
async def test_killed_writer_loses_no_change_and_the_next_node_removes_its_files():
    async with Node() as a:
        killed = await asyncio.to_thread(subprocess.run, [*python(), "-c", KILLED_WRITER])
        assert killed.returncode == -signal.SIGKILL
        (directory_of(a) / "orphan.pipe").touch()  # as if killed while it closed
        async with Node() as b:
            await b.met(1, timeout=WAIT_S)
            await until_piped(b)
            assert [member.id for member in a.members("room", include_down=True)] == ["last"]
            assert len([*directory_of(a).glob("*.pipe")]) == 2
