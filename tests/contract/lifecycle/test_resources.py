"""A process that runs out of files, threads or memory keeps its node, and does not spin."""

import asyncio
import subprocess
import time

import pytest

from crdtpubsub import PeerDown, PeerLeft, SyncNode
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.processes.cluster import WAIT_S, Cluster, cpu_s, until
from tests.support.systems import needs_linux

pytestmark = [pytest.mark.net, pytest.mark.slow, needs_linux("/proc and these limits")]

WATCHED_S = 2.0


def run(program, *arguments):
    """Return the output of a program that succeeds without a warning."""
    command = [*python("-W", "error"), "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


def cpu_share(pid):
    before_s, began_s = cpu_s(pid), time.monotonic()
    time.sleep(WATCHED_S)
    return (cpu_s(pid) - before_s) / (time.monotonic() - began_s)


@pytest.mark.nightly
@async_test
async def test_idle_node_uses_under_a_percent_of_a_core():
    async with Cluster(flags=()) as cluster:
        processes = await cluster.start_all("a", "b", "c", "d", "e")
        for process in processes:
            await process.join("room", *(f"c{n}" for n in range(20)))
        await cluster.settle(*processes)

        async def is_idle():
            shares = await asyncio.gather(*[asyncio.to_thread(cpu_share, x.pid) for x in processes])
            return sum(shares) / len(shares) < 0.01

        await until(is_idle)


TAKES_ALL_FILES = """
import os, resource, select, sys, time
from crdtpubsub import SyncNode

resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
with SyncNode(*sys.argv[1:], name="poor") as node:
    held = []

    def hoard():
        while True:
            try:
                held.append(os.open(os.devnull, os.O_RDONLY))
            except OSError:
                return

    def is_paused():
        if node.endpoint.startswith("ipc://"):
            return os.path.islink(node.endpoint.removeprefix("ipc://"))
        return node.stats().counters["transport_files_short"]

    hoard()
    while not is_paused():
        time.sleep(0.01)
        hoard()
    print(node.endpoint, flush=True)
    while not select.select([0], [], [], 0.01)[0]:
        hoard()  # whatever was given back meanwhile
    for file in held:
        os.close(file)
    while [peer.name for peer in node.peers() if peer.linked] != ["newcomer"]:
        time.sleep(0.01)
    print("met", flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("bind", [(), ("tcp://127.0.0.1:*",)])
def test_new_node_waits_until_the_other_process_has_free_files(bind):
    """libzmq aborts a process that cannot accept at an ipc endpoint, and spins at a tcp one."""
    command = [*python(), "-c", TAKES_ALL_FILES, *bind]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as poor:
        there = poor.stdout.readline().strip()
        with SyncNode(*bind, name="newcomer", seeds=[there], wait_for_peers=False):
            assert cpu_share(poor.pid) < 0.15
            assert poor.poll() is None
            poor.stdin.write("!\n")
            assert poor.stdout.readline() == "met\n"
            poor.stdin.close()
            assert poor.wait(30) == 0


ALMOST_NONE = """
import asyncio, os, resource, sys
from crdtpubsub import ConfigError, Node

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    held = []
    while len(os.listdir("/proc/self/fd")) < 200 - int(sys.argv[1]):
        held.append(os.open(os.devnull, os.O_RDONLY))
    try:
        await Node().start()
    except ConfigError as error:
        assert "ulimit -n" in str(error), error
    else:
        raise AssertionError("it started")
    for file in held:
        os.close(file)
    async with Node():
        pass

asyncio.run(main())
"""


@pytest.mark.parametrize("left", ["3", "6", "10"])
def test_start_without_free_files_raises_an_error(left):
    """libzmq would abort the process, or leave its context behind."""
    assert run(ALMOST_NONE, left) == ""


FEW_THREADS = """
import os, resource, sys
from crdtpubsub import ConfigError, SyncNode

os.setresuid(*[40_000 + os.getpid() % 20_000] * 3)  # the limit counts what a user runs, not root's
limit = 1 + int(sys.argv[1])
resource.setrlimit(resource.RLIMIT_NPROC, (limit, limit))
try:
    with SyncNode("tcp://127.0.0.1:*", secret=sys.argv[2] or None, insecure=True):
        print("started")
except (ConfigError, RuntimeError) as error:
    assert "thread" in str(error), error
    print("refused")
"""


@pytest.mark.nightly
@pytest.mark.root
@pytest.mark.parametrize(("secret", "needed"), [("", 3), ("a secret of some length", 4)])
def test_start_without_free_threads_raises_an_error(secret, needed):
    """libzmq aborts the process when it cannot start one of its threads."""
    for left in range(needed + 2):
        assert run(FEW_THREADS, str(left), secret) == ("started" if left >= needed else "refused")


TAKES_ALL_MEMORY = """
import asyncio, resource, sys, time
from crdtpubsub import Node

def fill(hoard, size):
    try:
        while True:
            hoard.append(bytearray(size))
    except MemoryError:
        return

async def main():
    async with Node("tcp://127.0.0.1:*", seeds=[sys.argv[1]]) as node:
        await node.client("h").join("room")
        await node.wait_for("room", 2, timeout=20)
        await node.converged(timeout=20)
        used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (used + 48 * 2**20, resource.RLIM_INFINITY))
        hoard = []
        fill(hoard, 2**20)
        fill(hoard, 4096)
        time.sleep(3)  # probes go on meanwhile; asyncio itself would need memory
        hoard.clear()
        await node.publish("room", "still here")
        await node.drain()

asyncio.run(main())
"""


def test_application_that_takes_all_memory_keeps_its_links():
    with SyncNode("tcp://127.0.0.1:*") as node, node.subscribe("room") as room:
        events = node.events()
        subprocess.run([*python(), "-c", TAKES_ALL_MEMORY, node.endpoint], check=True)
        assert room.get(timeout=WAIT_S).data == "still here"
        assert isinstance(next(x for x in events if isinstance(x, PeerDown | PeerLeft)), PeerLeft)
