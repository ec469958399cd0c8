"""A node that starts while its process exits delivers its messages, or fails to start."""

import os
import subprocess
import sys

import pytest

from tests.contract.lifecycle.programs import COUNT, expecting_bursts
from tests.support.releases import ROOT
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("forked workers")]

REFUSAL = "RuntimeError: can't create new thread at interpreter shutdown"
PRELUDE = f"""
import atexit, os, sys

def shared():
    from crdtpubsub import SyncNode
    return SyncNode.shared()

def publish():
    node = shared()
    node.wait_for("news", timeout=30)
    for number in range({COUNT}):
        node.publish_nowait("news", [number, bytes(100_000)])
"""

AT_EXIT = {
    "first import": "atexit.register(publish)",
    "first import but threading": "import threading; atexit.register(publish)",
    "registered before the import": "atexit.register(publish); import crdtpubsub",
    "registered after the import": "import crdtpubsub; atexit.register(publish)",
    "second shared node": "atexit.register(publish); shared()",
    "node that started before": "shared(); atexit.register(publish)",
    "forked child": """
atexit.register(publish)
import crdtpubsub
if os.fork():
    os._exit(os.wait()[1])
""",
}

WORKER = """
import multiprocessing, threading

def late_thread():
    threading.main_thread().join()
    publish()

def target():
    threading.Thread(target=late_thread).start()
    {target}

if __name__ == "__main__":
    {parent}
    worker = multiprocessing.get_context("fork").Process(target=target)
    worker.start()
    worker.join()
"""

IN_WORKER = {
    "first import": {},
    "node in the parent": {"parent": "shared()"},
    "second shared node": {"target": "shared().close()"},
    "failed target": {"target": "shared(); raise KeyError"},
}


def run(program, directory):
    """Return the stderr of a program. A new interpreter runs it, since the imports matter."""
    path = directory / "program.py"
    path.write_text(PRELUDE + program)
    command = [sys.executable, "-W", "ignore::DeprecationWarning", path]
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(command, env=env, capture_output=True, text=True, check=True).stderr


def run_and_receive(program, directory):
    with expecting_bursts():
        return run(program, directory)


def in_worker(parent="", target=""):
    return WORKER.format(parent=parent, target=target)


@pytest.mark.parametrize("case", AT_EXIT)
def test_node_starts_in_an_atexit_function(case, tmp_path):
    assert run_and_receive(AT_EXIT[case], tmp_path) == ""


@pytest.mark.parametrize("case", IN_WORKER)
def test_node_starts_after_the_target_of_a_worker(case, tmp_path):
    stderr = run_and_receive(in_worker(**IN_WORKER[case]), tmp_path)
    assert stderr.splitlines()[-1:] == (["KeyError"] if case == "failed target" else [])


def test_start_during_the_teardown_of_modules_raises(tmp_path):
    program = """
from crdtpubsub import SyncNode

class Reporter:
    def __del__(self, node=SyncNode()):
        node.start()

reporter = Reporter()
"""
    assert REFUSAL in run(program, tmp_path)
