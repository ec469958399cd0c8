"""Local discovery: default nodes of one user find each other, and no other nodes."""

# ruff: noqa: ASYNC240 - to look at files is what these tests do, and nothing waits

import asyncio
import os
import shutil
import signal
import socket
import stat
import subprocess
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest

from crdtpubsub import Config, ConfigError, DrainError, Node
from crdtpubsub._transport import ZmqTransport, is_endpoint
from crdtpubsub._transport.discovery import local
from crdtpubsub._transport.discovery.local import RUNTIME_DIR, LocalEntry
from crdtpubsub._transport.ipc import PathLock
from crdtpubsub._util.system import IPC_PATH_BYTES_MAX as PATH_BYTES_MAX
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, forked, until
from tests.support.processes.cluster import ROOT, suspend

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

NO_SCANS = Config(discovery_interval_s=1000)
"""A node must notice the deletion itself, and not in its next periodic scan."""

WORKER = """
import asyncio, concurrent.futures.thread, os, sys  # another user may not read these files
from crdtpubsub import Node
if uid := int(sys.argv[2]):
    os.setgid(uid)
    os.setuid(uid)

async def main():
    async with Node(name=sys.argv[1]) as node:
        print(node.endpoint, *[peer.name for peer in await node.met(0)], flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


def delete_at_once(directory):
    """`rmtree` alone fails if a node restores its files meanwhile."""
    shutil.rmtree(directory.rename(directory.with_name("deleted")))


@contextmanager
def node_process(name, uid=0):
    """Yield a process with a bare `Node()`, its socket file, and the peers that it has found."""
    with subprocess.Popen(
        [*python(), "-c", WORKER, name, str(uid)],
        cwd="/", env={**os.environ, "PYTHONPATH": str(ROOT)}, text=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE,
    ) as process:  # fmt: skip
        try:
            endpoint, *peers = process.stdout.readline().split()
            yield process, Path(endpoint.removeprefix("ipc://")), peers
        finally:
            process.kill()


async def linked(*nodes):
    await until(lambda: all(sum(p.linked for p in n.peers()) == len(nodes) - 1 for n in nodes))


def path_of(owner):
    return Path(owner.endpoint.removeprefix("ipc://"))


def lock_of(path):
    return Path(f"{path}.lock")


def are_back(path):
    return path.exists() and lock_of(path).exists()


@async_test
async def test_nodes_that_start_together_meet_and_remove_the_files_of_a_killed_one():
    with node_process("killed") as (_, path, _):
        assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert path.exists()
    async with AsyncExitStack() as stack:
        await linked(*await asyncio.gather(*[stack.enter_async_context(Node()) for _ in range(4)]))
        await until(lambda: not (path.exists() or lock_of(path).exists()))
    assert not path.parent.exists()  # the last one took it along


@async_test
async def test_nodes_of_another_cluster_are_not_discovered():
    async with Node() as a, Node(cluster="other") as x, Node() as b, Node(cluster="other") as y:
        await linked(a, b)
        await linked(x, y)
        assert [[peer.node for peer in node.peers()] for node in (a, x)] == [[b.id], [y.id]]
        assert path_of(a).parent != path_of(x).parent


@pytest.mark.root
def test_nodes_of_another_user_are_not_discovered():
    uid = 61_000
    shared = Path(f"/tmp/crdtpubsub-{uid}")  # root's runtime directory is not theirs
    with node_process("a"), node_process("x", uid) as (_, path, _):
        assert (path.is_relative_to(shared), shared.stat().st_uid) == (True, uid)
        with node_process("b") as (_, _, ours), node_process("y", uid) as (_, _, theirs):
            assert (ours, theirs) == (["a"], ["x"])
    shutil.rmtree(shared)


@pytest.mark.slow
@async_test
async def test_flush_waits_for_a_paused_node_whose_socket_is_deleted():
    with node_process("paused") as (paused, path, _):
        suspend(paused.pid)
        async with Node(wait_for_peers=False) as script:
            await script.publish("room", "hello")
            delete_at_once(path.parent.parent)
            await until(lambda: script.stats().counters["transport_refused"])
            with pytest.raises(DrainError):
                await script.flush(timeout=0.5)
            paused.send_signal(signal.SIGCONT)
            await script.met(1, timeout=WAIT_S)
            await script.flush(timeout=WAIT_S)


@async_test
async def test_peer_without_its_file_is_known_when_the_own_file_is_back(monkeypatch):
    """Otherwise a refused dial would prove its end, and `flush` would not wait for it."""
    peer = LocalEntry("default")
    peer.prepare()
    known = []
    announce = LocalEntry.announce

    def check_and_announce(entry, *arguments):
        known.append(entry.runs_without_its_file(peer.endpoint))
        announce(entry, *arguments)

    with socket.socket(socket.AF_UNIX) as paused:
        path = path_of(peer)
        paused.bind(str(path))
        paused.listen()
        async with Node(config=NO_SCANS, wait_for_peers=False):
            monkeypatch.setattr(LocalEntry, "announce", check_and_announce)
            delete_at_once(path.parent.parent)
            await until(lambda: known)
    assert known == [True]


@async_test
async def test_files_are_renewed_but_not_created_in_a_directory_that_others_can_read():
    async with Node(config=Config(discovery_interval_s=0.01)) as node:
        path = path_of(node)
        lock = lock_of(path)

        async def until_renewed(file):
            for _scan in range(2):  # the first may have begun before
                os.utime(file, (0, 0))
                await until(lambda: file.stat().st_mtime)

        path.parent.chmod(0o755)
        await until_renewed(path)
        path.unlink()
        await until_renewed(lock)
        assert not path.exists()
        path.parent.chmod(0o700)
        await until(path.exists)


@async_test
async def test_first_message_after_a_restart_of_the_runtime_directory_arrives(monkeypatch):
    """systemd deletes the directory of a unit that stops, and creates it when the unit starts."""
    unit = Path(os.environ["XDG_RUNTIME_DIR"], "shop")
    unit.mkdir(0o755)
    monkeypatch.setenv(RUNTIME_DIR, str(unit))
    monkeypatch.setattr(local, "RESTORE_WAIT_S", WAIT_S)
    async with Node(config=NO_SCANS) as worker, worker.subscribe("jobs") as jobs:
        delete_at_once(unit)
        with pytest.raises(ConfigError, match=f"; set {RUNTIME_DIR} to"):
            await Node(wait_for_peers=False).start()
        with core_of(worker).lock:  # it restores nothing until the message is published
            unit.mkdir(0o755)
            web = await Node(config=NO_SCANS, wait_for_peers=False).start()
            await web.publish("jobs", "first")
        try:
            assert (await jobs.get(timeout=WAIT_S)).data == "first"
            assert [peer.node for peer in await web.met(timeout=WAIT_S)] == [worker.id]
            assert LocalEntry("another").other_clusters() == ["default"]
        finally:
            await web.close()


def test_node_is_expected_until_it_has_replaced_its_deleted_socket(monkeypatch):
    monkeypatch.setattr(local, "RESTORE_WAIT_S", 1000)
    web, worker = LocalEntry("default"), LocalEntry("default")
    web.prepare()
    path = path_of(worker)
    with socket.socket(socket.AF_UNIX) as deleted, socket.socket(socket.AF_UNIX) as restored:
        deleted.bind(str(path))
        deleted.listen()
        path.unlink()
        web.announce(web.endpoint)
        assert (web.others(), web.expects_more) == ((), True)
        restored.bind(str(path))
        restored.listen()
        assert (web.others(), web.expects_more) == ((worker.endpoint,), False)


@pytest.mark.parametrize("deleted_before", ["announce", "scan"])
@async_test
async def test_first_message_arrives_if_the_directory_is_deleted_during_the_start(
    deleted_before, monkeypatch
):
    step = {"announce": "announce", "scan": "others"}[deleted_before]
    original = getattr(LocalEntry, step)
    async with Node(config=NO_SCANS) as worker, worker.subscribe("jobs") as jobs:
        base = LocalEntry("default").base

        def delete_first(entry, *arguments):
            if entry.endpoint != worker.endpoint:
                monkeypatch.setattr(LocalEntry, step, original)
                delete_at_once(base)
            return original(entry, *arguments)

        monkeypatch.setattr(LocalEntry, step, delete_first)
        with core_of(worker).lock:  # it restores nothing until the message is published
            os.utime(base, (0, 0))
            web = await Node(config=NO_SCANS, wait_for_peers=False).start()
            await web.publish("jobs", "first")
        try:
            assert (await jobs.get(timeout=WAIT_S)).data == "first"
        finally:
            await web.close()


@pytest.mark.parametrize("content", [b"", b"held\ndefault\n"])
def test_lock_file_of_a_killed_node_is_not_waited_for(content, monkeypatch):
    """It was killed before it listened, or after it had removed its socket."""
    monkeypatch.setattr(local, "RESTORE_WAIT_S", 1000)
    web, killed = LocalEntry("default"), LocalEntry("default")
    web.prepare()
    lock_of(path_of(killed)).write_bytes(content)
    web.announce(web.endpoint)
    assert web.expects_more
    assert (web.others(), web.expects_more) == ((), False)


@async_test
async def test_deleted_ipc_path_is_created_again(tmp_path):
    """A cleaner of /tmp may delete it, or the node that had the path before."""
    path, config = tmp_path / "node.sock", Config(discovery_interval_s=0.1)

    async with Node(f"ipc://{path}", config=config):
        path.unlink()
        await until(lambda: are_back(path))
    assert not path.exists()

    first = ZmqTransport()  # looks after no files
    first.bind(f"ipc://{path}")
    for gone in (path, lock_of(path)):
        gone.unlink()
    async with Node(f"ipc://{path}", config=config) as second:
        first.close()
        await until(lambda: are_back(path))
        async with Node(seeds=[second.endpoint]) as third:
            await linked(second, third)


@async_test
async def test_relative_ipc_path_is_the_same_from_every_directory(tmp_path, monkeypatch):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    monkeypatch.chdir(tmp_path)
    async with Node("ipc://node.sock") as a:
        b = Node("ipc://elsewhere/b.sock", seeds=["ipc://node.sock"])
        monkeypatch.chdir(elsewhere)
        async with b:
            await linked(a, b)
        assert a.endpoint == f"ipc://{tmp_path}/node.sock"
    async with Node("ipc://*") as drawn:
        assert drawn.endpoint.startswith("ipc:///")
    assert [path.name for path in tmp_path.rglob("*")] == ["elsewhere"]


@async_test
async def test_leftovers_of_dead_clusters_are_removed():
    async with Node(cluster="lives") as alive:
        gone = LocalEntry("gone")
        gone.prepare()
        path = path_of(gone)
        with socket.socket(socket.AF_UNIX) as killed:
            killed.bind(str(path))
        lock_of(path).touch()
        async with Node():
            assert not path.parent.exists()
        assert LocalEntry("lives").others() == (alive.endpoint,)


@async_test
async def test_a_node_starts_while_another_one_removes_its_empty_directory(monkeypatch):
    leaving, mkdir = LocalEntry("default"), Path.mkdir
    leaving.prepare()
    removed = []

    def mkdir_and_lose(path, mode):
        try:
            mkdir(path, mode)
        finally:
            if path.parent == leaving.base and not removed:
                removed.append(path)
                leaving.leave()

    monkeypatch.setattr(Path, "mkdir", mkdir_and_lose)
    async with Node() as node:
        assert removed
        assert leaving.others() == (node.endpoint,)


def test_forked_child_does_not_keep_the_lock_of_its_parent():
    """A lock belongs to an open file, which a child shares: it would outlive a killed parent."""
    local = LocalEntry("default")
    local.prepare()
    path = path_of(local).parent / "0123.sock"
    lock = PathLock(f"ipc://{path}", str(path))
    path.touch()
    assert local.others() == (f"ipc://{path}",)
    reader, writer = os.pipe()
    child = forked(lambda: (os.write(writer, b"!"), signal.pause()))
    try:
        assert os.read(reader, 1) == b"!"
        lock.close()  # as the kernel does for a killed process
        assert local.others() == ()
        assert list(path_of(local).parent.iterdir()) == []
    finally:
        os.close(reader)
        os.close(writer)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_non_private_directory_is_rejected():
    here = Path(os.environ["XDG_RUNTIME_DIR"])

    def refused(why):
        with pytest.raises(ConfigError, match=why) as caught:
            LocalEntry("default").prepare()
        assert "set XDG_RUNTIME_DIR" in str(caught.value)

    base = here / "crdtpubsub"
    elsewhere = here / "elsewhere"
    elsewhere.mkdir(mode=0o700)
    base.symlink_to(elsewhere)
    refused("symbolic link")
    base.unlink()
    base.write_text("")
    refused("not a directory")
    base.unlink()
    base.mkdir(mode=0o755)
    refused("chmod 700")
    base.chmod(0o700)
    inner = path_of(LocalEntry("default")).parent
    inner.symlink_to(elsewhere)
    refused("symbolic link")
    inner.unlink()
    LocalEntry("default").prepare()


@pytest.mark.root
def test_directory_of_another_user_is_rejected():
    entry = LocalEntry("default")
    entry.prepare()
    os.chown(entry.base, 61_000, -1)
    with pytest.raises(ConfigError, match=r"belongs to user 61000.*set XDG_RUNTIME_DIR"):
        LocalEntry("default").prepare()


def test_unusable_runtime_directory_is_skipped(tmp_path, monkeypatch):
    in_tmp = Path(f"/tmp/crdtpubsub-{os.geteuid()}")
    for unusable in ("", "relative", str(tmp_path / "not-there")):
        monkeypatch.setenv("XDG_RUNTIME_DIR", unusable)
        assert LocalEntry("default").base == in_tmp
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert LocalEntry("default").base == in_tmp


@pytest.mark.parametrize("mode", [0o777, 0o770, 0o720])
def test_runtime_directory_writable_by_others_is_skipped(mode):
    """WSL2 creates such directories. All processes of the user then meet in another one."""
    here, in_tmp = Path(os.environ["XDG_RUNTIME_DIR"]), Path(f"/tmp/crdtpubsub-{os.geteuid()}")
    here.chmod(mode)
    assert LocalEntry("default").base == in_tmp
    here.chmod(mode | stat.S_ISVTX)  # nobody may rename what is another's
    assert LocalEntry("default").base == here / "crdtpubsub"


@async_test
async def test_services_and_login_sessions_of_a_user_meet(monkeypatch):
    here = Path(os.environ["XDG_RUNTIME_DIR"])
    tmp, session = here / "t", here / "u" / str(os.geteuid())
    for directory in (tmp, session.parent, session):
        directory.mkdir(mode=0o700)
    monkeypatch.setattr(local, "_SHARED_TMP", str(tmp))
    monkeypatch.setattr(local, "_SESSIONS", str(session.parent))
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    async with Node(name="service") as service:
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(session))
        async with Node(name="command") as command:
            assert command.endpoint.startswith(f"ipc://{session}/")
            assert [peer.name for peer in await command.met(timeout=WAIT_S)] == ["service"]
            await linked(service, command)
            monkeypatch.delenv("XDG_RUNTIME_DIR")
            async with Node(name="cron job") as job:
                assert len(await job.met(2, timeout=WAIT_S)) == 2
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(session))
        (tmp / f"crdtpubsub-{os.geteuid()}").chmod(0o755)  # not made by a node
        async with Node(name="careful") as careful:
            assert await careful.met(0, timeout=WAIT_S) == ()
        monkeypatch.setenv("CRDTPUBSUB_RUNTIME_DIR", str(here))
        async with Node(name="apart") as apart:
            assert await apart.met(0, timeout=WAIT_S) == ()


def test_a_path_too_long_for_a_socket_is_refused(tmp_path, monkeypatch):
    long = tmp_path / ("d" * 60)
    long.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(long))
    with pytest.raises(ConfigError, match=f"{PATH_BYTES_MAX} bytes"):
        LocalEntry("default")
    assert is_endpoint("ipc://" + "x" * PATH_BYTES_MAX)
    assert not is_endpoint("ipc://" + "x" * (PATH_BYTES_MAX + 1))


def test_leftovers_of_an_interrupted_start_are_removed_later():
    local = LocalEntry("default")
    local.prepare()
    left = path_of(local).parent / "0123.sock.lock"
    left.touch()
    assert local.others() == ()
    assert left.exists()  # a node may be about to listen
    os.utime(left, (0, 0))
    assert local.others() == ()
    assert not left.exists()


def test_node_that_is_about_to_take_its_lock_is_not_removed():
    """Between the two steps of making a lock the file exists, and nobody holds it."""
    place = LocalEntry("default")
    place.prepare()
    path = path_of(place)
    with socket.socket(socket.AF_UNIX) as node:
        node.bind(str(path))
        node.listen()
        lock = lock_of(path)
        lock.touch()
        assert LocalEntry("default").others() == (place.endpoint,)
        assert lock.exists()
    assert LocalEntry("default").others() == ()
    assert not path.exists()
    assert not lock.exists()


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_node_made_before_a_fork_has_another_id_in_each_child():
    """With gunicorn's `preload_app` all workers would share one id and lose members."""
    node = Node()
    named = Node(name="web")
    node_ids = {node.id, named.id}
    for _ in range(2):
        reader, writer = os.pipe()
        if (child := os.fork()) == 0:
            os.write(writer, asyncio.run(id_of_its_member(node)).encode() + named.id.encode())
            os._exit(0)
        os.close(writer)
        said = os.read(reader, 64).decode()
        os.close(reader)
        assert os.waitpid(child, 0)[1] == 0
        node_ids |= {said[:32], said[32:]}
    assert len(node_ids) == 6
    assert all(len(node_id) == 32 for node_id in node_ids)
    assert named.name == "web"


async def id_of_its_member(node):
    async with node:
        await node.client("c").join("room")
        (member,) = node.members("room")
        assert node.name == f"node-{node.id[:8]}"
        return member.node
