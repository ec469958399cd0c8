"""A fork that skips Python's fork hooks, as those of C programs do."""

import subprocess
import sys

import pytest

from crdtpubsub import SyncNode
from tests.support.nodes import WAIT_S
from tests.support.processes.cluster import ROOT
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, needs_linux("memory that a fork wipes"), pytest.mark.slow]

PROGRAM = """
import ctypes, os, signal, sys, threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from crdtpubsub import ForkedError, SyncNode
from crdtpubsub._api.hooks.uwsgi import pause_io_thread

def open_files():
    names = set()
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            names.add(os.readlink(path))
    return names

def raises_forked_error(call):
    try:
        call()
    except ForkedError:
        return True

def publish():
    assert raises_forked_error(lambda: node.publish("events", "swallowed"))

def get():
    assert raises_forked_error(client.get)

def iterate():
    assert raises_forked_error(lambda: next(client))

def flush():
    assert raises_forked_error(node.flush)

def health():
    assert not node.healthy

def close():
    node.close()

def exit_at_once():
    sys.exit()

def start():
    with unstarted:
        assert unstarted.id != unstarted_id

def shared_in_threads():
    barrier = threading.Barrier(8)
    with ThreadPoolExecutor(8) as pool:
        ids = set(pool.map(lambda _: (barrier.wait(), SyncNode.shared().id)[1], range(8)))
    assert len(ids) == 1 and node.id not in ids
    SyncNode.shared().publish("events", "child")

def reuse_the_descriptor_of_the_lock():
    (fd,) = [fd for fd in range(100) if os.path.realpath(f"/proc/self/fd/{fd}").endswith(".lock")]
    os.dup2(2, fd)
    assert not node.healthy
    os.fstat(fd)

before = open_files()
node, unstarted = SyncNode.shared(), SyncNode()
client, unstarted_id = node.client(), unstarted.id
node.publish("events", "before", confirm=10)
of_node = {name for name in open_files() - before if name.endswith(".lock")}
listening = [line.split() for line in Path("/proc/net/unix").read_text().splitlines()]
of_node |= {f"socket:[{row[6]}]" for row in listening if f"ipc://{row[-1]}" == node.endpoint}
assert len(of_node) > 1

for name in sys.argv[1:]:
    gate = pause_io_thread(node._node._runtime)  # a thread that awaits the GIL would hang the child
    if (pid := ctypes.PyDLL(None).fork()) == 0:
        ctypes.pythonapi._PyParkingLot_AfterFork()  # as `UwsgiSupport` does, after its pause
        signal.alarm(30)
        globals()[name]()
        assert not of_node & open_files(), name
        sys.exit()
    gate.release()
    assert os.waitpid(pid, 0)[1] == 0, name
node.publish("events", "after")
"""

FIRST_USES = (
    "publish get iterate flush health close exit_at_once start shared_in_threads "
    "reuse_the_descriptor_of_the_lock"
)


def test_first_use_in_the_child_disables_the_inherited_node_and_closes_its_files():
    with SyncNode() as node, node.subscribe("events") as events:
        command = [sys.executable, "-c", PROGRAM, *FIRST_USES.split()]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stderr) == (0, "")
        assert [events.get(timeout=WAIT_S).data for _ in range(3)] == ["before", "child", "after"]
