"""How a node reads `state_dir`, and how `private_cluster` keeps tests away from that directory."""

import asyncio
import os
import stat
import tempfile

import pytest

from crdtpubsub import (
    ConfigError,
    Node,
    SyncNode,
)
from crdtpubsub.testing import private_cluster
from tests.support.nodes import (
    WAIT_S,
)
from tests.support.storage import FILE_NAME, LOOPBACK, on_disk, save
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net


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


@needs_unix("POSIX permissions")
def test_only_the_user_can_read_the_files(tmp_path):
    save(tmp_path / "state", "chess")
    paths = [tmp_path / "state", *(tmp_path / "state").iterdir()]
    assert [stat.S_IMODE(path.stat().st_mode) for path in paths] == [0o700, 0o600]


# ---------------------------------------------------------------- private_cluster


@pytest.fixture
def real_directory(tmp_path, monkeypatch):
    """A directory with a channel, which `private_cluster` does not take for a temporary one."""
    real = tmp_path / "real"
    save(real, "production")
    (tmp_path / "t").mkdir()
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path / "t"))
    return real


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
