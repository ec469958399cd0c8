"""Copies the file of the lasting channels, for a backup or a restore. Nodes can keep running."""

import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from crdtpubsub._runtime.storage.database import LOCKED_MAX_S, Database
from crdtpubsub._runtime.storage.stored_scope import check_file
from crdtpubsub.errors import StorageError


def copy_checked(source: Path, target: Path) -> None:
    """Replace the content of `target` in one transaction, if a node would accept `source`.

    Raises:
        OSError: `target` is unchanged.
    """
    if source.stat().st_size == 0:  # SQLite would take it for a database without channels
        raise OSError(f"cannot use {source}: it is empty")
    with TemporaryDirectory(prefix="snapshot-", dir=target.parent) as directory:
        snapshot = Database(Path(directory))
        try:
            _copy_pages(source, snapshot.path)
            check_file(snapshot)
        except sqlite3.Error as error:
            raise OSError(f"cannot use {source}: {error}") from error
        except StorageError as error:  # it names the snapshot
            raise OSError(f"cannot use {source}: {error.reason}") from error
        try:
            _copy_pages(snapshot.path, target)
        except sqlite3.Error as error:
            raise OSError(f"cannot write {target}: {error}") from error


def _copy_pages(source: Path, target: Path) -> None:
    target.touch(mode=0o600)  # SQLite would let others read it
    with (
        closing(sqlite3.connect(source, timeout=LOCKED_MAX_S)) as reader,
        closing(sqlite3.connect(target, timeout=LOCKED_MAX_S)) as writer,
    ):
        reader.backup(writer, progress=_raise_if_locked)


def _raise_if_locked(status: int, _remaining_pages: int, _total_pages: int) -> None:
    """After the connection's timeout, `backup` would try again for ever."""
    if status == sqlite3.SQLITE_BUSY:
        raise sqlite3.OperationalError("another process keeps it locked")
