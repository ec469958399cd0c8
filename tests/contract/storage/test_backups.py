"""The commands of docs/deployment.md back up and restore a state directory."""

import shlex
import shutil
import sqlite3
import stat
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from crdtpubsub import StorageError, SyncNode
from tests.cli.helpers import COMMAND
from tests.conftest import NIGHTLY
from tests.project.pages import snippets
from tests.support.forking import python
from tests.support.storage import (
    FILE_NAME,
    added,
    checked_channels,
    read_jobs,
    save_jobs,
    stored_scope,
)
from tests.support.systems import needs_unix
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, needs_unix("POSIX shell")]

BACKUP = "copy.sqlite3\n"
RESTORE = "--restore"
COPY = "copy.sqlite3"
RACES = 10 if NIGHTLY else 3

KILLED_WRITER = """if True:
    import os, sqlite3, sys
    connection = sqlite3.connect(sys.argv[1])
    connection.execute("PRAGMA cache_size = 1")  # so that the changes reach the file
    connection.execute("DELETE FROM deltas")
    connection.execute("INSERT INTO deltas VALUES (NULL, 0, 0, NULL, zeroblob(1000000))")
    os._exit(0)
"""


def run_command(word, state):
    """Run the manual's command that has this word, and return whether it has succeeded."""
    (command,) = [text for text in snippets("docs/deployment.md", "sh") if word in text]
    assert "/var/lib/shop" in command
    command = command.replace("/var/lib/shop", shlex.quote(str(state)))
    program, *arguments = shlex.split(command)
    words = [*COMMAND, *arguments] if program == "crdtpubsub" else ["sh", "-c", command]
    return subprocess.run(words, check=False).returncode == 0


def channels_of_copy(state, tmp_path_factory):
    other = tmp_path_factory.mktemp("other")
    shutil.copy(state / COPY, other / FILE_NAME)
    return checked_channels(other)


def leave_journal(state):
    before = (state / FILE_NAME).read_bytes()
    subprocess.run([*python(), "-c", KILLED_WRITER, str(state / FILE_NAME)], check=True)
    assert (state / f"{FILE_NAME}-journal").stat().st_size
    assert (state / FILE_NAME).read_bytes() != before


@contextmanager
def node_that_writes(state):
    """Yield the growing list of the channels whose `add_channel` has returned."""

    def write():
        while not is_done.is_set():
            channel = f"room-{len(confirmed):05}"
            node.add_channel(channel, outlives_node=True)
            confirmed.append(channel)

    confirmed, is_done = [], threading.Event()
    with SyncNode("tcp://127.0.0.1:*", state_dir=state) as node, ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            wait_until(lambda: confirmed, "the first write")
            yield confirmed
        finally:
            is_done.set()
        writing.result()


@pytest.fixture
def state(tmp_path):
    """A directory whose backup has the channel "old", and whose file has "new" too."""
    stored_scope(tmp_path).save([added(1, "old")])
    shutil.copy(tmp_path / FILE_NAME, tmp_path / COPY)
    stored_scope(tmp_path).save([added(2, "new")])
    return tmp_path


@pytest.mark.slow
def test_backup_during_writes_has_all_confirmed_channels(state, tmp_path_factory):
    with node_that_writes(state) as confirmed:
        for _ in range(RACES):
            expected = {"old", "new", *confirmed}
            assert run_command(BACKUP, state)
            assert expected <= set(channels_of_copy(state, tmp_path_factory))


def test_backup_beside_a_leftover_journal_omits_the_unfinished_write(state, tmp_path_factory):
    leave_journal(state)
    assert run_command(BACKUP, state)
    assert channels_of_copy(state, tmp_path_factory) == ["new", "old"]


def test_backup_of_a_missing_file_fails_and_keeps_the_last_copy(state, tmp_path_factory):
    (state / FILE_NAME).unlink()
    assert not run_command(BACKUP, state)
    assert channels_of_copy(state, tmp_path_factory) == ["old"]


@pytest.mark.parametrize("damage", ["zeroed page", "wrong index", "damaged row", "empty"])
def test_backup_of_a_damaged_file_fails_and_keeps_the_last_copy(damage, state, tmp_path_factory):
    path = state / FILE_NAME
    data = path.read_bytes()
    if damage == "damaged row":  # SQLite's own check accepts it
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("UPDATE deltas SET data = zeroblob(length(data))")
    else:
        damaged = {
            "zeroed page": data[:-4096] + bytes(4096),
            "wrong index": data.replace(b"default", b"Default", 1),
            "empty": b"",
        }
        path.write_bytes(damaged[damage])
    assert not run_command(BACKUP, state)
    assert channels_of_copy(state, tmp_path_factory) == ["old"]
    assert {x.name for x in state.iterdir()} == {FILE_NAME, COPY}


def test_restore_repeats_no_finished_job_and_keeps_the_saved_ones(state):
    def work():
        with SyncNode(state_dir=state) as node:
            return read_jobs(node, 1)

    save_jobs("before the backup", state_dir=state)
    assert run_command(BACKUP, state)
    assert work() == ["before the backup"]
    save_jobs("after the backup", state_dir=state)
    assert run_command(RESTORE, state)
    assert work() == ["after the backup"]


@pytest.mark.slow
def test_restore_during_writes_loses_no_confirmed_channel(state):
    with node_that_writes(state) as confirmed:
        for _ in range(RACES):
            assert run_command(RESTORE, state)
    assert checked_channels(state) == ["new", "old", *confirmed]


@pytest.mark.parametrize(
    ("file", "has_journal"),
    [("whole", False), ("whole", True), ("deleted", True), ("damaged", True)],
)
def test_restore_gives_exactly_the_backup(file, has_journal, state):
    path = state / FILE_NAME
    (state / COPY).unlink()
    assert run_command(BACKUP, state)
    stored_scope(state).save([added(3, "newest")])
    if file == "damaged":
        path.write_bytes(path.read_bytes().replace(b"default", b"Default", 1))
        with pytest.raises(StorageError, match="restore it from a backup"):
            checked_channels(state)
    if has_journal:
        leave_journal(state)
    if file == "deleted":
        path.unlink()
    elif file == "damaged":
        assert run_command("mv ", state)
    assert run_command(RESTORE, state)
    assert checked_channels(state) == ["new", "old"]
    assert [stat.S_IMODE(x.stat().st_mode) for x in (path, state / COPY)] == [0o600, 0o600]


@pytest.mark.parametrize("copy", ["missing", "empty", "cut off", "wrong index"])
def test_restore_of_a_bad_copy_fails_and_changes_nothing(copy, state):
    data = (state / COPY).read_bytes()
    (state / COPY).unlink()
    bad = {
        "empty": b"",
        "cut off": data[:9000],
        "wrong index": data.replace(b"default", b"Default", 1),
    }
    if copy in bad:
        (state / COPY).write_bytes(bad[copy])
    assert not run_command(RESTORE, state)
    assert checked_channels(state) == ["new", "old"]
