"""Transactions on the SQLite files of a state directory. Every function here may block on the disk.

The rule: a connection exists for one transaction, and a fork waits for it. SQLite keeps the locks
of a process in memory, so a child would inherit those of an open connection, and never get its own.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from math import inf
from pathlib import Path
from random import SystemRandom
from typing import Final
lazy from sqlite3 import Connection

from crdtpubsub._runtime.storage.causes import (
    Cause,
    cause_of,
    find_cause,
    find_missing_locks,
    seems_writable,
)
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub._util.concurrency.native import RLock, close, sleep
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import PayloadError, StorageError

FILE_NAME: Final = "lasting.sqlite3"
APPLICATION_ID: Final = int.from_bytes(b"CRDT")
VERSION: Final = 1

# Their text, with its spaces, is part of the format: a start compares it with that in the file.
_CREATE_SCOPES: Final = """CREATE TABLE scopes (
        id INTEGER PRIMARY KEY,
        cluster TEXT NOT NULL,
        name TEXT NOT NULL,
        ran_ms INTEGER NOT NULL,
        noted_at_ms INTEGER NOT NULL,
        bytes INTEGER NOT NULL,
        compacted_bytes INTEGER NOT NULL,
        UNIQUE (cluster, name)
    )"""
_CREATE_DELTAS: Final = """CREATE TABLE deltas (
        id INTEGER PRIMARY KEY,
        scope INTEGER NOT NULL,
        created_at_ms INTEGER NOT NULL,
        forget_at_ms INTEGER,
        data BLOB NOT NULL
    )"""

SCHEMA: Final = (
    ("table", "scopes", "scopes", _CREATE_SCOPES),
    ("index", "sqlite_autoindex_scopes_1", "scopes", None),
    ("table", "deltas", "deltas", _CREATE_DELTAS),
    ("index", "deltas_by_scope", "deltas", "CREATE INDEX deltas_by_scope ON deltas (scope)"),
)
"""The rows of `sqlite_master`: the type, the name, the table, and the statement that creates it."""

LOCKED_MAX_S: Final = 30.0
"""How long a transaction waits for other processes. One that is paused keeps its lock."""
RETRY_MAX_S: Final = 0.01
LOCK_TEST_AFTER_S: Final = 1.0
"""After this wait, a transaction tests whether the file system has locks at all."""

FORK_MAX_S: Final = 1.0
"""How long a fork waits for a transaction, which a stalled disk can prolong."""

DAMAGED: Final = "restore it from a backup, or move it away to start without its channels"
_DAMAGE_CODES: Final = ("SQLITE_CORRUPT", "SQLITE_ERROR", "SQLITE_NOTADB", "SQLITE_TOOBIG")
_REMEDIES: Final = {
    "SQLITE_FULL": "free some space on that disk",
    "SQLITE_IOERR": "check that disk, its free space, and this user's quota",
    "SQLITE_READONLY": "if no sandbox forbids writing it, its header is damaged: {damaged}",
}
"""For the failures whose cause `find_cause` does not find."""
_UNKNOWN_REMEDY: Final = "check that this process can create and write files there"

_locks: dict[str, RLock] = {}
"""For each file, the lock that a thread holds while it has a connection."""
_busy_at_fork: set[str] = set()
"""The files whose transaction has outlasted the wait of the current fork."""
_locked_by_parent: set[str] = set()
"""In a child, those files. Its SQLite takes them for locked, for ever."""


class Database:
    """The file of the lasting channels. A subclass sets these attributes for another format."""

    file_name = FILE_NAME
    application_id = APPLICATION_ID
    version = VERSION
    schema: tuple[tuple[str, str, str, str | None], ...] = SCHEMA
    damaged = DAMAGED

    def __init__(self, directory: Path) -> None:
        self.path = directory / self.file_name

    def create_directory(self, create: Callable[[], object]) -> None:
        """Call `create`, and raise its `OSError` as a `StorageError`."""
        try:
            create()
        except OSError as error:
            raise self.unusable(*self._explain(error)) from error

    def run[T](self, work: Callable[[Connection], T], locked_max_s: float = inf) -> T:
        """Call `work` in a transaction that excludes other writers. Create the file if necessary.

        Raises:
            StorageError: nothing was changed.
        """
        try:
            import sqlite3  # noqa: PLC0415
        except ImportError:
            raise self.unusable("this Python has no sqlite3", "use another build") from None
        real_path = os.path.realpath(self.path)
        if real_path in _locked_by_parent:
            raise self.unusable("this process was forked during a write", "restart the process")
        began_at = monotonic()
        has_tested_locks = False
        while True:
            try:
                with _locks.setdefault(real_path, RLock()):
                    self._create_file()
                    with closing(
                        sqlite3.connect(self.path, timeout=0, isolation_level=None)
                    ) as connection:
                        return self._run_transaction(connection, work)
            except StorageError:
                raise
            except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
                waited_s = monotonic() - began_at
                if _code_of(error) != "SQLITE_BUSY" or waited_s >= min(locked_max_s, LOCKED_MAX_S):
                    raise self.unusable(*self._explain(error)) from error
                if waited_s >= LOCK_TEST_AFTER_S and not has_tested_locks:
                    has_tested_locks = True
                    if cause := find_missing_locks(self.path):
                        raise self.unusable(*cause) from error
            sleep(SystemRandom().uniform(0, RETRY_MAX_S))

    def _explain(self, error: Exception) -> Cause:
        if isinstance(error, UnicodeDecodeError):  # SQLite's message quotes the schema
            return Cause("its schema is damaged", self.damaged)
        if isinstance(error, OSError):
            unknown = Cause(error.strerror or str(error), _UNKNOWN_REMEDY)
            return find_cause(self.path) or cause_of(error) or unknown
        code = _code_of(error)
        if code in _DAMAGE_CODES:
            return Cause(str(error), self.damaged)
        if code == "SQLITE_BUSY":
            locked = Cause(str(error), "resume or end the process that has locked it")
            return find_missing_locks(self.path) or locked
        remedy = _REMEDIES.get(code, _UNKNOWN_REMEDY).format(damaged=self.damaged)
        return find_cause(self.path) or Cause(str(error), remedy)

    def check_structure(self, connection: Connection) -> None:
        """Raise `StorageError` unless the schema is ours, and the indexes match their tables."""
        if not self._has_our_schema(connection):
            raise self.unusable("its schema is damaged", self.damaged)
        # `quick_check` would not compare the indexes, through which the rows are read.
        (verdict,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
        if verdict != "ok":
            raise self.unusable(" ".join(verdict.split()), self.damaged)

    def check_writable(self) -> None:
        """Raise `StorageError` unless the file can be written.

        A real write would restart a reloader that watches the directory, at each start. So that
        is tried only if it will probably fail.
        """
        if seems_writable(self.path):
            statement = "DELETE FROM deltas WHERE 0"  # fails if SQLite could open it only to read
        else:
            statement = f"PRAGMA user_version = {self.version}"
        self.run(lambda connection: connection.execute(statement).rowcount)

    @contextmanager
    def decoding(self) -> Iterator[None]:
        """Raise `StorageError` if the values of a row are not what was written."""
        try:
            yield
        except (PayloadError, TypeError) as error:
            raise self.unusable(f"a row is damaged ({error})", self.damaged) from error

    def unusable(self, reason: str, remedy: str) -> StorageError:
        return StorageError(path=str(self.path), reason=reason, advice=remedy)

    def _create_file(self) -> None:
        """SQLite would let other users read it. Its journal gets the same permissions."""
        if self.path.exists():
            return
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError):  # another process was first
            close(os.open(self.path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))

    def _run_transaction[T](self, connection: Connection, work: Callable[[Connection], T]) -> T:
        """If this raises, closing the connection rolls the transaction back."""
        connection.execute("PRAGMA synchronous = EXTRA")
        if connection.execute("PRAGMA page_count").fetchone() == (0,):
            connection.execute("PRAGMA auto_vacuum = FULL")  # so that compaction shrinks the file
        connection.execute("BEGIN IMMEDIATE")
        self._check_or_create_tables(connection)
        result = work(connection)
        connection.execute("COMMIT")
        return result

    def _check_or_create_tables(self, connection: Connection) -> None:
        (application_id,) = connection.execute("PRAGMA application_id").fetchone()
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        if application_id == self.application_id and version == self.version:
            return
        if application_id == self.application_id:
            reason = f"it has format version {version}, and this release reads only {self.version}"
            raise self.unusable(reason, "upgrade crdtpubsub, or use another directory")
        if self._has_our_schema(connection):
            reason = (
                "its header is damaged, or it is a copy from SQLite's `.dump`, which omits that"
            )
            raise self.unusable(reason, self.damaged)
        if application_id or connection.execute("SELECT 1 FROM sqlite_master").fetchone():
            raise self.unusable("it is the database of another program", "use another directory")
        for _, _, _, statement in self.schema:
            if statement is not None:
                connection.execute(statement)
        connection.execute(f"PRAGMA application_id = {self.application_id}")
        connection.execute(f"PRAGMA user_version = {self.version}")

    def _has_our_schema(self, connection: Connection) -> bool:
        """Tools may have added tables of their own, as `ANALYZE` does."""
        found = connection.execute("SELECT type, name, tbl_name, sql FROM sqlite_master").fetchall()
        return set(self.schema) <= set(found)


def _code_of(error: Exception) -> str:
    # The name of an extended code, such as SQLITE_CORRUPT_INDEX, has a third part.
    return "_".join(getattr(error, "sqlite_errorname", "SQLITE_ERROR").split("_")[:2])


def pause_transactions() -> None:
    until = monotonic() + FORK_MAX_S
    for path, lock in [*_locks.items()]:
        if not lock.acquire(timeout=max(until - monotonic(), 0)):
            _busy_at_fork.add(path)


def resume_transactions() -> None:
    _busy_at_fork.clear()
    for lock in [*_locks.values()]:
        with suppress(RuntimeError):  # the wait timed out
            lock.release()


def _forget_transactions() -> None:
    _locks.clear()
    _locked_by_parent.update(_busy_at_fork)


system.register_at_fork(before=pause_transactions, after_in_parent=resume_transactions)
after_fork_in_child(_forget_transactions)
