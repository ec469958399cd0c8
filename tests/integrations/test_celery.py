"""The processes of a real Celery worker deliver their last messages, and send a goodbye."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from typing import Final

import pytest

from crdtpubsub import SyncNode
from tests.support.processes.cluster import ROOT, WAIT_S
from tests.support.systems import needs_unix
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.nightly, needs_unix("fork")]


@pytest.fixture(autouse=True)
def needs_celery():
    pytest.importorskip("celery", reason="celery is not installed: pip install -e '.[nightly]'")


COUNT: Final = 30

TASKS: Final = f"""
import os
from celery import Celery, signals
from crdtpubsub import SyncNode

app = Celery(broker="filesystem://")
app.conf.worker_enable_remote_control = False
app.conf.broker_transport_options = {{
    **dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], "broker"),
    "polling_interval": 0.02,
}}
kept = []

def start_node(**_):
    kept.append(SyncNode.shared())

def burst(node=None):
    node = node or SyncNode.shared()
    node.wait_for("news", timeout=30)
    for number in range({COUNT}):
        node.publish_nowait("news", [number, node.id, bytes(100_000)])

@signals.worker_ready.connect
def send_first_task(**_):
    job.delay()
"""

RECYCLED: Final = """
@app.task
def job():
    open(f"ran.{os.getpid()}", "w").close()

@signals.worker_process_shutdown.connect
def say_goodbye(**_):
    if os.path.exists(f"ran.{os.getpid()}"):
        burst(*kept[-1:] if USES_KEPT else ())
"""
IN_CHILD: Final = "signals.worker_process_init.connect(start_node)\n"


@contextmanager
def worker(directory, tasks, *options):
    (directory / "broker").mkdir()
    (directory / "tasks.py").write_text(TASKS + tasks)
    path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    with subprocess.Popen(
        [sys.executable, "-m", "celery", "-A", "tasks", "worker", "-c", "1", *options],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": path},
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def check_burst_and_goodbye(node, news):
    received = [news.get(timeout=WAIT_S).data for _ in range(COUNT)]
    assert [number for number, _, _ in received] == [*range(COUNT)]
    _, sender, _ = received[0]
    wait_until(lambda: sender not in [peer.node for peer in node.peers()], timeout=WAIT_S)


@pytest.mark.parametrize(
    "setup",
    [
        "USES_KEPT = False",
        "USES_KEPT = False; start_node()",
        IN_CHILD + "USES_KEPT = True",
        IN_CHILD + "USES_KEPT = True; start_node()",
    ],
    ids=["first use", "node in the parent", "node in the child", "node in both"],
)
def test_recycled_child_publishes_in_its_shutdown_signal(setup, tmp_path):
    with (
        SyncNode() as node,
        node.subscribe("news") as news,
        worker(tmp_path, setup + RECYCLED, "--max-tasks-per-child", "1"),
    ):
        check_burst_and_goodbye(node, news)
