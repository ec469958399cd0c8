"""A running node does not wait for the disk of its runtime directory."""

import asyncio
import subprocess
import sys
import threading
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from crdtpubsub import Node
from crdtpubsub._runtime.io.scanner import Scanner
from crdtpubsub._transport import accept
from crdtpubsub._transport.discovery.local import RUNTIME_DIR, LocalEntry
from tests.support.coroutines import async_test
from tests.support.disks import disk  # noqa: F401
from tests.support.forking import python
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, local_nodes, until
from tests.support.processes.cluster import ROOT
from tests.transport.broker.helpers import with_mutual_tls

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

SCANNING = replace(PATIENT, discovery_interval_s=0.01)

PEER = """
import sys
from crdtpubsub import SyncNode
with SyncNode(wait_for_peers=False) as node, node.subscribe("peer"):
    sys.stdin.read()
"""

AUDIT = """
import os, sys, threading
from pathlib import Path
from unittest.mock import patch
from crdtpubsub import Config, SyncNode
from crdtpubsub._api.for_integrations.access import runtime_of
from crdtpubsub._api.for_integrations.undelivered import causes_of_isolation
from crdtpubsub._transport import accept
from tests.support.internals import node_of
from tests.support.waiting import wait_until

EVENTS = {"open", "os.listdir", "os.scandir", "os.mkdir", "os.remove", "os.rename", "os.utime"}
watched = set()

def audit(event, arguments):
    if event in EVENTS and threading.current_thread().name in watched:
        if not str(arguments[0]).startswith(("/proc/", "/dev/")):
            print(threading.current_thread().name, event, arguments[0], flush=True)

sys.addaudithook(audit)
broker = sys.argv[1] or None
config = Config(discovery_interval_s=0.01)
with SyncNode(name="a", broker=broker, config=config, wait_for_peers=False) as node:
    runtime = runtime_of(node_of(node))
    watched.add("crdtpubsub-a")
    with SyncNode(broker=broker, wait_for_peers=False) as other, other.subscribe("room") as room:
        watched.add("MainThread")
        node.wait_for("room", timeout=30)
        node.publish("room", 1)
        room.get(timeout=30)
        if broker:
            runtime.call_soon("notes", lambda: runtime.core.transport._session.fail(OSError()))
            wait_until(lambda: runtime.core.transport.stats["broker_connects"] > 1)
        else:
            wait_until(lambda: runtime.addresses.seeds.current)
            runtime.core.engine.describe_endpoint(other.endpoint)
            watched.remove("MainThread")
            path = Path(node.endpoint.removeprefix("ipc://"))
            for file in path.parent.glob(f"{path.stem}.*"):
                file.unlink()
            wait_until(lambda: path.exists() and path.with_suffix(".pipe").exists())
            with patch.object(accept, "free_files", lambda _most: [9]):
                wait_until(path.is_symlink)
            wait_until(path.is_socket)
            watched.add("MainThread")
        causes_of_isolation(node_of(node))
    wait_until(lambda: not runtime.addresses.seeds.current)
    watched.clear()
"""


@pytest.fixture
def stalled(disk, monkeypatch):  # noqa: F811
    monkeypatch.setenv(RUNTIME_DIR, str(disk.path))
    return disk.stalled


@contextmanager
def peer_process():
    with subprocess.Popen([*python(), "-c", PEER], stdin=subprocess.PIPE) as process:
        yield process


def socket_of(node):
    return Path(node.endpoint.removeprefix("ipc://"))


async def exchange(sender, receiver):
    async with receiver.subscribe("room") as room:
        await sender.publish("room", "hello")
        assert (await room.get(timeout=WAIT_S)).data == "hello"


@pytest.fixture
def until_scan_was_due(monkeypatch):
    """Return a function that waits until the I/O threads of some nodes have asked for a scan."""
    callers, start = set(), Scanner.start

    def record_and_start(scanner):
        callers.add(threading.current_thread().name)
        start(scanner)

    async def wait(*nodes):
        callers.clear()
        await until(lambda: callers >= {f"crdtpubsub-{node.name}" for node in nodes})

    monkeypatch.setattr(Scanner, "start", record_and_start)
    return wait


@pytest.mark.slow
@pytest.mark.parametrize("end", ["killed", "closed"])
@async_test
async def test_messages_and_failure_detection_do_not_wait_for_the_disk(
    stalled, until_scan_was_due, end
):
    async with local_nodes(2, SCANNING) as (a, b):
        with peer_process() as peer:
            await until(lambda: a.count("peer") and b.count("peer"))
            await until(lambda: all(each.linked for each in (*a.peers(), *b.peers())))
            with stalled():
                if end == "killed":
                    peer.kill()
                else:
                    peer.stdin.close()
                await until_scan_was_due(a, b)
                await until(lambda: not a.count("peer") and not b.count("peer"))
                await exchange(a, b)


@pytest.mark.slow
@pytest.mark.parametrize("during_stall", ["pause", "resume"])
@async_test
async def test_lack_of_descriptors_does_not_wait_for_the_disk(stalled, monkeypatch, during_stall):
    async with (
        local_nodes(1, PATIENT) as (a,),
        Node("tcp://127.0.0.1:*", seeds=[a.endpoint], wait_for_peers=False) as b,
    ):
        await until(lambda: [peer.linked for peer in (*a.peers(), *b.peers())] == [True, True])
        pauses = during_stall == "pause"
        free_fds = [*range(accept.FILES_LOW)] if pauses else [9]
        monkeypatch.setattr(accept, "free_files", lambda _most: free_fds)
        await until(lambda: socket_of(a).is_symlink() != pauses)
        with stalled():
            free_fds = [9] if pauses else [*range(accept.FILES_LOW)]
            await until(lambda: core_of(a).transport.lacks_descriptors == pauses)
            await exchange(a, b)
            await exchange(b, a)
        await until(lambda: socket_of(a).is_symlink() == pauses)


@pytest.mark.slow
@async_test
async def test_stall_right_after_a_scan_has_restored_files_delays_nothing(
    stalled, monkeypatch, caplog
):
    scanned = threading.Event()
    has_stalled = threading.Event()
    announce = LocalEntry.announce

    def announce_and_wait(*arguments):  # the last step of a scan that has restored files
        announce(*arguments)
        scanned.set()
        has_stalled.wait(WAIT_S)

    async with local_nodes(1, replace(PATIENT, discovery_interval_s=1000)) as (a,):
        monkeypatch.setattr(LocalEntry, "announce", announce_and_wait)
        socket_of(a).with_suffix(".pipe").unlink()
        socket_of(a).unlink()
        await until(scanned.is_set)
        with stalled():
            has_stalled.set()
            await until(lambda: "was deleted, and is restored" in caplog.text)
            async with Node("tcp://127.0.0.1:*", seeds=[a.endpoint], wait_for_peers=False) as late:
                await late.met(1, timeout=WAIT_S)
                await exchange(late, a)


@pytest.mark.slow
@async_test
async def test_start_and_close_do_not_block_the_event_loop(stalled, until_scan_was_due):
    async with local_nodes(3, SCANNING) as (a, b, leaving), AsyncExitStack() as stack:
        late = Node(wait_for_peers=False)
        stack.push_async_callback(late.close)
        with stalled():
            starting = asyncio.create_task(late.start())
            closing = asyncio.create_task(leaving.close())
            await until(lambda: len(a.peers()) == 1)
            await until_scan_was_due(a, b)
            core_of(leaving).read(lambda: None)  # the lock is free
            await exchange(a, b)
            assert not starting.done()
            assert not closing.done()
        await closing
        await starting


def file_accesses(broker_url=""):
    """An audit hook cannot be removed, and a new interpreter also shows lazy imports."""
    command = [sys.executable, "-c", AUDIT, broker_url]
    return subprocess.check_output(command, text=True, cwd=ROOT).splitlines()


def test_io_thread_and_callers_use_no_file():
    assert file_accesses() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["redis", pytest.param("nats", marks=pytest.mark.nightly)])
def test_io_thread_uses_no_file_to_reconnect_to_a_broker(kind, tmp_path):
    with with_mutual_tls(kind, tmp_path) as broker:
        assert file_accesses(broker.url) == []
