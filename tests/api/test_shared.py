"""The process-wide shared node, which starts on first use."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import BindError, Node, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, forked
from tests.support.processes.cluster import ROOT

pytestmark = pytest.mark.net


@pytest.fixture(autouse=True)
def _alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Isolate the shared node from other tests."""
    monkeypatch.setenv("CRDTPUBSUB_CLUSTER", f"shared-{os.getpid()}")
    monkeypatch.setenv("CRDTPUBSUB_BIND", "tcp://127.0.0.1:*")


def test_shared_node_is_one_for_tasks_threads_and_loops() -> None:
    async def asked() -> set[str]:
        made = await asyncio.gather(*[Node.shared() for _ in range(1000)])
        return {node.id for node in made}

    barrier = threading.Barrier(20)

    def ask(number: int) -> set[str]:
        barrier.wait()
        return asyncio.run(asked()) if number % 2 else {SyncNode.shared().id}

    with ThreadPoolExecutor(20) as threads:
        ids = set().union(*threads.map(ask, range(20)))
    assert len(ids) == 1
    SyncNode.shared().close()


@async_test
async def test_shared_node_ends_only_by_close() -> None:
    async with await Node.shared() as node:
        pass
    with SyncNode.shared() as twin:
        assert twin.id == node.id
    assert node.healthy
    other = await Node.shared(name="another")
    assert other.id != node.id
    assert await Node.shared() is node
    await node.close()
    assert not node.healthy
    again = await Node.shared()
    assert again.id != node.id
    await again.close()
    await other.close()


@async_test
async def test_failed_start_of_a_shared_node_reaches_all_callers() -> None:
    async with Node("tcp://127.0.0.1:*") as there:
        asked = [Node.shared(bind=there.endpoint) for _ in range(10)]
        errors = await asyncio.gather(*asked, return_exceptions=True)
        assert [type(error) for error in errors] == [BindError] * 10
        with pytest.raises(BindError):
            await Node.shared(bind=there.endpoint)


def test_forked_workers_get_shared_nodes_of_their_own() -> None:
    node = SyncNode.shared()
    there, here = os.pipe()

    def work() -> None:
        mine = SyncNode.shared()
        assert mine.id != node.id
        os.write(here, mine.id.encode())
        mine.close()

    children = [forked(work) for _ in range(4)]
    for child in children:
        assert os.waitpid(child, 0)[1] == 0
    os.close(here)
    with os.fdopen(there) as pipe:
        ids = pipe.read()
    assert len({ids[at : at + 32] for at in range(0, len(ids), 32)}) == 4
    node.close()


def test_shared_node_may_be_left_open_at_exit() -> None:
    script = "from crdtpubsub import SyncNode\nSyncNode.shared().publish('room', 1)\n"
    ran = subprocess.run(
        [sys.executable, "-X", "dev", "-W", "error", "-c", script],
        cwd=ROOT,
        check=False,
        capture_output=True,
        text=True,
        timeout=WAIT_S * 3,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
