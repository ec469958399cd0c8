"""A process has one shared node for each set of options, which starts on first use."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import Node, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import forked

pytestmark = pytest.mark.net


def test_shared_node_is_one_for_tasks_threads_and_loops():
    async def asked():
        made = await asyncio.gather(*[Node.shared() for _ in range(100)])
        return {node.id for node in made}

    barrier = threading.Barrier(20)

    def ask(number):
        barrier.wait()
        return asyncio.run(asked()) if number % 2 else {SyncNode.shared().id}

    with ThreadPoolExecutor(20) as threads:
        ids = set().union(*threads.map(ask, range(20)))
    assert len(ids) == 1
    SyncNode.shared().close()


@async_test
async def test_shared_node_ends_only_by_close():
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


def test_forked_workers_get_shared_nodes_of_their_own():
    node = SyncNode.shared()
    there, here = os.pipe()

    def work():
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
