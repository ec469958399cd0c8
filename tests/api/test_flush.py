"""`flush`, `stop` and `healthy`."""

import subprocess
import sys
import threading

import pytest

from crdtpubsub import SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until
from tests.support.processes.cluster import ROOT

pytestmark = pytest.mark.net


@async_test
async def test_flush_returns_when_messages_are_in_the_queues_of_peers() -> None:
    async with nodes(3) as (here, there, elsewhere):
        readers = [node.client(max_pending=100_000) for node in (there, elsewhere)]
        for reader in readers:
            await reader.join("room")
        await here.wait_for("room", 2, timeout=WAIT_S)
        await here.flush(timeout=WAIT_S)
        for number in range(1, 4):
            for _ in range(5_000):
                here.publish_nowait("room", "small")
            await here.publish("room", bytes(3_000_000))
            await here.flush(timeout=WAIT_S)
            assert [reader.pending for reader in readers] == [number * 5_001] * 2


@async_test
async def test_flush_ignores_later_publications() -> None:
    async with nodes(2) as (here, there):
        reader = await there.subscribe("room", max_pending=10_000_000)
        await here.wait_for("room", 1, timeout=WAIT_S)
        over = threading.Event()

        def publish() -> None:
            while not over.is_set():
                here.publish_nowait("room", "more")

        thread = threading.Thread(target=publish)
        thread.start()
        try:
            await until(lambda: reader.client.pending)
            for _ in range(5):
                await here.flush(timeout=WAIT_S)
            assert thread.is_alive()
        finally:
            over.set()
            thread.join()


def test_interpreter_exit_waits_for_a_stopped_node() -> None:
    """A signal handler or finalizer may call `stop`; earlier messages arrive."""
    script = (
        "import sys; from crdtpubsub import SyncNode\n"
        "node = SyncNode(seeds=[sys.argv[1]]).start()\n"
        "node.wait_for('room', timeout=10)\n"
        "for n in range(1000): node.publish('room', n)\n"
        "node.stop(); node.stop()\n"
    )
    with SyncNode("tcp://127.0.0.1:*") as here, here.subscribe("room") as messages:
        ran = subprocess.run(
            [sys.executable, "-X", "dev", "-W", "error", "-c", script, here.endpoint],
            cwd=ROOT,
            check=False,
            capture_output=True,
            text=True,
            timeout=WAIT_S * 3,
        )
        assert (ran.returncode, ran.stderr) == (0, "")
        got: list[object] = []
        while len(got) < 1000:
            got += [message.data for message in messages.get_many(timeout=WAIT_S)]
        assert got == list(range(1000))
