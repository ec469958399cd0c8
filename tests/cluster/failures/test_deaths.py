"""How the surviving nodes react when a process is killed."""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from crdtpubsub import SyncNode
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.internals import core_of
from tests.support.processes.cluster import ROOT, WAIT_S, Cluster, equals
from tests.support.processes.scripts import start_with_few_files

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]

WORKERS: Final = """
import os, signal, sys
from crdtpubsub import SyncNode

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
workers = []
while os.read(0, 1):
    workers.append(os.fork())
    if not workers[-1]:
        node = SyncNode(name="worker", **eval(sys.argv[1]))
        node.start()
        node.client("c").join("room")
        os.write(1, b"%08d" % os.getpid())
        signal.pause()
for worker in workers:
    try:
        os.kill(worker, signal.SIGKILL)
    except ProcessLookupError:
        pass
"""


@contextmanager
def workers(**options: object) -> Iterator[Callable[[], int]]:
    """Provide a function that starts a worker in "room" within milliseconds and returns its pid."""
    process = subprocess.Popen(
        [*python(), "-c", WORKERS, repr(options)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=ROOT,
        bufsize=0,
    )
    with process:
        assert process.stdin is not None
        assert process.stdout is not None
        given, told = process.stdin, process.stdout

        def start() -> int:
            given.write(b"+")
            return int(told.read(8))

        yield start
        given.close()


def gone_after(node: SyncNode) -> float:
    """Seconds until "room" is empty."""
    began_s = time.monotonic()
    while node.count("room"):
        assert time.monotonic() - began_s < WAIT_S
        time.sleep(0.001)
    return time.monotonic() - began_s


def test_workers_killed_together_disappear_like_one() -> None:
    """Survivors must not wait for the opinion of other dead peers."""
    with workers() as start, SyncNode(name="stays") as node:
        for _ in range(3):
            pids = [start() for _ in range(4)]
            node.wait_for("room", len(pids), timeout=WAIT_S)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            assert gone_after(node) < 4.0


@async_test
async def test_killed_workers_of_this_machine_keep_no_link() -> None:
    with workers() as start, SyncNode(name="stays") as node:
        pids = [start() for _ in range(4)]
        endpoints = {peer.endpoint for peer in node.met(len(pids), timeout=WAIT_S)}
        links = core_of(node).sender.links
        assert endpoints <= links.keys()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)

        async def dialled() -> set[str]:
            return endpoints & {*links}

        await equals(dialled, set())


@pytest.mark.nightly
@async_test
async def test_killed_workers_free_their_files() -> None:
    """A link that is kept for each would use up the files of a small process."""
    async with Cluster() as cluster:
        (first,) = await cluster.start_all("first")
        poor = await start_with_few_files(cluster, "poor", first)
        with workers(bind="tcp://127.0.0.1:*", seeds=[poor.endpoint], insecure=True) as start:
            for _ in range(15):
                pid = await asyncio.to_thread(start)
                await poor.ask("wait_for", channel="room", count=1, timeout=WAIT_S)
                os.kill(pid, signal.SIGKILL)
                await equals(lambda: poor.sees("room"), set())
        await equals(poor.linked, {first.id})
        stats = await poor.ask("stats")
        assert stats["links_freed"] > 0
        assert stats["dials_refused"] == 0
