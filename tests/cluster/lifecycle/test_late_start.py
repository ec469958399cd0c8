"""A node that starts while its process exits delivers its messages, or fails to start."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import SyncNode
from tests.support.nodes import WAIT_S, wait_until
from tests.support.releases import ROOT
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("every start method of a worker")]

COUNT: Final = 20
REFUSAL: Final = "RuntimeError: can't create new thread at interpreter shutdown"

PRELUDE: Final = f"""
import atexit, os, sys

def shared():
    from crdtpubsub import SyncNode
    return SyncNode.shared()

def publish(node=None):
    node = node or shared()
    node.wait_for("results", timeout=30)
    for number in range({COUNT}):
        node.publish_nowait("results", [number, bytes(100_000)])
"""

AT_EXIT: Final = {
    "first import": "atexit.register(publish)",
    "first import but threading": "import threading; atexit.register(publish)",
    "registered before the import": "atexit.register(publish); import crdtpubsub",
    "registered after the import": "import crdtpubsub; atexit.register(publish)",
    "second shared node": "atexit.register(publish); shared()",
    "forked child": """
atexit.register(publish)
import crdtpubsub
if os.fork():
    os._exit(os.wait()[1])
""",
}

WORKER: Final = """
import multiprocessing, threading

def late_thread():
    threading.main_thread().join()
    {late}

def target():
    threading.Thread(target=late_thread).start()
    {target}

if __name__ == "__main__":
    {parent}
    worker = multiprocessing.get_context({method!r}).Process(target=target)
    worker.start()
    worker.join()
"""

IN_WORKER: Final = {
    "first import": {},
    "node in the parent": {"parent": "shared()"},
    "second shared node": {"target": "shared().close()"},
    "failed target": {"target": "shared(); raise KeyError"},
    "used by a later thread": {
        "late": "node, first = shared(), threading.current_thread(); "
        "threading.Thread(target=lambda: (first.join(), publish(node))).start()"
    },
    "starts a process": {
        "late": "node, child = shared(), multiprocessing.get_context('fork').Process(); "
        "child.start(); child.join(); publish(node)"
    },
    "node from a fork hook": {
        "parent": "import crdtpubsub; nodes = []; "
        "os.register_at_fork(after_in_child=lambda: nodes.append(shared()))",
        "late": "publish(*nodes)",
    },
}


def run(program: str, directory: Path) -> str:
    """Run a program in a new interpreter, and return its stderr."""
    path = directory / "program.py"
    path.write_text(PRELUDE + program)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", str(path)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=6 * WAIT_S, check=True
    ).stderr


def run_and_receive(program: str, directory: Path) -> str:
    """Check that all messages arrive and that each node sends a goodbye. Return stderr."""
    with SyncNode() as node, node.subscribe("results") as results:
        stderr = run(program, directory)
        assert [results.get(timeout=WAIT_S).data[0] for _ in range(COUNT)] == [*range(COUNT)]
        wait_until(lambda: not node.peers())
    return stderr


def in_worker(method: str, parent: str = "", target: str = "", late: str = "publish()") -> str:
    return WORKER.format(method=method, parent=parent, target=target, late=late)


@pytest.mark.parametrize("case", AT_EXIT)
def test_node_starts_in_an_atexit_function(case: str, tmp_path: Path) -> None:
    assert run_and_receive(AT_EXIT[case], tmp_path) == ""


def test_atexit_function_uses_a_node_that_started_before(tmp_path: Path) -> None:
    assert run_and_receive("shared(); atexit.register(publish)", tmp_path) == ""


@pytest.mark.parametrize("case", IN_WORKER)
def test_node_starts_after_the_target_of_a_worker(case: str, tmp_path: Path) -> None:
    stderr = run_and_receive(in_worker("fork", **IN_WORKER[case]), tmp_path)
    assert stderr.splitlines()[-1:] == (["KeyError"] if case == "failed target" else [])


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_late_thread_with_other_start_methods(method: str, tmp_path: Path) -> None:
    assert run_and_receive(in_worker(method), tmp_path) == ""


def test_start_during_the_teardown_of_modules_raises(tmp_path: Path) -> None:
    program = """
from crdtpubsub import SyncNode

class Reporter:
    def __del__(self, node=SyncNode()):
        node.start()

reporter = Reporter()
"""
    assert REFUSAL in run(program, tmp_path)
