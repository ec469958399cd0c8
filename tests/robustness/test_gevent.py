"""A node after gevent's `monkey.patch_all()`: gunicorn -k gevent, Flask-SocketIO."""

import subprocess
import sys

import pytest

from tests.robustness.patching import PATCHED_FIRST, PATCHED_LATE
from tests.support.processes.cluster import ROOT

pytestmark = [pytest.mark.net, pytest.mark.slow]


WORK = """
import gevent
from crdtpubsub import SyncNode

ticks = 0

def tick():
    global ticks
    while True:
        ticks += 1
        gevent.sleep(0.001)

def read(reader):
    return [reader.get(timeout=10).data for _ in range(20)]

def answer(worker):
    while True:
        request = worker.get()
        gevent.sleep(0.001)
        request.reply(request.data + 1)

gevent.spawn(tick)
with SyncNode("tcp://127.0.0.1:*") as here, SyncNode(seeds=[here.endpoint]) as there:
    readers = [there.subscribe("room") for _ in range(30)]
    reading = [gevent.spawn(read, reader) for reader in readers]
    worker = there.client()
    worker.join("jobs")
    gevent.spawn(answer, worker)
    here.wait_for("room", 30, timeout=10)
    here.wait_for("jobs", 1, timeout=10)
    for number in range(20):
        assert here.publish("room", number, confirm=10).members == 30
    for done in gevent.joinall(reading, timeout=10):
        assert done.get() == list(range(20))
    asked = [gevent.spawn(here.request, "jobs", n, timeout=10) for n in range(20)]
    assert [each.get(timeout=10).data for each in asked] == list(range(1, 21))
    before = ticks
    try:
        readers[0].get(timeout=0.3)
    except TimeoutError:
        assert ticks > before, "the other greenlets stood still"
print("done")
"""


SUBPROCESSES = """
import gevent, subprocess, tempfile
from crdtpubsub import SyncNode

with SyncNode(), tempfile.TemporaryFile("a+b", 0) as file:
    for _ in range(5):
        job = gevent.spawn(file.write, b".")
        subprocess.run("true")
        job.join()
    assert file.seek(0, 2) == 5, "a forked child ran the job too"
print("done")
"""

CLOSE_IN_THE_HUB = """
import gevent
from crdtpubsub import SyncNode

with SyncNode() as node, node.subscribe("room") as messages:
    gevent.get_hub().loop.run_callback(node.close)  # where an idle process handles signals
    assert list(messages) == []
print("done")
"""

MANY_READERS = """
import gevent
from crdtpubsub import SyncNode

with SyncNode() as node, node.subscribe("room") as messages:
    readers = [gevent.spawn(messages.get) for _ in range(12)]
    gevent.idle()
    node.publish("room", 0)
    gevent.killall(readers[:2], block=False)
    for number in range(1, 12):
        node.publish("room", number)
    assert len(gevent.joinall(readers, timeout=10)) == 12, "a greenlet slept beside a message"
print("done")
"""

LOG_HANDLER = """
import logging
from crdtpubsub import SyncNode

class Publish(logging.Handler):
    def emit(self, record):
        if record.name == "app":  # the node logs this peer while the handler is locked
            with SyncNode(seeds=[node.endpoint]) as peer:
                peer.wait_for("logs", 1, timeout=10)
        node.publish("logs", record.name, confirm=10)

with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("logs") as logs:
    logging.basicConfig(level=logging.DEBUG, handlers=[Publish()])
    logging.getLogger("app").info("hello")
    assert [logs.get(timeout=10).data for _ in range(2)] == ["app", "crdtpubsub"]
print("done")
"""

FIRST_HUB = """
import asyncio, sys, time
from crdtpubsub._util.concurrency.native import thread

def use_gevent():
    time.sleep(0.001)
    asyncio.run(asyncio.sleep(0.001))
    print(set(sys.modules) - imported or "done")

native = thread(use_gevent, "native")
imported = set(sys.modules)
native.start()
native.join()
"""
"""Two threads that import one module deadlock on gevent's locks, so a native one imports none."""

CHANNEL_LAYER = """
import asyncio, gevent, os, threading
from asgiref.sync import async_to_sync
from crdtpubsub import SyncNode
from crdtpubsub.django import ChannelLayer, local

threading.excepthook = lambda failed: (print(failed.exc_value, flush=True), os._exit(1))
local.SWEEP_S = 0.001
maintain, rounds = local.LocalLayer._maintain, []

def counted_maintain(self):
    maintain(self)
    rounds.append(None)

local.LocalLayer._maintain = counted_maintain
layer = ChannelLayer(capacity=10**6)

async def prefix():
    return layer.client_prefix  # starts the node, beside a running loop

assert async_to_sync(prefix)().startswith(SyncNode.shared().id)
async_to_sync(layer.group_add)("room", "jobs")  # starts the maintenance thread
sent = 0
while len(rounds) < 10:
    async_to_sync(layer.send)("jobs", {"number": sent})
    sent += 1
    gevent.sleep(0.001)
    assert asyncio._get_running_loop() is None, "the layer's loop runs in this thread"
assert [async_to_sync(layer.receive)("jobs")["number"] for _ in range(sent)] == [*range(sent)]

def restart_maintenance():
    async_to_sync(layer.new_channel)()
    thread = layer._local._thread
    async_to_sync(layer.close)()
    thread.join()
    return len(os.listdir("/proc/self/fd"))

counts = [restart_maintenance() for _ in range(12)]
assert counts[-1] - counts[0] < 6, f"each thread leaks file descriptors: {counts}"
print("done")
"""

CLOSED_NODES = """
import os, tempfile
from crdtpubsub import SyncNode

def files_after_a_node(**options):
    SyncNode(**options).start().close()
    return len(os.listdir("/proc/self/fd"))

with tempfile.TemporaryDirectory() as directory:
    for options in ({}, {"bind": "tcp://127.0.0.1:*", "state_dir": directory}):
        counts = [files_after_a_node(**options) for _ in range(12)]
        assert min(counts[-3:]) - min(counts[:3]) < 5, f"each node leaks descriptors: {counts}"
print("done")
"""


@pytest.mark.parametrize(
    "work",
    [
        WORK,
        SUBPROCESSES,
        CLOSE_IN_THE_HUB,
        LOG_HANDLER,
        FIRST_HUB,
        CHANNEL_LAYER,
        CLOSED_NODES,
        MANY_READERS,
    ],
    ids=["wait", "fork", "signal", "log", "imports", "django", "descriptors", "readers"],
)
@pytest.mark.parametrize(
    "patch",
    [PATCHED_FIRST, pytest.param(PATCHED_LATE, marks=pytest.mark.nightly)],
    ids=["first", "late"],
)
def test_greenlets_share_a_node(patch: str, work: str) -> None:
    pytest.importorskip("gevent")
    ran = subprocess.run(
        [sys.executable, "-c", patch + work],
        cwd=ROOT,
        check=False,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (ran.returncode, ran.stdout) == (0, "done\n"), ran.stderr
    assert "BlockingSwitchOutError" not in ran.stderr
