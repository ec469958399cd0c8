"""A process that runs out of file descriptors or threads survives, reports it and does not spin."""

import asyncio
import contextlib
import os
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub import Config, SyncNode
from crdtpubsub._protocol.engine.effects import Connect, Redial
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._runtime.storage.directory import StateDirectory
from crdtpubsub._transport import Connected, FrameIn, ZmqTransport, accept, options
from crdtpubsub._transport.discovery.local import LocalEntry
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, Process, cpu_s, until
from tests.support.processes.scripts import FILES, start_with_few_files
from tests.support.waiting import wait_until
from tests.transport.helpers import poll_until

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

WATCHED_S = 2.0


@contextmanager
def strangers(port: int, count: int) -> Iterator[None]:
    """Open connections that send nothing."""
    with contextlib.ExitStack() as all_of_them:
        for _ in range(count):
            stranger = all_of_them.enter_context(socket.socket())
            stranger.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                stranger.connect(("127.0.0.1", port))
        yield


def open_files(process: Process) -> int:
    return sum(1 for _ in Path(f"/proc/{process.pid}/fd").iterdir())


async def count(process: Process, what: str) -> int:
    return int((await process.ask("stats"))[f"transport_{what}"])


async def cpu_share(process: Process) -> float:
    before_s, began_s = cpu_s(process.pid), time.monotonic()
    await asyncio.sleep(WATCHED_S)
    return (cpu_s(process.pid) - before_s) / (time.monotonic() - began_s)


@pytest.mark.nightly
@async_test
async def test_idle_connections_exhaust_neither_files_nor_cpu() -> None:
    """Otherwise ZeroMQ's thread would spin on `accept` and use a whole core."""
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        poor = await start_with_few_files(cluster, "poor", a)
        await cluster.meshed(a, b, poor)
        with strangers(poor.port, 3 * FILES):

            async def shut() -> bool:
                return await count(poor, "connections_shut") > FILES

            await until(shut)
            share = await cpu_share(poor)
            print(f"{100 * share:.0f} % of a core, {open_files(poor)} files")
            assert share < 0.3
            assert open_files(poor) < FILES
            assert await poor.linked() == {a.id, b.id}
            assert poor.id in await a.linked()
            assert poor.id in await b.linked()
        late = await cluster.start("late", seeds=[poor.endpoint])
        await cluster.meshed(a, b, poor, late)


@pytest.mark.nightly
@async_test
async def test_application_without_free_files_keeps_its_links() -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        poor = await start_with_few_files(cluster, "poor", a)
        await cluster.meshed(a, b, poor)
        assert await poor.ask("hoard") > 10
        with strangers(poor.port, 20):

            async def noticed() -> bool:
                return await count(poor, "files_short") > 0

            await until(noticed)
            share = await cpu_share(poor)
            print(f"{100 * share:.0f} % of a core")
            assert share < 0.3
            assert await poor.linked() == {a.id, b.id}
            receipt = await a.ask("publish", channel="room", data="still there?")
            assert receipt["members"] == 0
            await poor.join("room", "reader")
            await until(lambda: a.ask("view", channel="room"))
        await poor.ask("release")
        late = await cluster.start("late", seeds=[poor.endpoint])
        await cluster.meshed(a, b, poor, late)


HOARDER: Final = """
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


@pytest.mark.slow
@pytest.mark.parametrize("bind", [(), ("tcp://127.0.0.1:*",)])
def test_new_node_waits_until_the_other_process_has_free_files(
    bind: tuple[str, ...],
) -> None:
    """libzmq aborts a process that cannot accept at an ipc endpoint, and spins at a tcp one."""
    command = [sys.executable, "-c", HOARDER, *bind]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as poor:
        assert poor.stdin is not None
        assert poor.stdout is not None
        there = poor.stdout.readline().strip()
        with SyncNode(*bind, name="newcomer", seeds=[there], wait_for_peers=False):
            began_s, before_s = time.monotonic(), cpu_s(poor.pid)
            time.sleep(WATCHED_S)  # the measured interval
            share = (cpu_s(poor.pid) - before_s) / (time.monotonic() - began_s)
            assert poor.poll() is None
            assert share < 0.15
            poor.stdin.write("!\n")
            assert poor.stdout.readline() == "met\n"
            poor.stdin.close()
            assert poor.wait(30) == 0


@pytest.mark.parametrize("endpoint", ["tcp://127.0.0.1:*", "tcp://localhost:*", "ipc://{}/sock"])
def test_transport_without_free_files_keeps_its_links(
    endpoint: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b, late = ZmqTransport(), ZmqTransport(), ZmqTransport()
    try:
        there = a.bind(endpoint.format(tmp_path))
        b.connect(there)
        poll_until(b, Connected(there))
        with monkeypatch.context() as poor:
            poor.setattr(accept, "free_files", lambda _most: [9])
            while not a.stats["files_short"]:
                a.poll(1.0)
            if there.startswith("ipc://"):
                wait_until((tmp_path / "sock").is_symlink)
            late.connect(there)
            assert late.poll(0.5) == late.poll(0.5) == []  # no refusal is reported either
            assert b.try_send(there, b"still linked")
            poll_until(a, FrameIn(b"still linked"))
            assert not a.renew(there)
        while a._acceptor.paused or (tmp_path / "sock").is_symlink():
            a.poll(0.1)
        poll_until(late, Connected(there))
    finally:
        for transport in (late, b, a):
            transport.close()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("deleted", [["sock"], ["sock.kept"], ["sock", "sock.kept", "sock.lock"]])
def test_socket_that_is_deleted_while_paused_is_restored(deleted, tmp_path, monkeypatch):
    path = tmp_path / "sock"
    with contextlib.closing(ZmqTransport()) as a, contextlib.closing(ZmqTransport()) as late:
        there = a.bind(f"ipc://{path}")
        with monkeypatch.context() as poor:
            poor.setattr(accept, "free_files", lambda _most: [9])
            while not path.is_symlink():
                a.poll(0.1)
            assert path.lstat().st_atime > time.time()  # so that a dial writes nothing
            for name in deleted:
                (tmp_path / name).unlink()
        while not path.is_socket():
            a.poll(0.1)
            a.renew(there)
            a.listen_again()
        late.connect(there)
        poll_until(late, Connected(there))


def test_process_killed_without_free_files_leaves_nothing_behind() -> None:
    """Its socket has another name at that time."""
    held = LocalEntry("default")
    held.prepare()
    path = Path(held.endpoint.removeprefix("ipc://"))
    for name in (path, f"{path}.kept"):
        with socket.socket(socket.AF_UNIX) as dead:
            dead.bind(str(name))
    Path(f"{path}.lock").write_text("held\n")
    other = LocalEntry("default")
    assert other.others() == ()
    assert list(path.parent.iterdir()) == []


def test_limit_of_open_files_is_raised_to_a_useful_value(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Children inherit the limit, and some programs close every possible file one by one."""
    before, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(options, "FDS_WANTED", 2048)
    try:
        for soft, raised in ((1024, 2048), (3072, 3072)):
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            assert options.raise_fd_limit() == raised
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == (raised, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (before, hard))


@pytest.mark.parametrize("name", ["{}/node.sock", "@{}"])
def test_surplus_connection_to_an_ipc_endpoint_is_closed(name: str, tmp_path: Path) -> None:
    """Also where the name is abstract, which the kernel returns as bytes."""
    name = name.format(tmp_path)
    transport = ZmqTransport()
    try:
        transport.bind(f"ipc://{name}")
        transport._acceptor._open_max = 0
        with socket.socket(socket.AF_UNIX) as stranger:
            stranger.connect(name.replace("@", "\0"))
            ends = time.monotonic() + 10.0
            while not transport.stats["connections_shut"]:
                transport.poll(0.1)
                assert time.monotonic() < ends
    finally:
        transport.close()


ALMOST_NONE: Final = """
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


@pytest.mark.slow
@pytest.mark.parametrize("left", [3, 6, 10])
def test_start_without_free_files_raises_an_error(left: int) -> None:
    """libzmq would abort the process, or leave its context behind."""
    run = subprocess.run(
        [sys.executable, "-W", "error", "-c", ALMOST_NONE, str(left)],
        check=False,
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert (run.returncode, run.stderr) == (0, "")


FEW_THREADS: Final = """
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
@pytest.mark.skipif(os.geteuid() != 0, reason="needs a user that runs nothing else, so root")
@pytest.mark.parametrize(("secret", "needed"), [("", 3), ("a secret of some length", 4)])
def test_start_without_free_threads_raises_an_error(secret: str, needed: int) -> None:
    """libzmq aborts the process when it cannot start one of its threads."""
    for left in range(needed + 2):
        run = subprocess.run(
            [sys.executable, "-c", FEW_THREADS, str(left), secret],
            check=False,
            capture_output=True,
            text=True,
            timeout=30,
        )
        said = "started" if left >= needed else "refused"
        assert (run.returncode, run.stdout.strip(), run.stderr) == (0, said, "")


def test_endpoint_refused_for_lack_of_files_is_dialled_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A peer that is well would otherwise stay down for good."""
    runtime = Runtime(
        bind="tcp://127.0.0.1:*",
        seeds=(),
        advertise=None,
        name=None,
        cluster="default",
        config=Config(),
    )
    runtime.state_directory = StateDirectory(None, "default", None)
    loop = runtime._open()  # without its thread
    transport, there = runtime.core.transport, runtime.endpoint
    try:
        with monkeypatch.context() as poor:
            poor.setattr(transport, "links_max", 0)
            loop.dialer.perform(Connect(there))
        loop.dialer.perform(Redial(there))
        ends = time.monotonic() + 10.0
        while Connected(there) not in transport.poll(1.0):
            assert time.monotonic() < ends
    finally:
        transport.close()
