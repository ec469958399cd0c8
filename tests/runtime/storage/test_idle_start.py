"""A start with nothing to save changes no file, so it restarts no reloader."""

import os
import shutil
import threading

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._runtime.storage.database import FILE_NAME
from crdtpubsub._runtime.storage.stored_scope import StoredScope
from tests.runtime.storage.helpers import added, on_disk, stored_scope
from tests.support.nodes import WAIT_S
from tests.support.waiting import wait_until

LOOPBACK = "tcp://127.0.0.1:*"


@pytest.mark.net
@pytest.mark.parametrize("scope", ["default", "games"])
@pytest.mark.parametrize("content", ["nothing", "a channel", "a deletion"])
def test_start_and_close_change_neither_the_file_nor_the_directory(content, scope, tmp_path):
    def scope_of(node):
        return node if scope == "default" else node.scope(scope)

    with SyncNode(LOOPBACK, state_dir=tmp_path) as node:
        if content != "nothing":
            scope_of(node).add_channel("chess", outlives_node=True)
        if content == "a deletion":
            scope_of(node).del_channel("chess")
    paths = [tmp_path, tmp_path / FILE_NAME]
    for path in paths:
        os.utime(path, (86400, 86400))
    with (
        SyncNode(LOOPBACK, state_dir=tmp_path) as first,
        SyncNode(seeds=[first.endpoint], state_dir=tmp_path) as second,
    ):
        for node in (first, second):
            scope_of(node)
        for node in (first, second):
            scope_of(node).met(1, timeout=WAIT_S)
            assert len(scope_of(node).channels()) == (content == "a channel")
    assert [path.stat().st_mtime for path in paths] == [86400, 86400]


@pytest.mark.net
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


def test_process_that_has_saved_nothing_notices_a_deleted_file(tmp_path):
    stored_scope(tmp_path).save([added(1, "chess")])
    process = stored_scope(tmp_path)
    process.load()
    (tmp_path / FILE_NAME).unlink()
    assert not process.save([])
