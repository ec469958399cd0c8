"""`flush`, `stop` and `healthy`."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading

import pytest

from crdtpubsub import DrainError, Node, SyncNode
from tests.api.helpers import WAIT_S, nodes, until
from tests.coroutines import async_test
from tests.internals import core_of
from tests.net.cluster import ROOT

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
async def test_a_flush_is_not_held_up_by_what_is_published_after_it() -> None:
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


@async_test
async def test_flush_timeout_names_peers_and_missing_messages() -> None:
    async with nodes(2) as (here, there):
        await there.client().join("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        with core_of(there).lock:  # it takes nothing meanwhile
            for _ in range(7):
                await here.publish("room", "hello")
            with pytest.raises(DrainError, match="still running") as caught:
                await here.flush(timeout=0.05)
        assert caught.value.publications == {there.id: ("n1", 7)}
        await here.flush(timeout=WAIT_S)
        assert here.healthy


@async_test
async def test_flush_timeout_counts_unanswered_confirmed_messages() -> None:
    async with nodes(2) as (here, there):
        await there.client().join("room")
        await here.wait_for("room", 1, timeout=WAIT_S)
        with core_of(there).lock:
            publishing = asyncio.create_task(here.publish("room", "hello", confirm=WAIT_S))
            await until(lambda: bool(core_of(here).tickets))
            with pytest.raises(DrainError) as caught:
                await here.flush(timeout=0.05)
        assert caught.value.publications == {there.id: ("n1", 1)}
        assert (await publishing).complete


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


@async_test
async def test_a_node_is_healthy_while_its_own_thread_keeps_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made = Node("tcp://127.0.0.1:*")
    assert not made.healthy
    async with made as node:
        assert node.healthy
        core = core_of(node)
        monkeypatch.setattr("crdtpubsub.runtime.runtime.LATE_MAX_S", -1e9)
        assert not node.healthy
        monkeypatch.undo()
        await until(lambda: core.sleeping)
        assert node.healthy
    assert not node.healthy
