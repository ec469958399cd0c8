"""How a node reads `state_dir`, and how `private_cluster` keeps tests away from that directory."""

import asyncio
import stat
import tempfile

import pytest

from crdtpubsub import Node, SyncNode
from crdtpubsub.testing import private_cluster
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
