"""`drain` between processes: a slow reader, one that dies, and a rolling restart."""

import json
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from crdtpubsub import SyncNode
from tests.support.nodes import wait_until
from tests.support.ports import free_port
from tests.support.processes.cluster import suspend
from tests.support.processes.scripts import ended, script

pytestmark = [pytest.mark.net, pytest.mark.timeout(120)]

PUBLISHED: Final = 50_000

Script = subprocess.Popen[str]

READER: Final = """
import asyncio, json, sys
from crdtpubsub import Node, Message

async def main():
    async with Node("{bind}", name="reader") as node:
        client = node.client("c", max_pending_bytes=2**32)
        await client.join("room")
        print("ready", node.endpoint, flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        got = []
        while client.pending:
            got.append((await client.get()).data)
        while any(p.state != "down" for p in node.peers()):  # a goodbye is not acknowledged
            await asyncio.sleep(0.01)
        peers = [p.name for p in node.peers()]
        print(json.dumps({{"got": got, "peers": peers}}), flush=True)
        await asyncio.to_thread(sys.stdin.readline)

asyncio.run(main())
"""

PUBLISHER: Final = """
import asyncio, json, os, signal, sys
from crdtpubsub import ClosedError, DrainError, Node

async def main():
    node = Node(name="publisher", seeds=["{seed}"], wait_for_peers=False)
    await node.start()
    await node.wait_for("room", timeout=20)
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    print("ready", flush=True)
    {wait}
    promised = []
    for number in range({count}):
        receipt = await node.publish("room", number)
        if set(receipt.owners.values()) == {{"queued"}}:
            promised.append(number)
    missing = 0
    draining = asyncio.create_task(node.drain(timeout={timeout}))
    try:
        while True:  # until it takes nothing new
            node.publish_nowait("nobody", number)
            await asyncio.sleep(0)
    except ClosedError:
        print(json.dumps({{"draining": []}}), flush=True)
    try:
        await draining
    except DrainError as error:
        ((name, missing),) = error.publications.values()
        assert name == "reader"
    print(json.dumps({{"promised": promised, "missing": missing}}), flush=True)
    os._exit(0)  # nothing that drain has left behind could leave now

asyncio.run(main())
"""


@contextmanager
def hiccups(process: Script) -> Iterator[None]:
    """Pause the process for half of the time in short bursts, to simulate CPU starvation."""
    done = threading.Event()

    def stop_and_go() -> None:
        while not done.wait(0.03):
            suspend(process.pid)
            done.wait(0.03)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=stop_and_go)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        process.send_signal(signal.SIGCONT)


def read(process: Script) -> dict[str, Any]:
    """Return the next output of the process."""
    assert process.stdout is not None
    said: dict[str, Any] = json.loads(process.stdout.readline())
    return said


def go_on(process: Script) -> None:
    """Unblock the next `readline` of the process."""
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()


@contextmanager
def stage(count: int, timeout: float, wait: str = "") -> Iterator[tuple[Script, Script]]:
    """A reader, and a publisher that floods it."""
    bind = f"tcp://127.0.0.1:{free_port()}"
    publishes = PUBLISHER.format(seed=bind, count=count, timeout=timeout, wait=wait)
    with script(READER.format(bind=bind)) as reads, script(publishes) as floods:
        yield reads, floods


@pytest.mark.slow
def test_drain_after_a_flood_to_a_slow_reader_loses_nothing() -> None:
    """Bare ZeroMQ lost 27,000 of 40,000 when its socket was closed, whatever its linger."""
    with stage(PUBLISHED, 60) as (reads, floods):
        with hiccups(reads):
            assert read(floods) == {"draining": []}
            said = read(floods)
        ended(floods)
        go_on(reads)
        seen = read(reads)
        print(f"promised {len(said['promised'])}, got {len(seen['got'])} of {PUBLISHED}")
        assert said["missing"] == 0
        assert len(said["promised"]) > PUBLISHED // 10
        assert seen["got"] == said["promised"]  # in order, each once, and no other
        assert seen["peers"] == []  # it said goodbye


@pytest.mark.slow
def test_drain_names_a_reader_that_died_and_what_it_lacks() -> None:
    with stage(1000, 60, wait="await asyncio.to_thread(sys.stdin.readline)") as (reads, floods):
        suspend(reads.pid)
        go_on(floods)
        assert read(floods) == {"draining": []}
        reads.kill()
        said = read(floods)
        assert said["missing"] > 0
        warnings = ended(floods)[1].splitlines()  # of sent messages, of unsent ones, or of both
        assert {"message(s) for reader at" in warning for warning in warnings} == {True}, warnings


def test_rolling_restart_delivers_last_messages_on_sigterm() -> None:
    with stage(100, 20, wait="await stop.wait()") as (reads, floods):
        floods.send_signal(signal.SIGTERM)
        assert read(floods) == {"draining": []}
        said = read(floods)
        ended(floods)
        go_on(reads)
        assert read(reads) == {"got": said["promised"], "peers": []}
        assert len(said["promised"]) == 100


BLOCKING_WORKER: Final = """
{prelude}
import signal, time
from crdtpubsub import SyncNode

with SyncNode(seeds=["{seed}"]) as node, node.subscribe("jobs", queue="workers") as jobs:
    signal.signal(signal.SIGTERM, lambda *_: node.drain(timeout=60, wait=False))
    print("ready", flush=True)
    for job in jobs:
        while not node.draining:
            time.sleep(0.01)
        time.sleep(0.05)
        node.publish("results", job.data)
"""


@pytest.mark.slow
@pytest.mark.parametrize("jobs", [0, 5])
@pytest.mark.parametrize(
    "prelude", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"]
)
def test_blocking_worker_drains_from_its_signal_handler(prelude, jobs):
    with SyncNode("tcp://127.0.0.1:*") as boss, boss.subscribe("results") as results:
        with script(BLOCKING_WORKER.format(prelude=prelude, seed=boss.endpoint)) as worker:
            boss.wait_for("jobs", timeout=20)
            for job in range(jobs):
                boss.publish("jobs", job, confirm=20).check()
            worker.send_signal(signal.SIGTERM)
            assert (ended(worker)[1], worker.returncode) == ("", 0)
        results.close()
        assert [result.data for result in results] == [*range(jobs)]


def test_drain_in_the_background_logs_what_was_not_acknowledged(caplog):
    bind = f"tcp://127.0.0.1:{free_port()}"
    with (
        script(READER.format(bind=bind)) as reader,
        SyncNode(seeds=[bind], wait_for_peers=False) as node,
    ):
        node.wait_for("room", timeout=20)
        suspend(reader.pid)
        node.publish("room", 1)
        node.drain(timeout=0.2, wait=False)
        wait_until(lambda: "1 by reader" in caplog.text and not node.healthy)


PAUSED_PUBLISHER: Final = """
import ctypes, json, sys, time
from crdtpubsub import SyncNode

libc = ctypes.PyDLL(None)  # its calls keep the GIL, so the I/O thread is paused too
sys.setswitchinterval(100)  # and after the pause, this thread runs first
with SyncNode(seeds=["{seed}"], wait_for_peers=False) as node:
    node.wait_for("jobs", timeout=20)
    libc.write(1, b"ready\\n", 6)
    libc.getchar()
    members = node.publish_nowait("jobs", "too late")
    while any(peer.state != "down" for peer in node.peers()):
        time.sleep(0.01)
    with node.subscribe("jobs", queue="workers") as jobs:
        job = jobs.get(timeout=20)
print(json.dumps([members, job.data]))
"""


def publish_after_a_drain():
    """Return how many workers the paused publisher still saw, and the job that it got back."""
    with (
        SyncNode("tcp://127.0.0.1:*") as worker,
        worker.subscribe("jobs", queue="workers"),
        script(PAUSED_PUBLISHER.format(seed=worker.endpoint)) as publisher,
    ):
        worker.drain(timeout=20)
        stdout, stderr = publisher.communicate("\n", timeout=60)
    assert stderr == ""
    return json.loads(stdout)


@pytest.mark.slow
def test_publisher_that_was_paused_during_a_drain_keeps_its_job():
    # An I/O thread that was paused with the node's lock runs first, and learns of the drain.
    runs = (publish_after_a_drain() for _ in range(10))
    assert next(job for members, job in runs if members) == "too late"
