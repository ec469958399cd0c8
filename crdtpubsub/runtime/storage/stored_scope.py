"""The lasting channels of one scope in the state directory. docs/dev/stored-format.md has the file.

The rule: the file is one more replica. A write appends deltas, and the state is the merge of all
rows. So no process overwrites what another has saved, and compaction needs only these rows.

An empty creator is the record of its deletions. It is forgotten by the scope's *running time*, a
clock in the file that advances only while some process has the scope open.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from crdtpubsub.crdt.intervals import count
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.engine.lasting.unsaved import StoredDelta
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.storage.database import DAMAGED, VERSION, Database
from crdtpubsub.system import monotonic
from crdtpubsub.wire.stored import decode_deltas, encode_deltas

if TYPE_CHECKING:
    from sqlite3 import Connection

ROW_BYTES: Final = 40
"""What a row takes besides its delta."""
DELETION_BYTES: Final = 300
"""A deletion counts as this much growth: about the most that the deleted add takes."""
SLACK_BYTES: Final = 32 * 1024
"""A scope is compacted when it has doubled, and grown by this much. So the average write costs the
same however many channels exist."""

_INTEGER_MAX: Final = 2**61  # SQLite's integers have 64 bits, and two of these are added


class _ScopeRow(NamedTuple):
    id: int
    ran_ms: int
    noted_at_ms: int  # the wall time at which `ran_ms` was last advanced
    bytes: int
    compacted_bytes: int


class _DeltaRow(NamedTuple):
    created_at_ms: int  # wall time
    forget_at_ms: int | None  # running time; None if its writer knew channels of the creator
    data: bytes


class Loaded(NamedTuple):
    deltas: list[StoredDelta]  # one for each creator
    ran_s: float  # the running time; 0 if nothing has run for `forget_after_s`


def check_file(database: Database) -> None:
    """Raise `StorageError` unless the file is whole and can be written."""

    def check(connection: Connection) -> None:
        (verdict,) = connection.execute("PRAGMA quick_check(1)").fetchone()
        if verdict != "ok":
            raise database.unusable(" ".join(verdict.split()), DAMAGED)
        with database.decoding():
            for (data,) in connection.execute("SELECT data FROM deltas"):
                decode_deltas(data)
        connection.execute(f"PRAGMA user_version = {VERSION}")

    database.run(check)


class StoredScope:
    """All methods block on the disk, and raise `StorageError`."""

    def __init__(
        self,
        database: Database,
        cluster: str,
        name: str,
        forget_after_s: float,
        *,
        clock: Callable[[], float] = monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.needs_compaction = False
        self.noted_at = clock()  # when this process last advanced the running time
        self._database = database
        self._key = cluster, name
        self._forget_after_ms = _milliseconds(forget_after_s)
        self._clock = clock
        self._wall_clock = wall_clock
        self._id: int | None = None  # random, so that it shows whether the file was replaced

    def _now_ms(self) -> int:
        return int(1000 * self._wall_clock())

    def _find(self, connection: Connection) -> _ScopeRow | None:
        query = f"SELECT {', '.join(_ScopeRow._fields)} FROM scopes WHERE cluster = ? AND name = ?"  # noqa: S608
        row = connection.execute(query, self._key).fetchone()
        return None if row is None else _ScopeRow(*row)

    # ---------------------------------------------------------------- reading

    def load(self) -> Loaded:
        def read(connection: Connection) -> tuple[_ScopeRow | None, list[_DeltaRow]]:
            scope = self._find(connection)
            return scope, [] if scope is None else _rows_of(connection, scope)

        scope, rows = self._database.run(read)
        if scope is None:
            return Loaded([], 0.0)
        self._id = scope.id
        with self._database.decoding():
            deltas, is_current = self._merge(rows, scope.ran_ms)
            has_doubled = _has_doubled(scope.bytes, scope.compacted_bytes)
            self.needs_compaction = has_doubled or not is_current
            has_run_lately = self._now_ms() - scope.noted_at_ms < self._forget_after_ms
            return Loaded(deltas, scope.ran_ms / 1000 if has_run_lately else 0.0)

    def _merge(self, rows: Iterable[_DeltaRow], ran_ms: int) -> tuple[list[StoredDelta], bool]:
        """Return the state without the forgotten creators, and whether the rows' times all hold."""
        merged = MemberSet(NodeId(""), limited=False)
        created_at_ms: dict[NodeId, int] = {}
        forget_at_ms: dict[NodeId, int | None] = {}
        for row in rows:
            for delta in decode_deltas(row.data):
                creator = delta.owner
                merged.add_owner(creator)
                earliest_ms = created_at_ms.get(creator, row.created_at_ms)
                created_at_ms[creator] = min(earliest_ms, row.created_at_ms)
                if merged.merge(delta).touched:
                    forget_at_ms[creator] = row.forget_at_ms
        now_ms = self._now_ms()
        deltas = []
        is_current = True
        for delta in merged.snapshot():
            kept_s = None
            if not delta.entries:
                at_ms = forget_at_ms[delta.owner]
                if at_ms is None:  # no single writer knew all of its deletions
                    is_current = False
                    at_ms = ran_ms + self._forget_after_ms
                if at_ms <= ran_ms:
                    is_current = False
                    continue
                kept_s = (at_ms - ran_ms) / 1000
            age_s = max(now_ms - created_at_ms[delta.owner], 0) / 1000
            deltas.append(StoredDelta(delta, age_s, kept_s))
        return deltas, is_current

    # ---------------------------------------------------------------- writing

    def save(self, deltas: Sequence[StoredDelta]) -> bool:
        """Append deltas, and advance the running time. Return False if the earlier rows are gone.

        That happens if somebody has deleted or replaced the file.
        """
        began_at = self._clock()

        def write(connection: Connection) -> _ScopeRow:
            now_ms = self._now_ms()
            scope = self._find(connection) or self._create(connection, now_ms)
            # Other processes may have counted a part of this one's time already.
            since_noted_ms = max(now_ms - scope.noted_at_ms, 0)
            ran_ms = scope.ran_ms + min(since_noted_ms, _milliseconds(began_at - self.noted_at))
            scope = scope._replace(ran_ms=ran_ms, noted_at_ms=now_ms)
            grown_bytes = self._insert(connection, scope, deltas) + _deleted_bytes(deltas)
            scope = scope._replace(bytes=min(scope.bytes + grown_bytes, _INTEGER_MAX))
            _update(connection, scope)
            return scope

        scope = self._database.run(write)
        self.noted_at = began_at
        self.needs_compaction |= _has_doubled(scope.bytes, scope.compacted_bytes)
        has_earlier_rows = self._id in (None, scope.id)
        self._id = scope.id
        return has_earlier_rows

    def _create(self, connection: Connection, now_ms: int) -> _ScopeRow:
        scope = _ScopeRow(secrets.randbits(63), 0, now_ms, 0, 0)
        values = (scope.id, *self._key, *scope[1:])
        connection.execute("INSERT INTO scopes VALUES (?, ?, ?, ?, ?, ?, ?)", values)
        return scope

    def _insert(
        self, connection: Connection, scope: _ScopeRow, deltas: Iterable[StoredDelta]
    ) -> int:
        """Return the size of the new rows in bytes."""
        now_ms = self._now_ms()
        size_bytes = 0
        for delta, age_s, kept_s in deltas:
            forget_at_ms = None if kept_s is None else scope.ran_ms + _milliseconds(kept_s)
            row = _DeltaRow(now_ms - _milliseconds(age_s), forget_at_ms, encode_deltas([delta]))
            connection.execute("INSERT INTO deltas VALUES (NULL, ?, ?, ?, ?)", (scope.id, *row))
            size_bytes += ROW_BYTES + len(row.data)
        return size_bytes

    def compact(self) -> None:
        """Replace the rows by their merge, which has one row for each creator."""

        def rewrite(connection: Connection) -> None:
            if (scope := self._find(connection)) is None:
                return
            with self._database.decoding():
                deltas, _ = self._merge(_rows_of(connection, scope), scope.ran_ms)
            connection.execute("DELETE FROM deltas WHERE scope = ?", (scope.id,))
            size_bytes = self._insert(connection, scope, deltas)
            _update(connection, scope._replace(bytes=size_bytes, compacted_bytes=size_bytes))

        self.needs_compaction = False  # first: after a failure, only further growth causes a retry
        self._database.run(rewrite)


def _rows_of(connection: Connection, scope: _ScopeRow) -> list[_DeltaRow]:
    query = "SELECT created_at_ms, forget_at_ms, data FROM deltas WHERE scope = ? ORDER BY id"
    return [_DeltaRow(*row) for row in connection.execute(query, (scope.id,))]


def _update(connection: Connection, scope: _ScopeRow) -> None:
    connection.execute(
        "UPDATE scopes SET ran_ms = ?, noted_at_ms = ?, bytes = ?, compacted_bytes = ? "
        "WHERE id = ?",
        (*scope[1:], scope.id),
    )


def _deleted_bytes(deltas: Iterable[StoredDelta]) -> int:
    deletions = [count(delta.ranges) - len([*delta.seqs()]) for delta, _, _ in deltas]
    return DELETION_BYTES * sum(deletions)


def _has_doubled(size_bytes: int, compacted_bytes: int) -> bool:
    return size_bytes > 2 * compacted_bytes + SLACK_BYTES


def _milliseconds(seconds: float) -> int:
    return round(min(max(1000 * seconds, 0), _INTEGER_MAX))
