"""Messages published just before a process exits are delivered, for each kind of exit."""

import logging
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import SyncNode
from tests.support.forking import python
from tests.support.nodes import wait_until
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT, WAIT_S, suspend
from tests.support.processes.scripts import script

pytestmark = [pytest.mark.net, pytest.mark.timeout(120)]


PUBLISHER: Final = """
import multiprocessing, os, sys
from crdtpubsub import SyncNode

def publish(seed, payloads, close):
    node = SyncNode("tcp://127.0.0.1:*", name="publisher", seeds=[seed]).start()
    node.wait_for("room", 1, timeout=30)
    for number, size in enumerate(payloads):
        assert node.publish("room", [number, b"x" * size]).members == 1
    if close:
        node.close()

if __name__ == "__main__":
    seed, how, *payloads = sys.argv[1:]
    work = seed, [int(size) for size in payloads], how == "close"
    if how in ("close", "exit"):
        publish(*work)
    else:
        child = multiprocessing.get_context(how).Process(target=publish, args=work)
        child.start()
        child.join()
        sys.exit(child.exitcode)
"""

SMALL: Final = [500] * 2000
LONG: Final = [40_000, 3_000_000, 1, 200_000]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["close", "exit", "fork", "forkserver"])
@pytest.mark.parametrize("payloads", [SMALL, LONG], ids=["small", "long"])
def test_messages_arrive_although_their_process_exits(how: str, payloads: list[int]) -> None:
    """A new link takes only 32 KiB until it is acknowledged."""
    with tempfile.TemporaryDirectory() as directory, SyncNode("tcp://127.0.0.1:*") as node:
        path = Path(directory) / "publisher.py"
        path.write_text(PUBLISHER)
        with node.subscribe("room", max_pending=10_000, max_pending_bytes=2**30) as reader:
            done = subprocess.run(
                [*python("-W", "ignore"), str(path), node.endpoint, how, *map(str, payloads)],
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                timeout=60,
                check=False,
            )
            assert done.returncode == 0
            got = [reader.get(timeout=WAIT_S).data for _ in payloads]
            assert [(number, len(data)) for number, data in got] == list(enumerate(payloads))  # type: ignore[misc,str-bytes-safe]
            wait_until(lambda: not node.peers())  # it said goodbye


HANGS: Final = """
import sys
from crdtpubsub import SyncNode

with SyncNode("{bind}", name="hangs") as node, node.subscribe("room"):
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_down", [False, True])
def test_stopped_peer_delays_close_for_a_bounded_time(
    caplog: pytest.LogCaptureFixture, is_down: bool
) -> None:
    bind = f"tcp://127.0.0.1:{free_port()}"
    with script(HANGS.format(bind=bind)) as hangs:
        node = SyncNode("tcp://127.0.0.1:*", name="closes", seeds=[bind]).start()
        node.wait_for("room", 1, timeout=WAIT_S)
        suspend(hangs.pid)
        for _ in range(10):
            node.publish("room", b"x" * 10_000)
        note = f" (node {node.peers()[0].node[:8]}, which is down)"
        wait_until(lambda: not (is_down and node.count("room")), timeout=WAIT_S)
        node.close()  # or this test takes too long
        hangs.send_signal(signal.SIGCONT)
    (warning,) = [r.getMessage() for r in caplog.records if r.levelno == logging.WARNING]
    assert f": 10 for hangs{note if is_down else ''}" in warning


LATE_PUBLISHER: Final = """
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


NIGHTLY_ENDS: Final = ("atexit", "child exits", "billiard", "spawn", "forkserver")


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", ["fork", *[pytest.param(how, marks=pytest.mark.nightly) for how in NIGHTLY_ENDS]]
)
def test_node_serves_the_last_code_of_its_process(how: str, tmp_path: Path) -> None:
    """Exit handlers, threads that outlive a worker's target, and nodes started by an import."""
    if how == "billiard":
        pytest.importorskip(
            "billiard", reason="celery is not installed: pip install -e '.[nightly]'"
        )
    path = tmp_path / "publisher.py"
    path.write_text(LATE_PUBLISHER)
    with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("room") as reader:
        command = [sys.executable, "-W", "ignore", str(path), node.endpoint, how]
        subprocess.run(command, env={**os.environ, "PYTHONPATH": str(ROOT)}, timeout=60, check=True)
        assert len(reader.get(timeout=WAIT_S).data) == 3_000_000
