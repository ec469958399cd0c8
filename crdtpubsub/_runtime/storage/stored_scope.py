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

from crdtpubsub._crdt.intervals import count
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta
from crdtpubsub._protocol.wire.stored import check_deltas, decode_deltas, encode_deltas
from crdtpubsub._runtime.storage.database import DAMAGED, Database
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import NodeId

if TYPE_CHECKING:
    from sqlite3 import Connection

ROW_BYTES: Final = 40
"""What a row takes besides its delta."""
DELETION_BYTES: Final = 300
"""A deletion counts as this much growth: about the most that the deleted add takes."""
SLACK_BYTES: Final = 32 * 1024
"""A scope is compacted when it has doubled, and grown by this much. So the average write costs the
same however many channels exist."""

FIRST_NOTE_S: Final = 15.0
"""A process that has saved nothing advances the running time only after this long, so that its
start changes no file. It exceeds the longest wait for the peers' channels."""

CLOCK_STEP_MAX_MS: Final = 2000
"""A wall clock that is further behind the last write says nothing about the age of the rows."""

_INTEGER_MAX: Final = 2**61  # SQLite's integers have 64 bits, and two of these are added

_FIND_WRONG_TYPE: Final = """
    SELECT 1 FROM scopes
    WHERE typeof(ran_ms) != 'integer' OR typeof(noted_at_ms) != 'integer'
        OR typeof(bytes) != 'integer' OR typeof(compacted_bytes) != 'integer'
    UNION ALL
    SELECT 1 FROM deltas
    WHERE typeof(created_at_ms) != 'integer' OR typeof(forget_at_ms) NOT IN ('integer', 'null')
    LIMIT 1
"""


class _ScopeRow(NamedTuple):
    id: int  # random, so that it shows whether the file was replaced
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
    """Raise `StorageError` unless the file is whole and can be written. This changes nothing."""

    def read_deltas(connection: Connection) -> list[tuple[bytes]]:
        database.check_structure(connection)
        if connection.execute(_FIND_WRONG_TYPE).fetchone():
            raise database.unusable("a row is damaged (a number has another type)", DAMAGED)
        return connection.execute("SELECT data FROM deltas").fetchall()

    rows = database.run(read_deltas)
    with database.decoding():
        for (data,) in rows:
            check_deltas(data)
    database.check_writable()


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
        self._last_seen: _ScopeRow | None = None
        self._last_loaded: _ScopeRow | None = None
        self._has_written = False

    def _now_ms(self) -> int:
        return int(1000 * self._wall_clock())

    def _find(self, connection: Connection) -> _ScopeRow | None:
        query = f"SELECT {', '.join(_ScopeRow._fields)} FROM scopes WHERE cluster = ? AND name = ?"  # noqa: S608
        row = connection.execute(query, self._key).fetchone()
        return None if row is None else _ScopeRow(*row)

    # ---------------------------------------------------------------- reading

    def load(self) -> Loaded:
        """Return the stored channels, or nothing if the rows are as at the last load."""

        def read(connection: Connection) -> tuple[_ScopeRow | None, dict[int, _DeltaRow]]:
            scope = self._find(connection)
            if scope is None or _has_same_rows(scope, self._last_loaded):
                return None, {}
            return scope, _rows_of(connection, scope)

        scope, rows = self._database.run(read)
        if scope is None:
            return Loaded([], 0.0)
        with self._database.decoding():
            deltas, is_current = self._merge(rows.values(), scope)
            self._last_loaded = scope
            self._last_seen = self._last_seen or scope
            has_doubled = _has_doubled(scope.bytes, scope.compacted_bytes)
            self.needs_compaction = has_doubled or not is_current
            has_run_lately = self._now_ms() - scope.noted_at_ms < self._forget_after_ms
            return Loaded(deltas, scope.ran_ms / 1000 if has_run_lately else 0.0)

    def _merge(self, rows: Iterable[_DeltaRow], scope: _ScopeRow) -> tuple[list[StoredDelta], bool]:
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
        ran_ms = scope.ran_ms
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
            age_s = self._age_ms(created_at_ms[delta.owner], scope) / 1000
            deltas.append(StoredDelta(delta, age_s, kept_s))
        return deltas, is_current

    def _age_ms(self, created_at_ms: int, scope: _ScopeRow) -> int:
        """If the clock is behind, the age is unknown. It is then high enough for `Absence`."""
        now_ms = self._now_ms()
        is_clock_behind = now_ms < max(created_at_ms, scope.noted_at_ms) - CLOCK_STEP_MAX_MS
        least_ms = self._forget_after_ms if is_clock_behind else 0
        return max(now_ms - created_at_ms, least_ms)

    # ---------------------------------------------------------------- writing

    def save(self, deltas: Sequence[StoredDelta]) -> bool:
        """Append deltas, and advance the running time. Return False if earlier rows are gone.

        That happens if somebody has deleted the file, or restored a backup.
        """
        began_at = self._clock()
        may_skip = not deltas and self._is_starting(began_at)
        if may_skip and self._has_earlier_rows(self._database.run(self._find)):
            return True

        def write(connection: Connection) -> tuple[_ScopeRow, _ScopeRow]:
            now_ms = self._now_ms()
            scope = found = self._find(connection) or self._create(connection, now_ms)
            # Other processes may have counted a part of this one's time already.
            since_noted_ms = max(now_ms - scope.noted_at_ms, 0)
            ran_ms = scope.ran_ms + min(since_noted_ms, _milliseconds(began_at - self.noted_at))
            scope = scope._replace(ran_ms=ran_ms, noted_at_ms=now_ms)
            rows = self._encode(deltas, ran_ms)
            _insert(connection, scope, [(None, row) for row in rows])
            grown_bytes = _size_bytes(rows) + _deleted_bytes(deltas)
            scope = scope._replace(bytes=min(scope.bytes + grown_bytes, _INTEGER_MAX))
            _update(connection, scope)
            return found, scope

        found, scope = self._database.run(write)
        self.noted_at = began_at
        self.needs_compaction |= _has_doubled(scope.bytes, scope.compacted_bytes)
        self._has_written = True
        has_earlier_rows = self._last_seen is None or self._has_earlier_rows(found)
        self._last_seen = scope
        return has_earlier_rows

    def _is_starting(self, now: float) -> bool:
        # With a short `forget_after_s`, the first periodic save is due after a quarter of it.
        first_note_s = min(FIRST_NOTE_S, self._forget_after_ms / 1000 / 8)
        return not self._has_written and now < self.noted_at + first_note_s

    def _has_earlier_rows(self, found: _ScopeRow | None) -> bool:
        """Return whether the file still has the rows that this process has last seen there."""
        last = self._last_seen
        if found is None or last is None:
            return False
        return found.id == last.id and found.ran_ms >= last.ran_ms

    def _create(self, connection: Connection, now_ms: int) -> _ScopeRow:
        scope = _ScopeRow(secrets.randbits(63), 0, now_ms, 0, 0)
        values = (scope.id, *self._key, *scope[1:])
        connection.execute("INSERT INTO scopes VALUES (?, ?, ?, ?, ?, ?, ?)", values)
        return scope

    def _encode(self, deltas: Iterable[StoredDelta], ran_ms: int) -> list[_DeltaRow]:
        now_ms = self._now_ms()
        return [
            _DeltaRow(
                created_at_ms=now_ms - _milliseconds(age_s),
                forget_at_ms=None if kept_s is None else ran_ms + _milliseconds(kept_s),
                data=encode_deltas([delta]),
            )
            for delta, age_s, kept_s in deltas
        ]

    def compact(self) -> None:
        """Replace the rows by their merge, which has one row for each creator.

        Merging can take seconds, so it precedes the transaction. That replaces the rows only if
        they are still there, and keeps those that were appended meanwhile.
        """
        self.needs_compaction = False  # first: after a failure, only further growth causes a retry
        last = self._last_seen

        def read(connection: Connection) -> tuple[_ScopeRow | None, dict[int, _DeltaRow]]:
            scope = self._find(connection)
            if scope is None or (last is not None and _was_compacted(scope, last)):
                return None, {}
            return scope, _rows_of(connection, scope)

        old_scope, old_rows = self._database.run(read)
        if old_scope is None:
            return
        with self._database.decoding():
            deltas, _ = self._merge(old_rows.values(), old_scope)
        merged = self._encode(deltas, old_scope.ran_ms)

        def replace(connection: Connection) -> None:
            scope = self._find(connection)
            if scope is None or not old_rows.items() <= _rows_of(connection, scope).items():
                return
            query = "DELETE FROM deltas WHERE scope = ? AND id <= ?"
            connection.execute(query, (scope.id, max(old_rows, default=0)))
            _insert(connection, scope, zip(old_rows, merged, strict=False))  # before the later rows
            size_bytes = _size_bytes(merged)
            appended_bytes = max(scope.bytes - old_scope.bytes, 0)
            scope = scope._replace(bytes=size_bytes + appended_bytes, compacted_bytes=size_bytes)
            _update(connection, scope)

        self._database.run(replace)


def _rows_of(connection: Connection, scope: _ScopeRow) -> dict[int, _DeltaRow]:
    query = "SELECT id, created_at_ms, forget_at_ms, data FROM deltas WHERE scope = ? ORDER BY id"
    return {row_id: _DeltaRow(*row) for row_id, *row in connection.execute(query, (scope.id,))}


def _insert(
    connection: Connection, scope: _ScopeRow, rows: Iterable[tuple[int | None, _DeltaRow]]
) -> None:
    """Insert rows with their ids. None appends."""
    values = [(row_id, scope.id, *row) for row_id, row in rows]
    connection.executemany("INSERT INTO deltas VALUES (?, ?, ?, ?, ?)", values)


def _size_bytes(rows: Iterable[_DeltaRow]) -> int:
    return sum(ROW_BYTES + len(row.data) for row in rows)


def _was_compacted(scope: _ScopeRow, earlier: _ScopeRow) -> bool:
    return scope.compacted_bytes != earlier.compacted_bytes or scope.bytes < earlier.bytes


def _has_same_rows(scope: _ScopeRow, earlier: _ScopeRow | None) -> bool:
    if earlier is None or _was_compacted(scope, earlier):
        return False
    return (scope.id, scope.bytes) == (earlier.id, earlier.bytes)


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
