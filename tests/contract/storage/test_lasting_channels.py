"""With `state_dir`, lasting channels and their deletions are on the disk when the call returns."""

import asyncio
import os
import shutil
import threading

import pytest

from crdtpubsub import Node, SyncNode
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, forked, until
from tests.support.storage import FILE_NAME, LOOPBACK, on_disk, save

pytestmark = pytest.mark.net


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
async def test_changes_of_a_peer_are_saved_without_a_call(tmp_path):
    async with (
        Node(LOOPBACK, state_dir=tmp_path) as saver,
        Node(seeds=[saver.endpoint]) as other,
    ):
        await other.add_channel("chess", outlives_node=True)
        await until(lambda: on_disk(tmp_path) == ["chess"])
        await other.del_channel("chess")
        await until(lambda: on_disk(tmp_path) == [])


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


@pytest.mark.parametrize(
    ("content", "scope"),
    [
        ("nothing", "games"),
        ("a channel", "default"),
        ("a channel", "games"),
        ("a deletion", "default"),
    ],
)
def test_start_and_close_change_neither_the_file_nor_the_directory(content, scope, tmp_path):
    """A change would restart the reloader of a development server."""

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


# ---------------------------------------------------------------- without a directory


def last_copy_warnings(caplog):
    assert all("last copy" in text and "state_dir" in text for text in caplog.messages)
    return len(caplog.messages)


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
