"""An unusable state directory raises `StorageError`, which names the file and a remedy."""

import os
import sqlite3
import subprocess
from contextlib import closing

import pytest

from crdtpubsub import StorageError, SyncNode
from tests.support.forking import python
from tests.support.nodes import WAIT_S, wait_until
from tests.support.storage import FILE_NAME, LOOPBACK, on_disk, save, stalled
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net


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


def test_start_names_a_lock_that_stays(tmp_path, monkeypatch):
    monkeypatch.setattr("crdtpubsub._runtime.storage.database.LOCKED_MAX_S", 0.05)
    save(tmp_path)
    with stalled(tmp_path), pytest.raises(StorageError, match="the process that has locked it"):
        SyncNode(LOOPBACK, state_dir=tmp_path).start()


@pytest.mark.slow
@needs_unix("limit of file sizes")
@pytest.mark.parametrize("peers", [0, 1])
def test_full_disk_raises_says_who_has_the_change_and_is_retried(peers, tmp_path):
    program = """if True:
        import resource, sys
        from crdtpubsub import StorageError, SyncNode

        sys.dont_write_bytecode = True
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
    command = [*python(), "-c", program, str(tmp_path), str(peers)]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, text=True, **pipes) as process:
        error = process.stdout.readline()
        wait_until(lambda: on_disk(tmp_path) == ["chess"])
        _, warnings = process.communicate("\n", timeout=WAIT_S)
    assert error.startswith(f"('chess',) cannot use {tmp_path / FILE_NAME}")
    assert "ulimit -f" in error
    assert ("other nodes have it too" if peers else "no other node has confirmed it") in error
    (warning,) = warnings.splitlines()
    assert "state_dir_failed" in warning
    assert process.returncode == 0
