"""A node that names no state directory uses one for its user, its cluster and its secret."""

import logging
import os
import shutil
import stat
import sys
import threading
from pathlib import Path

import pytest

from crdtpubsub import StorageError, SyncNode
from crdtpubsub.testing import private_cluster
from tests.support.nodes import wait_until
from tests.support.storage import FILE_NAME
from tests.support.systems import short_directory

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("home")]

OLD = "an old secret of the cluster"
NEW = "a new secret of the cluster"


def saved(home):
    return sorted(home.glob("crdtpubsub/state-*"))


def add(channel, **options):
    with SyncNode(**options) as node:
        node.add_channel(channel, outlives_node=True)


def listed(**options):
    with SyncNode(**options) as node:
        return sorted(node.channels())


def test_channels_and_deletions_survive_a_restart(home, caplog):
    add("chess")
    add("go")
    with SyncNode() as node:
        node.del_channel("chess")
        node.scope("games").add_channel("poker", outlives_node=True)
    with SyncNode() as node:
        assert [*node.channels()] == ["go"]
        assert [*node.scope("games").channels()] == ["poker"]
    (directory,) = saved(home)
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert not caplog.messages


def test_node_that_saves_nothing_has_no_thread_and_no_file(home):
    with SyncNode() as node, SyncNode() as other:
        node.add_channel("chess")
        other.del_channel("chess")
        assert not node.scope("games").channels()
        node.scope("games").close()
        assert not [x for x in threading.enumerate() if x.name.endswith("-disk")]
    assert not home.exists()


@pytest.mark.parametrize("spelling", ["argument", "variable"])
def test_saving_can_be_turned_off(spelling, monkeypatch, tmp_path):
    add("chess")
    monkeypatch.chdir(tmp_path)
    options = {"state_dir": None} if spelling == "argument" else {}
    with monkeypatch.context() as patch:
        patch.setenv("CRDTPUBSUB_STATE_DIR", "none" if spelling == "variable" else "named")
        add("go", **options)
        assert listed(**options) == []
    assert listed() == ["chess"]
    assert os.listdir(tmp_path) == ["home"]  # noqa: PTH208


@pytest.mark.parametrize("other", [{"cluster": "blog", "secret": OLD}, {"secret": NEW}, {}])
def test_clusters_and_secrets_are_separate(other):
    add("chess", cluster="shop", secret=OLD)
    assert listed(**{"cluster": "shop"} | other) == []
    assert listed(cluster="shop", secret=OLD) == ["chess"]


def test_rotation_keeps_even_the_scopes_that_it_does_not_open(home):
    with SyncNode(secret=OLD) as node:
        node.add_channel("chess", outlives_node=True)
        node.scope("games").add_channel("poker", outlives_node=True)
    add("go", secret=[OLD, NEW])
    assert listed(secret=[NEW, OLD]) == ["chess", "go"]
    files = [directory / FILE_NAME for directory in saved(home)]
    contents = [file.read_bytes() for file in files]
    assert listed(secret=[NEW, OLD]) == ["chess", "go"]
    assert [file.read_bytes() for file in files] == contents
    with SyncNode(secret=NEW) as node:
        assert sorted(node.channels()) == ["chess", "go"]
        assert [*node.scope("games").channels()] == ["poker"]


def test_unnamed_cluster_logs_what_another_environment_saved(monkeypatch, caplog, tmp_path):
    caplog.set_level(logging.INFO, "crdtpubsub")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "prefix", str(tmp_path / "venv"))
        add("chess")
    add("go")
    assert f"the Python environment {tmp_path / 'venv'} saved" in caplog.text
    assert listed() == ["go"]
    assert listed(cluster="default") == ["chess", "go"]


def test_node_with_an_address_keeps_no_lasting_channels(home):
    add("chess", bind="tcp://127.0.0.1:*")
    assert not saved(home)


def test_nothing_is_saved_beside_a_named_directory(home, tmp_path):
    with SyncNode(state_dir=tmp_path / "named"):
        add("chess")
    assert not home.exists()
    assert listed(state_dir=tmp_path / "named") == ["chess"]


def test_earlier_file_is_not_used_beside_a_named_directory(tmp_path):
    add("stale")
    with SyncNode(state_dir=tmp_path / "named"):
        add("chess")
        assert listed() == ["chess"]
    assert listed() == ["stale"]


def test_damaged_file_does_not_fail_the_start(home, caplog):
    add("chess")
    (saved(home)[0] / FILE_NAME).write_bytes(b"damaged" * 1000)
    with SyncNode() as node:
        assert not node.channels()
        wait_until(lambda: "move it away" in caplog.text)


def test_failed_save_raises_only_if_no_other_node_has_the_change(home):
    home.write_text("no directory")
    with SyncNode() as node:
        with pytest.raises(StorageError, match="is no directory"):
            node.add_channel("chess", outlives_node=True)
        with SyncNode() as other:
            node.add_channel("go", outlives_node=True)
            assert sorted(other.channels()) == ["chess", "go"]


def test_directory_that_others_can_write_is_not_read(home):
    add("chess")
    (home / "crdtpubsub").chmod(0o777)
    assert listed() == []


def test_private_cluster_has_its_own_directory(home):
    add("real")
    before = saved(home)
    with private_cluster():
        add("chess", state_dir=os.environ["CRDTPUBSUB_STATE_DIR"])
        assert listed() == ["chess"]
    assert saved(home) == before
    assert listed() == ["real"]


@pytest.mark.parametrize("is_temporary", [True, False])
def test_state_outlasts_a_runtime_directory_unless_that_is_temporary(
    is_temporary, home, monkeypatch
):
    with short_directory() as directory, short_directory() as other:
        if not is_temporary:  # as /run/shop, which a reboot empties
            monkeypatch.setattr("crdtpubsub._util.system.SHORT_TMP", None)
            monkeypatch.delenv("TMPDIR", raising=False)
        monkeypatch.setenv("CRDTPUBSUB_RUNTIME_DIR", directory)
        add("chess")
        assert listed() == ["chess"]
        shutil.rmtree(directory)
        Path(directory).mkdir(mode=0o700)
        assert listed() == ([] if is_temporary else ["chess"])
        monkeypatch.setenv("CRDTPUBSUB_RUNTIME_DIR", other)
        assert listed() == []
    assert home.exists() != is_temporary
