"""`flush` and each orderly end of a process wait until the peers have the earlier messages."""

import os
import subprocess
import sys

import pytest

from crdtpubsub import SyncNode
from tests.contract.messages.helpers import ANY_PORT, warnings_in
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import WAIT_S, joined, wait_until
from tests.support.processes.remote import Remote, network
from tests.support.releases import ROOT

pytestmark = pytest.mark.net


@async_test
async def test_flush_returns_when_messages_are_in_the_queues_of_peers(setup):
    async with setup.scopes(3) as [here, *others]:
        readers = [await joined(other, "ann", "room") for other in others]
        await here.node.flush(timeout=WAIT_S)
        for rounds in (1, 2):
            for _ in range(5_000):
                here.publish_nowait("room", "small")
            await here.publish("room", bytes(3_000_000))
            await here.node.flush(timeout=WAIT_S)
            assert [reader.pending for reader in readers] == [rounds * 5_001] * 2


# ---------------------------------------------------------------- the end of a process

PUBLISHER = """
import multiprocessing, sys
from crdtpubsub import SyncNode

def publish(seed, how, *sizes):
    node = SyncNode(seeds=[seed]).start()
    node.wait_for("room", timeout=30)
    for number, size in enumerate(sizes):
        assert node.publish("room", [number, bytes(int(size))]).members == 1
    if how == "close":
        node.close()
    elif how == "stop":  # as a signal handler or a finalizer may
        node.stop()
        node.stop()

if __name__ == "__main__":
    if (how := sys.argv[2]) in ("fork", "forkserver"):
        child = multiprocessing.get_context(how).Process(target=publish, args=sys.argv[1:])
        child.start()
        child.join()
        sys.exit(child.exitcode)
    publish(*sys.argv[1:])
"""


def run_script(command, text, directory, *arguments):
    """Run it from a file, which the children of `multiprocessing` can import."""
    path = directory / "publisher.py"
    path.write_text(text)
    return subprocess.run(
        [*command, str(path), *map(str, arguments)],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize("how", ["close", "stop", "exit", "fork", "forkserver"])
def test_messages_arrive_although_their_process_exits(how, tmp_path):
    """A new link takes only 32 KiB until it is acknowledged."""
    sizes = [*[500] * 1000, 40_000, 3_000_000, 1, 200_000]
    command = [sys.executable, "-X", "dev", "-W", "error"] if how == "stop" else python()
    with SyncNode(ANY_PORT) as node, node.subscribe("room") as reader:
        ran = run_script(command, PUBLISHER, tmp_path, node.endpoint, how, *sizes)
        assert (ran.returncode, ran.stderr) == (0, "")
        received = [reader.get(timeout=WAIT_S).data for _ in sizes]
        assert [(number, len(data)) for number, data in received] == [*enumerate(sizes)]
        wait_until(lambda: not node.peers())  # it has said goodbye


LATE_PUBLISHER = """
import atexit, os, sys, threading
from crdtpubsub import SyncNode

seed, how = sys.argv[1:]

def publish(node=None):
    node = node or SyncNode.shared(seeds=[seed])
    node.wait_for("room", timeout=30)
    node.publish("room", bytes(3_000_000))

def in_a_thread():
    node = SyncNode.shared(seeds=[seed])
    threading.Thread(target=lambda: (threading.main_thread().join(), publish(node))).start()

if how == "atexit":
    atexit.register(lambda: publish(started))
import multiprocessing.util
started = SyncNode.shared(seeds=[seed])

if how == "child exits":
    with started.subscribe("other"):
        if not os.fork():
            sys.exit()
        assert os.wait()[1] == 0
    publish()
elif how == "billiard":
    import billiard
    child = billiard.Process(target=publish)
    child.start()
    child.join()
elif __name__ == "__main__" and how != "atexit":
    target = publish if how == "forkserver" else in_a_thread
    child = multiprocessing.get_context(how).Process(target=target)
    child.start()
    child.join()
"""
NIGHTLY_ENDS = ("atexit", "child exits", "billiard", "spawn", "forkserver")


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", ["fork", *[pytest.param(how, marks=pytest.mark.nightly) for how in NIGHTLY_ENDS]]
)
def test_node_serves_the_last_code_of_its_process(how, tmp_path):
    """Exit handlers, threads that outlive a worker's target, and nodes started by an import."""
    if how == "billiard":
        pytest.importorskip(
            "billiard", reason="celery is not installed: pip install -e '.[nightly]'"
        )
    with SyncNode(ANY_PORT) as node, node.subscribe("room") as reader:
        ran = run_script([sys.executable], LATE_PUBLISHER, tmp_path, node.endpoint, how)
        assert ran.returncode == 0, ran.stderr
        assert len(reader.get(timeout=WAIT_S).data) == 3_000_000


@pytest.mark.slow
@pytest.mark.parametrize("is_down", [False, True])
def test_paused_peer_delays_close_for_a_bounded_time_and_is_named(is_down, caplog):
    with network("seeds") as (first, others), Remote("paused") as peer:
        peer.start(**first)
        peer.run("join('room')")
        with SyncNode(**others) as node:
            node.wait_for("room", timeout=WAIT_S)
            note = f" (node {node.peers()[0].node[:8]}, which is down)" if is_down else ""
            with peer.paused():
                for _ in range(10):
                    node.publish("room", bytes(10_000))
                if is_down:
                    wait_until(lambda: not node.count("room"), timeout=6 * WAIT_S)
                node.close()
    (warning,) = warnings_in(caplog)
    assert f": 10 for paused{note}" in warning
