"""A `SyncNode` works in any thread, also beside an event loop or in the thread of one."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from crdtpubsub import Node, Outcome, SyncNode
from tests.contract.helpers import data, pair
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net

THREADS = 20
EACH = 50


def test_twenty_threads_share_a_node_and_a_client():
    """Each item goes to one reader; every call of every thread is seen by all."""
    with pair() as (one, two):
        shared = one.client("shared")
        shared.join("room")
        two.wait_for("room", timeout=WAIT_S)
        before, alive = threading.active_count(), []

        def work(number):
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


@async_test
async def test_blocking_call_in_the_thread_of_a_running_loop_returns():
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
