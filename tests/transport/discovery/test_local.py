"""Local discovery: default nodes of one user find each other, and no other nodes."""

# ruff: noqa: ASYNC240 - to look at files is what these tests do, and nothing waits

import asyncio
import os
import shutil
import signal
import socket
import stat
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Self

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
from tests.support.nodes import forked
from tests.support.processes.cluster import ROOT, STRICT, WAIT_S, equals, suspend, until

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

WORKER: Final = """
import asyncio, concurrent.futures.thread, os, sys  # another user may not read these files
from crdtpubsub import Node
if uid := int(sys.argv[2]):
    os.setgid(uid)
    os.setuid(uid)

async def main():
    async with Node(name=sys.argv[1], cluster=sys.argv[3]) as node:
        print(node.endpoint, flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(*sorted(p.name for p in node.peers() if p.linked), flush=True)

asyncio.run(main())
"""


def delete_at_once(directory: Path) -> None:
    """`rmtree` alone fails if a node restores its files meanwhile."""
    shutil.rmtree(directory.rename(directory.with_name("deleted")))


class Worker:
    """A process with a bare `Node()`."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.endpoint = ""

    async def read_line(self) -> str:
        assert self.process.stdout is not None
        line = await asyncio.wait_for(self.process.stdout.readline(), WAIT_S)
        assert line, "the worker ended"
        return line.decode().strip()

    async def ready(self) -> Self:
        self.endpoint = await self.read_line()
        return self

    async def sees(self) -> set[str]:
        assert self.process.stdin is not None
        self.process.stdin.write(b"\n")
        return set((await self.read_line()).split())

    async def meets(self, *names: str) -> None:
        async def met() -> bool:
            return set(names) <= await self.sees()

        await until(met)

    async def kill(self) -> None:
        self.process.kill()
        await self.process.wait()


Start = Callable[..., Awaitable[Worker]]


@asynccontextmanager
async def workers() -> AsyncIterator[Start]:
    started: list[Worker] = []

    async def start(name: str, *, uid: int = 0, cluster: str = "default") -> Worker:
        process = await asyncio.create_subprocess_exec(
            *python(*STRICT),
            *("-c", WORKER, name, str(uid), cluster),
            cwd="/",
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        started.append(Worker(process))
        return await started[-1].ready()

    try:
        yield start
    finally:
        for worker in started:
            if worker.process.returncode is None:
                assert worker.process.stdin is not None
                worker.process.stdin.close()
            await asyncio.wait_for(worker.process.wait(), WAIT_S)


def path_of(worker: Worker) -> Path:
    return Path(worker.endpoint.removeprefix("ipc://"))


@async_test
async def test_local_processes_are_discovered_and_a_killed_one_disappears() -> None:
    async with workers() as start:
        began_s = time.monotonic()
        four = await asyncio.gather(*(start(name) for name in "abcd"))
        for worker in four:
            await worker.meets(*set("abcd") - {"abcd"[four.index(worker)]})
        print(f"four processes met {time.monotonic() - began_s:.2f} s after the first began")
        dead = path_of(four[3])
        assert stat.S_IMODE(dead.parent.stat().st_mode) == 0o700
        await four[3].kill()  # its file stays until another node's scan removes it
        began_s = time.monotonic()
        fifth = await start("e")
        await fifth.meets("a", "b", "c")
        print(f"a fifth met them {time.monotonic() - began_s:.2f} s after it began")
        assert not dead.exists()
        assert not Path(f"{dead}.lock").exists()
        assert "d" not in await fifth.sees()
        directory = dead.parent
    assert not directory.exists()  # the last one took it along


@pytest.mark.nightly
@async_test
async def test_concurrently_started_nodes_discover_each_other() -> None:
    async with workers() as start:
        names = [f"w{n}" for n in range(8)]
        began_s = time.monotonic()
        eight = await asyncio.gather(*map(start, names))
        ready_s = time.monotonic() - began_s
        for name, worker in zip(names, eight, strict=True):
            await worker.meets(*set(names) - {name})
        met_s = time.monotonic() - began_s
        print(f"eight processes were ready after {ready_s:.2f} s and had met after {met_s:.2f} s")


@pytest.mark.slow
@async_test
async def test_nodes_of_another_cluster_are_not_discovered() -> None:
    async with workers() as start:
        ours = await asyncio.gather(start("a"), start("b"), start("x", cluster="other"))
        await ours[0].meets("b")
        await start("y", cluster="other")
        await ours[2].meets("y")
        assert await ours[0].sees() == {"b"}
        assert await ours[2].sees() == {"y"}
        assert path_of(ours[2]).parent != path_of(ours[0]).parent


@pytest.mark.slow
@async_test
async def test_nodes_of_another_user_are_not_discovered() -> None:
    if os.geteuid() != 0:
        print("skipped: only root can be two users")
        pytest.skip("only root can be two users")
    uid = 61_000
    shared = Path(f"/tmp/crdtpubsub-{uid}")
    async with workers() as start:
        mine, theirs = await asyncio.gather(start("a"), start("x", uid=uid))
        # Root's runtime directory is not theirs: they have one in /tmp.
        assert path_of(theirs).is_relative_to(shared)
        assert shared.stat().st_uid == uid
        await start("b")
        await mine.meets("b")
        await start("y", uid=uid)
        await theirs.meets("y")
        assert await mine.sees() == {"b"}
        assert await theirs.sees() == {"y"}
    shutil.rmtree(shared)


@async_test
async def test_deleted_directory_is_recreated() -> None:
    config = Config(discovery_interval_s=0.2)
    async with Node(name="a", config=config) as a, Node(name="b", config=config) as b:
        await linked(a, b)
        path = Path(a.endpoint.removeprefix("ipc://"))
        delete_at_once(path.parent.parent)

        async def back() -> bool:
            return path.exists() and Path(f"{path}.lock").exists()

        await until(back)
        async with Node(name="c", config=config) as c:
            await linked(a, b, c)

        async def states() -> list[str]:
            return [p.state for p in a.peers()]

        await equals(states, ["alive"])  # `close` can return before a peer has read the goodbye
        assert a.stats().counters.get("returned", 0) == 0  # and nobody flapped
        assert a.stats().counters["transport_paths_restored"] == 1
        for gone in (path, Path(f"{path}.lock")):  # one of the two is enough
            gone.unlink()
            await until(back)
    assert not path.exists()


@pytest.mark.slow
@async_test
async def test_flush_waits_for_a_paused_node_whose_socket_is_deleted() -> None:
    async with workers() as start:
        paused = await start("paused")
        suspend(paused.process.pid)
        async with Node(wait_for_peers=False) as script:
            await script.publish("room", "hello")
            delete_at_once(Path(paused.endpoint.removeprefix("ipc://")).parent.parent)

            async def was_refused() -> bool:
                return bool(script.stats().counters.get("transport_refused"))

            await until(was_refused)
            with pytest.raises(DrainError):
                await script.flush(timeout=0.5)
            paused.process.send_signal(signal.SIGCONT)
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
        path = Path(peer.endpoint.removeprefix("ipc://"))
        paused.bind(str(path))
        paused.listen()
        async with Node(config=Config(discovery_interval_s=1000), wait_for_peers=False):
            monkeypatch.setattr(LocalEntry, "announce", check_and_announce)
            delete_at_once(path.parent.parent)
            await until(lambda: known)
    assert known == [True]


@async_test
async def test_files_are_renewed_but_not_created_in_a_directory_that_others_can_read():
    async with Node(config=Config(discovery_interval_s=0.01)) as node:
        path = Path(node.endpoint.removeprefix("ipc://"))
        lock = Path(f"{path}.lock")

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
async def test_first_message_after_a_restart_of_the_runtime_directory_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """systemd deletes the directory of a unit that stops, and creates it when the unit starts."""
    unit = Path(os.environ["XDG_RUNTIME_DIR"], "shop")
    unit.mkdir(0o755)
    monkeypatch.setenv(RUNTIME_DIR, str(unit))
    monkeypatch.setattr(local, "RESTORE_WAIT_S", WAIT_S)
    config = Config(discovery_interval_s=1000)
    async with (
        Node(config=config, wait_for_peers=False) as worker,
        worker.subscribe("jobs") as jobs,
    ):
        delete_at_once(unit)
        with pytest.raises(ConfigError, match=f"; set {RUNTIME_DIR} to"):
            await Node(wait_for_peers=False).start()
        with core_of(worker).lock:  # it restores nothing until the message is published
            unit.mkdir(0o755)
            web = await Node(config=config, wait_for_peers=False).start()
            await web.publish("jobs", "first")
        try:
            assert (await jobs.get(timeout=WAIT_S)).data == "first"
            assert [peer.node for peer in await web.met(timeout=WAIT_S)] == [worker.id]
            assert LocalEntry("another").other_clusters() == ["default"]
        finally:
            await web.close()


def test_node_is_expected_until_it_has_replaced_its_deleted_socket(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(local, "RESTORE_WAIT_S", 1000)
    web, worker = LocalEntry("default"), LocalEntry("default")
    web.prepare()
    path = Path(worker.endpoint.removeprefix("ipc://"))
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
    config = Config(discovery_interval_s=1000)
    async with Node(config=config) as worker, worker.subscribe("jobs") as jobs:
        base = LocalEntry("default").base

        def delete_first(entry, *arguments):
            if entry.endpoint != worker.endpoint:
                monkeypatch.setattr(LocalEntry, step, original)
                delete_at_once(base)
            return original(entry, *arguments)

        monkeypatch.setattr(LocalEntry, step, delete_first)
        with core_of(worker).lock:  # it restores nothing until the message is published
            os.utime(base, (0, 0))
            web = await Node(config=config, wait_for_peers=False).start()
            await web.publish("jobs", "first")
        try:
            assert (await jobs.get(timeout=WAIT_S)).data == "first"
        finally:
            await web.close()


@pytest.mark.parametrize("content", [b"", b"held\ndefault\n"])
def test_lock_file_of_a_killed_node_is_not_waited_for(
    content: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was killed before it listened, or after it had removed its socket."""
    monkeypatch.setattr(local, "RESTORE_WAIT_S", 1000)
    web, killed = LocalEntry("default"), LocalEntry("default")
    web.prepare()
    Path(killed.endpoint.removeprefix("ipc://") + ".lock").write_bytes(content)
    web.announce(web.endpoint)
    assert web.expects_more
    assert (web.others(), web.expects_more) == ((), False)


@async_test
async def test_other_running_clusters_are_named() -> None:
    assert LocalEntry("default").other_clusters() == []
    async with Node(cluster="shop"), Node(cluster="größe") as node, Node():
        assert LocalEntry("shop").other_clusters() == ["default", "größe"]
        lock = Path(node.endpoint.removeprefix("ipc://") + ".lock")
        lock.write_text("held\n")  # as before `announce`
        assert LocalEntry("default").other_clusters() == ["shop"]
        shutil.rmtree(lock.parent)

        async def named() -> bool:
            return LocalEntry("default").other_clusters() == ["größe", "shop"]

        await until(named)
    assert LocalEntry("default").other_clusters() == []


@async_test
async def test_deleted_ipc_path_is_created_again(tmp_path: Path) -> None:
    """A cleaner of /tmp may delete it, or the node that had the path before."""
    path, config = tmp_path / "node.sock", Config(discovery_interval_s=0.1)

    async def back() -> bool:
        return path.exists() and Path(f"{path}.lock").exists()

    async with Node(f"ipc://{path}", config=config):
        path.unlink()
        await until(back)
    assert not path.exists()

    first = ZmqTransport()  # looks after no files
    first.bind(f"ipc://{path}")
    for gone in (path, Path(f"{path}.lock")):
        gone.unlink()
    async with Node(f"ipc://{path}", config=config) as second:
        first.close()
        await until(back)
        async with Node(seeds=[second.endpoint]) as third:
            await linked(second, third)


@async_test
async def test_relative_ipc_path_is_the_same_from_every_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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
async def test_leftovers_of_dead_clusters_are_removed() -> None:
    async with Node(cluster="lives") as alive:
        gone = LocalEntry("gone")
        gone.prepare()
        path = Path(gone.endpoint.removeprefix("ipc://"))
        with socket.socket(socket.AF_UNIX) as killed:
            killed.bind(str(path))
        Path(f"{path}.lock").touch()
        async with Node():
            assert not path.parent.exists()
        assert LocalEntry("lives").others() == (alive.endpoint,)


@async_test
async def test_a_node_starts_while_another_one_removes_its_empty_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leaving, mkdir = LocalEntry("default"), Path.mkdir
    leaving.prepare()
    removed: list[Path] = []

    def mkdir_and_lose(path: Path, mode: int) -> None:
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


async def linked(*nodes: Node) -> None:
    async def all_are() -> bool:
        return all(sum(p.linked for p in n.peers()) == len(nodes) - 1 for n in nodes)

    await until(all_are)


def test_forked_child_does_not_keep_the_lock_of_its_parent() -> None:
    """A lock belongs to an open file, which a child shares: it would outlive a killed parent."""
    local = LocalEntry("default")
    local.prepare()
    path = local._directory / "0123.sock"
    lock = PathLock(f"ipc://{path}", str(path))
    path.touch()
    assert local.others() == (f"ipc://{path}",)
    reader, writer = os.pipe()
    child = forked(lambda: (os.write(writer, b"!"), signal.pause()))
    try:
        assert os.read(reader, 1) == b"!"
        lock.close()  # as the kernel does for a killed process
        assert local.others() == ()
        assert list(local._directory.iterdir()) == []
    finally:
        os.close(reader)
        os.close(writer)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_non_private_directory_is_rejected() -> None:
    here = Path(os.environ["XDG_RUNTIME_DIR"])

    def refused(why: str) -> None:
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
    inner = LocalEntry("default")
    inner._directory.symlink_to(elsewhere)
    refused("symbolic link")
    inner._directory.unlink()
    if os.geteuid() == 0:
        os.chown(base, 61_000, -1)
        refused("belongs to user 61000")
        os.chown(base, 0, -1)
    LocalEntry("default").prepare()


def test_unusable_runtime_directory_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_tmp = Path(f"/tmp/crdtpubsub-{os.geteuid()}")
    for unusable in ("", "relative", str(tmp_path / "not-there")):
        monkeypatch.setenv("XDG_RUNTIME_DIR", unusable)
        assert LocalEntry("default").base == in_tmp
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert LocalEntry("default").base == in_tmp


@pytest.mark.parametrize("mode", [0o777, 0o770, 0o720])
def test_runtime_directory_writable_by_others_is_skipped(mode: int) -> None:
    """WSL2 creates such directories. All processes of the user then meet in another one."""
    here, in_tmp = Path(os.environ["XDG_RUNTIME_DIR"]), Path(f"/tmp/crdtpubsub-{os.geteuid()}")
    here.chmod(mode)
    assert LocalEntry("default").base == in_tmp
    here.chmod(mode | stat.S_ISVTX)  # nobody may rename what is another's
    assert LocalEntry("default").base == here / "crdtpubsub"


def test_unwritable_runtime_directory_is_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    here, in_tmp = Path(os.environ["XDG_RUNTIME_DIR"]), Path(f"/tmp/crdtpubsub-{os.geteuid()}")
    monkeypatch.setattr(os, "access", lambda path, *_, **__: Path(path) != here)  # root may
    assert LocalEntry("default").base == in_tmp
    (here / "crdtpubsub").mkdir(mode=0o700)  # where nodes of before have met, others find them
    assert LocalEntry("default").base == here / "crdtpubsub"


@async_test
async def test_nodes_meet_without_usable_runtime_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = f"of this test, {os.getpid()}"  # the directory in /tmp is shared with other tests
    Path(os.environ["XDG_RUNTIME_DIR"]).chmod(0o777)
    async with Node(name="a", cluster=cluster) as a:
        monkeypatch.delenv("XDG_RUNTIME_DIR")
        async with Node(name="b", cluster=cluster) as b:
            await linked(a, b)
            assert a.endpoint.startswith(f"ipc:///tmp/crdtpubsub-{os.geteuid()}/")


@async_test
async def test_services_and_login_sessions_of_a_user_meet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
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


def test_a_path_too_long_for_a_socket_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long = tmp_path / ("d" * 60)
    long.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(long))
    with pytest.raises(ConfigError, match=f"{PATH_BYTES_MAX} bytes"):
        LocalEntry("default")
    assert is_endpoint("ipc://" + "x" * PATH_BYTES_MAX)
    assert not is_endpoint("ipc://" + "x" * (PATH_BYTES_MAX + 1))


def test_leftovers_of_an_interrupted_start_are_removed_later() -> None:
    local = LocalEntry("default")
    local.prepare()
    left = local._directory / "0123.sock.lock"
    left.touch()
    assert local.others() == ()
    assert left.exists()  # a node may be about to listen
    os.utime(left, (0, 0))
    assert local.others() == ()
    assert not left.exists()


def test_socket_without_its_lock_file_is_kept_if_it_answers() -> None:
    async def main() -> None:
        async with Node() as node:
            Path(node.endpoint.removeprefix("ipc://") + ".lock").unlink()
            assert LocalEntry("default").others() == (node.endpoint,)

    asyncio.run(main())


def test_node_that_is_about_to_take_its_lock_is_not_removed() -> None:
    """Between the two steps of making a lock the file exists, and nobody holds it."""
    place = LocalEntry("default")
    place.prepare()
    path = Path(place.endpoint.removeprefix("ipc://"))
    with socket.socket(socket.AF_UNIX) as node:
        node.bind(str(path))
        node.listen()
        lock = Path(f"{path}.lock")
        lock.touch()
        assert LocalEntry("default").others() == (place.endpoint,)
        assert lock.exists()
    assert LocalEntry("default").others() == ()
    assert not path.exists()
    assert not lock.exists()


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_node_made_before_a_fork_has_another_id_in_each_child() -> None:
    """With gunicorn's `preload_app` all workers would share one id and lose members."""
    node = Node()
    named = Node(name="web")
    node_ids: set[str] = {node.id, named.id}
    for _ in range(2):
        reader, writer = os.pipe()
        if (child := os.fork()) == 0:
            os.write(writer, asyncio.run(of_a_life(node)).encode() + named.id.encode())
            os._exit(0)
        os.close(writer)
        said = os.read(reader, 64).decode()
        os.close(reader)
        assert os.waitpid(child, 0)[1] == 0
        node_ids |= {said[:32], said[32:]}
    assert len(node_ids) == 6
    assert all(len(node_id) == 32 for node_id in node_ids)
    assert named.name == "web"


async def of_a_life(node: Node) -> str:
    async with node:
        await node.client("c").join("room")
        (member,) = node.members("room")
        assert node.name == f"node-{node.id[:8]}"
        return member.node
