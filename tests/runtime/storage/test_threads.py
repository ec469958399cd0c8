"""The threads that use the disk: their races, their locks, and their cost while they are idle."""

import os
import shutil
import threading

import pytest

from crdtpubsub import Node, StorageError, SyncNode
from crdtpubsub._runtime.storage import database, disk_thread, saved_jobs
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.directory import StateDirectory
from crdtpubsub._runtime.storage.job_store import JobStore
from crdtpubsub._runtime.storage.stored_scope import StoredScope
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, forked, until
from tests.support.storage import LOOPBACK, on_disk, read_jobs, save, save_jobs
from tests.support.systems import WINDOWS
from tests.support.waiting import wait_until

pytestmark = pytest.mark.net

# ---------------------------------------------------------------- lasting channels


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
            wait_until(lambda: new.channels() == ("go",))


@pytest.mark.parametrize("ending", ["call", "scope", "node"])
@async_test
async def test_deletion_by_a_peer_is_on_disk_after(ending, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_thread, "BATCH_S", 10 * WAIT_S)  # so that only the ending saves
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


@pytest.mark.parametrize(
    ("at_peer", "is_written"),
    [(["chess", "go"], False), (["chess"], True), (["chess", "go", "poker"], True)],
)
def test_what_a_peer_sends_before_the_load_is_written_only_if_it_is_new(
    at_peer, is_written, tmp_path, monkeypatch
):
    own, peers = tmp_path / "own", tmp_path / "peers"
    may_load = threading.Event()
    load = StoredScope.load
    with SyncNode(LOOPBACK, state_dir=peers) as peer:
        games = peer.scope("games")
        for channel in ("chess", "go"):
            games.add_channel(channel, outlives_node=True)
        shutil.copytree(peers, own)
        os.utime(own / FILE_NAME, (86400, 86400))
        if "go" not in at_peer:
            games.del_channel("go")
        if "poker" in at_peer:
            games.add_channel("poker", outlives_node=True)
        with SyncNode(seeds=[peer.endpoint], state_dir=own, wait_for_peers=False) as node:
            monkeypatch.setattr(StoredScope, "load", lambda self: may_load.wait() and load(self))
            try:
                opened = node.scope("games")
                wait_until(lambda: list(opened.channels()) == at_peer)
            finally:
                may_load.set()
            opened.met(1, timeout=WAIT_S)
    assert ((own / FILE_NAME).stat().st_mtime != 86400) == is_written
    assert on_disk(own, "games") == at_peer


@async_test
async def test_unexpected_error_in_a_load_is_raised_and_retried(tmp_path, monkeypatch):
    async with Node(LOOPBACK, state_dir=tmp_path) as node:
        with monkeypatch.context() as patch:
            patch.setattr(StoredScope, "load", lambda _: 1 / 0)
            with pytest.raises(StorageError, match="ZeroDivisionError"):
                await node.scope("games").met(0, timeout=WAIT_S)
        await node.met(0, timeout=WAIT_S)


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


# ---------------------------------------------------------------- saved jobs


def test_hung_home_directory_does_not_stop_a_worker(monkeypatch):
    is_blocked, recovers = threading.Event(), threading.Event()
    sources = StateDirectory.sources

    def hang(directory):
        if directory.is_on:
            is_blocked.set()
            recovers.wait()
        return sources(directory)

    with SyncNode() as node, node.subscribe("jobs", queue="workers") as jobs:
        save_jobs(0, state_dir=None)  # the I/O thread is now past the start, which reads the disk
        assert jobs.get(timeout=WAIT_S).data == 0
        monkeypatch.setattr(StateDirectory, "sources", hang)
        try:
            assert is_blocked.wait(WAIT_S)
            save_jobs(1, state_dir=None)
            assert jobs.get(timeout=WAIT_S).data == 1
        finally:
            recovers.set()


def test_idle_worker_only_looks_at_the_file_in_one_thread_that_ends_with_its_node(monkeypatch):
    lookers, reads = [], []
    sources, contents = StateDirectory.sources, JobStore.contents

    def look(directory):
        lookers.append(threading.current_thread())
        return sources(directory)

    def read(*args, **options):
        reads.append(len(lookers))
        return contents(*args, **options)

    monkeypatch.setattr(saved_jobs, "RECENT_S", 0.0)
    monkeypatch.setattr(saved_jobs, "POLL_S", 0.0)
    monkeypatch.setattr(JobStore, "contents", read)
    save_jobs(1)
    with SyncNode() as node:
        assert read_jobs(node, 1) == [1]
        monkeypatch.setattr(StateDirectory, "sources", look)
        wait_until(lambda: len(lookers) >= reads[-1] + 5, "five looks without a read")
        (looker,) = set(lookers)
    assert not looker.is_alive()
