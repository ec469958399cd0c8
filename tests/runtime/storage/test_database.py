"""Damaged and maintained database files, and the names and permissions of their directories."""

import sqlite3
import stat
from contextlib import closing
from random import Random

import pytest

from crdtpubsub import StorageError, SyncNode
from crdtpubsub._api.environment import forget_settings
from crdtpubsub._runtime.storage import backup
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.directory import StateDirectory
from crdtpubsub._runtime.storage.stored_scope import check_file
from crdtpubsub._transport import CurveSecurity
from tests.support.storage import added, checked_channels, deleted, stalled, stored_scope

SCOPES = ("default", "games")
PAGE_BYTES = 4096
PARTS = ("sqlite_master", "scopes", "sqlite_autoindex_scopes_1", "deltas", "deltas_by_scope")


@pytest.fixture
def path(tmp_path):
    for scope in SCOPES:
        stored_scope(tmp_path, scope).save([added(1, "chess"), added(2, "go"), deleted(1)])
    return tmp_path / FILE_NAME


def execute(path, script):
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)


def used_offsets(path, part):
    """Return the offsets of the page's headers, and of its other bytes that are not zero."""
    with closing(sqlite3.connect(path)) as connection:
        pages = dict(connection.execute("SELECT name, rootpage FROM sqlite_master"))
    start = (pages.get(part, 1) - 1) * PAGE_BYTES
    headers_end = start + (108 if part == "sqlite_master" else 8)
    data = path.read_bytes()
    return [at for at in range(start, start + PAGE_BYTES) if data[at] or at < headers_end]


@pytest.mark.parametrize("flips_max", [100, pytest.param(10**6, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("part", PARTS)
def test_one_wrong_bit_is_refused_or_harmless(part, flips_max, path):
    whole = path.read_bytes()
    flips = [(at, 1 << bit) for at in used_offsets(path, part) for bit in range(8)]
    refusals = 0
    for at, mask in Random(1).sample(flips, min(flips_max, len(flips))):
        damaged = bytearray(whole)
        damaged[at] ^= mask
        path.write_bytes(damaged)
        try:
            check_file(Database(path.parent))
        except StorageError as error:
            refusals += 1
            assert "from a backup" in error.advice or "format version" in error.reason, (at, mask)  # noqa: PT017
        else:
            assert [checked_channels(path.parent, x) for x in SCOPES] == [["go"]] * 2, (at, mask)
        assert (path.read_bytes(), [*path.parent.iterdir()]) == (damaged, [path]), (at, mask)
    assert refusals


@pytest.mark.parametrize(
    "script", ["ANALYZE", "VACUUM", "CREATE TABLE of_a_tool (x)", "PRAGMA journal_mode = WAL"]
)
def test_file_that_a_tool_has_maintained_is_accepted(script, path):
    execute(path, script)
    assert checked_channels(path.parent) == ["go"]


def test_copy_from_a_dump_is_not_blamed_on_another_program(path):
    with closing(sqlite3.connect(path)) as connection:
        dump = "\n".join(connection.iterdump())
    path.unlink()
    execute(path, dump)
    with pytest.raises(StorageError, match=r"a copy from SQLite's `\.dump`"):
        checked_channels(path.parent)


def test_backup_of_a_file_that_stays_locked_fails(path, monkeypatch):
    monkeypatch.setattr(backup, "LOCKED_MAX_S", 0.01)
    with stalled(path.parent), pytest.raises(OSError, match="another process keeps it locked"):
        backup.copy_checked(path, path.with_name("copy"))


# ---------------------------------------------------------------- directories


def test_names_of_the_directories_never_change(home):
    """A later release must find what this one has saved."""
    plain = StateDirectory("default", "shop", None)
    secret = StateDirectory("default", "shop", CurveSecurity("an old secret of the cluster"))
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
