"""The names and the permissions of the state directories."""

import stat

import pytest

from crdtpubsub import (
    SyncNode,
)
from crdtpubsub._api.environment import forget_settings
from crdtpubsub._runtime.storage.directory import StateDirectory
from crdtpubsub._transport import CurveSecurity

OLD = "an old secret of the cluster"


def test_names_of_the_directories_never_change(home):
    """A later release must find what this one has saved."""
    plain = StateDirectory("default", "shop", None)
    secret = StateDirectory("default", "shop", CurveSecurity(OLD))
    assert plain.path == home / "crdtpubsub" / "state-57cb0edffe2f2765"
    assert secret.path == home / "crdtpubsub" / "state-a40ef581619fecf2"


def test_named_directory_has_a_private_part_for_each_cluster(tmp_path):
    shop = StateDirectory(tmp_path / "named", "shop", None)
    assert shop.sources() == []
    assert [shop.create()] == shop.sources() == [shop.path]
    assert shop.path.parent == tmp_path / "named"
    assert stat.S_IMODE(shop.path.stat().st_mode) == 0o700
    assert StateDirectory(tmp_path / "named", "blog", None).sources() == []


@pytest.mark.net
def test_node_saves_nothing_after_forget_settings(home, monkeypatch, tmp_path):
    monkeypatch.setenv("CRDTPUBSUB_STATE_DIR", str(tmp_path / "named"))
    forget_settings()
    with SyncNode() as node:
        node.add_channel("chess", outlives_node=True)
    assert not [*tmp_path.iterdir()]
