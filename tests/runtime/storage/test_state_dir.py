"""`state_dir` on real nodes: what is on disk when, and what happens if the disk fails."""

import asyncio
import os
import shutil
import sqlite3
import stat
import subprocess
import sys
import tempfile
import threading
from contextlib import closing

import pytest

from crdtpubsub import ConfigError, Node, StorageError, SyncNode
from crdtpubsub._runtime.storage import database, disk_thread
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub.testing import private_cluster
from tests.runtime.storage.helpers import LOOPBACK, on_disk, save, stalled
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, forked, until
from tests.support.systems import WINDOWS

pytestmark = pytest.mark.net


@pytest.fixture
def only_callers_save(monkeypatch):
    monkeypatch.setattr(disk_thread, "BATCH_S", 10 * WAIT_S)


def test_lasting_channels_and_their_deletions_survive_a_restart(tmp_path, caplog):
    with SyncNode(LOOPBACK, state_dir=tmp_path) as node, node.subscribe("members only"):
        node.add_channel("declared")
        for channel in ("chess", "go"):
            node.add_channel(channel, outlives_node=True)
        assert on_disk(tmp_path) == ["chess", "go"]
        node.del_channel("go")
        assert on_disk(tmp_path) == ["chess"]
    with SyncNode(LOOPBACK, state_dir=str(tmp_path)) as node:
        assert node.channels() == ("chess",)
    assert caplog.messages == []


@async_test
async def test_met_and_del_channel_wait_for_the_channels_of_another_scope(tmp_path):
    save(tmp_path, "chess", "go", scope="games")
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        with stalled(tmp_path):
            games = node.scope("games")
            with pytest.raises(TimeoutError, match="was not read in time"):
                await games.met(0, timeout=0.05)
            deleting = asyncio.ensure_future(games.del_channel("go"))
        await deleting
        await games.met(0)
        assert (node.channels(), games.channels()) == ((), ("chess",))
        await games.close()
        await node.scope("games").met(0)
        assert node.scope("games").channels() == ("chess",)
        await node.scope("sharded", sharded=True).del_channel("go")


@pytest.mark.parametrize("covered_by", ["met", "converged", "del_channel", "no call"])
def test_changes_of_a_process_that_ends_while_this_one_starts(covered_by, tmp_path, monkeypatch):
    def start_during_a_reload(self):
        monkeypatch.setattr(disk_thread.DiskThread, "start", start)
        start(self)
        with SyncNode(LOOPBACK, state_dir=tmp_path) as old:
            old.del_channel("chess")
            old.add_channel("go", outlives_node=True)

    save(tmp_path, "chess")
    start = disk_thread.DiskThread.start
    monkeypatch.setattr(disk_thread.DiskThread, "start", start_during_a_reload)
    with SyncNode(LOOPBACK, state_dir=tmp_path) as new:
        if covered_by in ("met", "converged"):
            new.met(0) if covered_by == "met" else new.converged()
            assert new.channels() == ("go",)
        elif covered_by == "del_channel":
            new.del_channel("go")
            assert (new.channels(), on_disk(tmp_path)) == ((), [])
        else:
            asyncio.run(until(lambda: new.channels() == ("go",)))


@async_test
async def test_changes_of_a_peer_are_saved_without_a_call(tmp_path):
    async with (
        Node(LOOPBACK, state_dir=tmp_path) as saver,
        Node(seeds=[saver.endpoint]) as other,
    ):
        await other.add_channel("chess", outlives_node=True)
        await until(lambda: on_disk(tmp_path) == ["chess"])
        await other.del_channel("chess")
        await until(lambda: on_disk(tmp_path) == [])


@pytest.mark.usefixtures("only_callers_save")
@pytest.mark.parametrize("ending", ["call", "scope", "node"])
@async_test
async def test_deletion_by_a_peer_is_on_disk_after(ending, tmp_path):
    save(tmp_path, "chess", scope="games")
    async with (
        Node(LOOPBACK, state_dir=tmp_path) as saver,
        Node(seeds=[saver.endpoint]) as other,
    ):
        games = saver.scope("games")
        await games.met(1, timeout=WAIT_S)
        await other.scope("games").met(1, timeout=WAIT_S)
        # A save follows each load, and could include the deletion. So wait for an idle disk thread.
        await until(lambda: core_of(saver).lasting_bell.wakers)
        await other.scope("games").del_channel("chess")
        assert (games.channels(), on_disk(tmp_path, "games")) == ((), ["chess"])
        if ending == "call":
            await games.del_channel("chess")
        elif ending == "node":
            await saver.close()
        else:
            await games.close()
            await until(lambda: not on_disk(tmp_path, "games"))
        assert on_disk(tmp_path, "games") == []


@async_test
async def test_stalled_disk_delays_only_the_calls_that_wait_for_it(tmp_path):
    async with (
        Node(LOOPBACK, state_dir=tmp_path) as node,
        Node(seeds=[node.endpoint]) as other,
        other.subscribe("news") as news,
    ):
        await node.met(0)
        with stalled(tmp_path):
            adding = asyncio.ensure_future(node.add_channel("chess", outlives_node=True))
            await until(lambda: "chess" in other.channels())
            assert (await node.publish("news", 1, confirm=WAIT_S)).complete
            assert (await news.get()).data == 1
            assert await node.del_channel("news") == 1
            await node.met(1, timeout=WAIT_S)
            assert not adding.done()
        await adding
        assert on_disk(tmp_path) == ["chess"]
        await other.close()


@async_test
async def test_close_gives_up_a_stalled_disk_and_says_so(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(disk_thread, "CLOSE_MAX_S", 0.05)
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        await node.met(0)
        with stalled(tmp_path):
            adding = asyncio.ensure_future(node.add_channel("chess", outlives_node=True))
            await until(node.channels)
            await node.close()
            with pytest.raises(StorageError, match="the node has closed"):
                await adding
    (warning,) = caplog.messages
    assert "closed before the lasting channels of scope 'default' were saved" in warning
    await until(lambda: not any(x.name.endswith("-disk") for x in threading.enumerate()))


def test_only_the_disk_thread_opens_the_file(tmp_path, monkeypatch):
    threads = set()
    run = Database.run

    def record(self, work):
        threads.add(threading.current_thread().name)
        assert not node._node._runtime.core.lock.held_here()
        return run(self, work)

    monkeypatch.setattr(Database, "run", record)
    node = SyncNode(LOOPBACK, name="n", state_dir=tmp_path / "new")
    assert not (tmp_path / "new").exists()
    with node:
        node.scope("games").add_channel("chess", outlives_node=True)
    assert threads == {"crdtpubsub-n-disk"}


def test_restored_backup_is_brought_up_to_date(tmp_path):
    with SyncNode(LOOPBACK, state_dir=tmp_path) as node:
        node.add_channel("deleted", outlives_node=True)
        shutil.copy(tmp_path / FILE_NAME, tmp_path / "backup")
        node.del_channel("deleted")
        for number in range(20):
            node.add_channel(f"room-{number:02}", outlives_node=True)
        (tmp_path / "backup").replace(tmp_path / FILE_NAME)
        node.add_channel("last", outlives_node=True)
        assert on_disk(tmp_path) == [*node.channels()]


def test_file_that_was_deleted_is_written_again_whole(tmp_path):
    with SyncNode(LOOPBACK, state_dir=tmp_path / "state") as node:
        node.add_channel("chess", outlives_node=True)
        shutil.rmtree(tmp_path / "state")
        node.add_channel("go", outlives_node=True)
        assert on_disk(tmp_path / "state") == ["chess", "go"]


@async_test
async def test_stale_copy_restores_no_deleted_channel(tmp_path, caplog):
    save(tmp_path / "fresh", "chess", "go")
    shutil.copytree(tmp_path / "fresh", tmp_path / "stale")
    save(tmp_path / "stale", "poker")
    async with Node(LOOPBACK, state_dir=tmp_path / "fresh") as node:
        await node.del_channel("chess")
        await node.add_channel("go", outlives_node=True)
    async with (
        Node(LOOPBACK, state_dir=tmp_path / "fresh") as fresh,
        Node(seeds=[fresh.endpoint], state_dir=tmp_path / "stale"),
    ):
        await until(
            lambda: on_disk(tmp_path / "stale") == list(fresh.channels()) == ["go", "poker"]
        )
    assert caplog.messages == []


# ---------------------------------------------------------------- files that cannot be used


def execute(path, statement):
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(statement)


def overwrite(path, at, data):
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


def become_foreign(path):
    path.unlink()
    execute(path, "CREATE TABLE users (name)")


DAMAGE = {
    "text": (lambda path: path.write_text("chess\n" * 100), "restore it from a backup"),
    "cut off": (lambda path: os.truncate(path, 5000), "restore it from a backup"),
    "a page": (lambda path: overwrite(path, 8192, bytes(4096)), "restore it from a backup"),
    "a name": (lambda x: overwrite(x, x.read_bytes().index(b"chess"), b"C"), "checksum is wrong"),
    "a type": (lambda path: execute(path, "UPDATE deltas SET data = 'x'"), "a row is damaged"),
    "a table": (lambda path: execute(path, "DROP TABLE deltas"), "restore it from a backup"),
    "later": (lambda path: execute(path, "PRAGMA user_version = 2"), "version 2.*upgrade"),
    "foreign": (become_foreign, "another program; use another directory"),
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_start_names_an_unusable_file_and_leaves_it_alone(kind, tmp_path):
    save(tmp_path, "chess", scope="games")
    path = tmp_path / FILE_NAME
    damage, remedy = DAMAGE[kind]
    damage(path)
    before = path.read_bytes()
    node = SyncNode(LOOPBACK, state_dir=tmp_path)
    with pytest.raises(StorageError, match=remedy) as raised:
        node.start()
    assert str(path) in str(raised.value)
    assert (path.read_bytes(), [*tmp_path.iterdir()]) == (before, [path])
    assert not node.healthy


def test_start_names_a_directory_that_is_a_file(tmp_path):
    (tmp_path / "state").touch()
    with pytest.raises(StorageError, match="state is no directory"):
        SyncNode(LOOPBACK, state_dir=tmp_path / "state").start()


def test_start_names_a_lock_that_stays(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "LOCKED_MAX_S", 0.05)
    save(tmp_path)
    with stalled(tmp_path), pytest.raises(StorageError, match="the process that has locked it"):
        SyncNode(LOOPBACK, state_dir=tmp_path).start()


@pytest.mark.skipif(WINDOWS, reason="needs POSIX permissions and limits")
def test_only_the_user_can_read_the_files(tmp_path):
    save(tmp_path / "state", "chess")
    paths = [tmp_path / "state", *(tmp_path / "state").iterdir()]
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o700, 0o600]


@pytest.mark.slow
@pytest.mark.skipif(WINDOWS, reason="needs POSIX permissions and limits")
@pytest.mark.parametrize("peers", [0, 1])
def test_full_disk_raises_says_who_has_the_change_and_is_retried(peers, tmp_path):
    program = """if True:
        import resource, sys
        from crdtpubsub import StorageError, SyncNode

        with SyncNode("tcp://127.0.0.1:*", state_dir=sys.argv[1]) as node:
            others = [SyncNode(seeds=[node.endpoint]).start() for _ in range(int(sys.argv[2]))]
            node.met(len(others), timeout=20)
            resource.setrlimit(resource.RLIMIT_FSIZE, (100, resource.RLIM_INFINITY))
            try:
                node.add_channel("chess", outlives_node=True)
            except StorageError as error:
                print(node.channels(), error, flush=True)
            node.del_channel("not lasting")
            resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
            input()
            for other in others:
                other.close()
    """
    command = [sys.executable, "-B", "-c", program, tmp_path, str(peers)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as process:
        error = process.stdout.readline()
        asyncio.run(until(lambda: on_disk(tmp_path) == ["chess"]))
        _, warnings = process.communicate("\n", timeout=WAIT_S)
    assert error.startswith(f"('chess',) cannot use {tmp_path / FILE_NAME}")
    assert "ulimit -f" in error
    assert ("other nodes have it too" if peers else "no other node has confirmed it") in error
    (warning,) = warnings.splitlines()
    assert "state_dir_failed" in warning
    assert process.returncode == 0


# ---------------------------------------------------------------- forks, and the settings


@pytest.mark.slow
def test_children_that_fork_during_writes_can_use_the_directory(tmp_path):
    def write():
        while not is_done.is_set():
            node.add_channel("parent", outlives_node=True)

    is_done = threading.Event()
    names = [f"child-{number}" for number in range(6)]
    with SyncNode(LOOPBACK, state_dir=tmp_path) as node:
        writer = threading.Thread(target=write)
        writer.start()
        try:
            pids = [forked(lambda name=name: save(tmp_path, name)) for name in names]
        finally:
            is_done.set()
            writer.join()
        assert [os.waitpid(pid, 0)[1] for pid in pids] == [0] * len(names)
    assert on_disk(tmp_path) == [*names, "parent"]


@pytest.mark.skipif(WINDOWS, reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_that_was_forked_during_a_stalled_write_says_so(tmp_path, monkeypatch):
    def stall(_connection):
        has_begun.set()
        may_end.wait(WAIT_S)

    def start():
        with pytest.raises(StorageError, match="forked during a write"):
            save(tmp_path)

    monkeypatch.setattr(database, "FORK_MAX_S", 0.01)
    has_begun, may_end = threading.Event(), threading.Event()
    writer = threading.Thread(target=Database(tmp_path).run, args=[stall])
    writer.start()
    assert has_begun.wait(WAIT_S)
    pid = forked(start)
    may_end.set()
    writer.join()
    assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.parametrize(
    "spelling", ["{}", ' "{}/" ', "\ufeff{}\r", "~/state", "state", "${{HOME}}/state", "{} # rooms"]
)
def test_variable_is_read_as_people_write_it(spelling, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", spelling.format(tmp_path / "state"))
    node = SyncNode.from_env(bind=LOOPBACK)
    monkeypatch.chdir(tmp_path.parent)
    with node:
        node.add_channel("chess", outlives_node=True)
    assert on_disk(tmp_path / "state") == ["chess"]


def test_variable_that_names_an_unset_variable_is_rejected(monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", "$UNSET_DIRECTORY/state")
    with pytest.raises(ConfigError, match=r"CRDTPUBSUB_STATE_DIR: .* a variable that is not set"):
        Node.from_env()


@pytest.mark.parametrize("path", ["", " ", "a\0b", "\ud800", 7, b"state", True])
def test_value_that_is_no_path_is_rejected(path, monkeypatch):
    monkeypatch.delenv("CRDTPUBSUB_TEST_ISOLATED", raising=False)
    with pytest.raises(ConfigError, match="state_dir must be the path of a directory"):
        Node(state_dir=path)


def test_private_cluster_keeps_a_test_away_from_the_real_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(tmp_path / "real"))
    with private_cluster():
        SyncNode.shared().met(0)
        with SyncNode(state_dir=os.environ["CRDTPUBSUB_STATE_DIR"]):
            pass
    assert not (tmp_path / "real").exists()


def test_private_cluster_replaces_a_directory_that_is_not_temporary(real_directory):
    with private_cluster():
        save(real_directory, "test")
        with SyncNode(LOOPBACK, state_dir=real_directory) as node:
            assert node.channels() == ("test",)
    assert on_disk(real_directory) == ["production"]


@pytest.fixture
def real_directory(tmp_path, monkeypatch):
    """A directory with a channel, which `private_cluster` does not take for a temporary one."""
    real = tmp_path / "real"
    save(real, "production")
    (tmp_path / "t").mkdir()
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path / "t"))
    return real


@pytest.mark.parametrize("from_env", [False, True])
@pytest.mark.parametrize("kind", [Node, SyncNode])
def test_node_created_before_private_cluster_gets_its_directory_at_the_start(
    kind, from_env, real_directory, monkeypatch
):
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(real_directory))
    node = kind.from_env() if from_env else kind(LOOPBACK, state_dir=real_directory)
    before = (real_directory / FILE_NAME).read_bytes()

    async def add_channel():
        async with node:
            await node.add_channel("test", outlives_node=True)

    with private_cluster():
        if kind is Node:
            asyncio.run(add_channel())
        else:
            with node:
                node.add_channel("test", outlives_node=True)
        assert SyncNode.shared(state_dir=real_directory).channels() == ("test",)
    assert (real_directory / FILE_NAME).read_bytes() == before


def test_node_uses_the_directory_of_the_context_in_which_it_starts(real_directory):
    with private_cluster():
        save(real_directory, "first test")
        in_next_test = SyncNode(state_dir=real_directory)
        outside = SyncNode(LOOPBACK, state_dir=real_directory)
    with private_cluster(), in_next_test:
        assert in_next_test.channels() == ()
    with outside:
        assert outside.channels() == ("production",)


def test_node_created_before_private_cluster_keeps_its_address_and_seeds(
    real_directory, monkeypatch
):
    with SyncNode(LOOPBACK) as seed:
        monkeypatch.setenv("CRDTPUBSUB_SEEDS", seed.endpoint)
        node = SyncNode.from_env(state_dir=real_directory)
        with private_cluster(), node:
            node.met(1, timeout=WAIT_S)
            assert node.endpoint.startswith("tcp://127.0.0.1:")


# ---------------------------------------------------------------- without a directory


def last_copy_warnings(caplog):
    assert all("last copy" in text and "state_dir" in text for text in caplog.messages)
    return len(caplog.messages)


@async_test
async def test_only_the_last_node_of_a_cluster_warns(caplog):
    async with Node(LOOPBACK) as last:
        async with Node(seeds=[last.endpoint]) as first:
            await first.add_channel("chess", outlives_node=True)
        assert caplog.messages == []
    assert last_copy_warnings(caplog) == 1


@pytest.mark.parametrize("saves", [False, True])
@pytest.mark.parametrize("closes_scopes", [False, True])
@async_test
async def test_nodes_that_close_together_warn_unless_one_saves(
    closes_scopes, saves, tmp_path, caplog
):
    async with (
        Node(LOOPBACK, state_dir=tmp_path if saves else None) as one,
        Node(seeds=[one.endpoint]) as two,
        Node(seeds=[one.endpoint]) as three,
    ):
        scopes = [node.scope("games") for node in (one, two, three)]
        for scope in scopes:
            await scope.met(2, timeout=WAIT_S)
        await scopes[1].add_channel("chess", outlives_node=True)
        await asyncio.gather(*[x.close() for x in (scopes if closes_scopes else (one, two, three))])
    assert (last_copy_warnings(caplog) == 0) == saves
