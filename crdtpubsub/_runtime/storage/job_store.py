"""The file of a state directory that has the saved jobs and the remembered queue groups.

    a job is   `claim`       `cause`   until
    saved      ''            ''        a node takes it up
    taken up   that node's   ''        it is finished or adopted; or the claim ends: then saved
    given up   ''            why       an operator retries or purges it, or the limit evicts it

Each method is one transaction: it blocks, and raises `StorageError`. The format is described in
docs/dev/stored-format.md.
"""

# ruff: noqa: S608  (only constants are formatted into statements)

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from pathlib import Path
from random import SystemRandom
from typing import Final, NamedTuple
lazy from sqlite3 import Connection

import msgspec

from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, Job, size_of
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._runtime.claim import FINISHED, Claim, journal_if_ended
from crdtpubsub._runtime.storage.database import Database
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import NodeId

FILE_NAME: Final = "jobs.sqlite3"
CLAIMS: Final = "claims"

EXPIRED_KEPT_S: Final = 86_400.0
"""An expired job stays this long, so that the node which takes it up can log the loss."""

_CREATE_JOBS: Final = """CREATE TABLE jobs (
        position INTEGER PRIMARY KEY,
        id INTEGER NOT NULL UNIQUE,
        scope TEXT NOT NULL,
        channel TEXT NOT NULL,
        queue_group TEXT NOT NULL,
        claim TEXT NOT NULL,
        cause TEXT NOT NULL,
        bytes INTEGER NOT NULL,
        published_at_ms INTEGER NOT NULL,
        failures INTEGER NOT NULL,
        redelivered INTEGER NOT NULL,
        details BLOB NOT NULL,
        payload BLOB NOT NULL
    )"""
_CREATE_INDEX: Final = (
    "CREATE INDEX jobs_by_state ON jobs (claim, cause, scope, channel, queue_group)"
)
_CREATE_GROUPS: Final = """CREATE TABLE remembered_groups (
        scope TEXT NOT NULL,
        channel TEXT NOT NULL,
        queue_group TEXT NOT NULL,
        forget_at_ms INTEGER NOT NULL,
        PRIMARY KEY (scope, channel, queue_group)
    ) WITHOUT ROWID"""

_UNCLAIMED_OF_QUEUE: Final = "claim = '' AND scope = ? AND channel = ? AND queue_group = ?"

# The claim's node may have lent any of these jobs to another node.
_RELEASE: Final = "UPDATE jobs SET claim = '', redelivered = 1 WHERE claim = ?"

# The copy that is saved last is unclaimed: the claimant may have just passed the job to its writer.
_SAVE: Final = """INSERT INTO jobs VALUES (NULL, ?, ?, ?, ?, '', ?, ?, ?, ?, ?, ?, ?)
    ON CONFLICT (id) DO UPDATE SET claim = '', cause = excluded.cause,
        details = excluded.details,
        failures = max(failures, excluded.failures),
        redelivered = redelivered OR excluded.redelivered"""


class _Details(msgspec.Struct, omit_defaults=True):
    """The JSON in the column `details`."""

    origin: str
    headers: dict[str, str] = {}
    key_digest: bytes = b""
    is_named: bool = False
    max_age_ms: int = 0
    excluded: list[tuple[str, str]] = []
    promised_to: tuple[str, str] | None = None


class _Row(msgspec.Struct, array_like=True):
    id: int
    published_at_ms: int
    failures: int
    redelivered: int
    details: bytes
    payload: bytes


class Changes(msgspec.Struct):
    """What a node has yet to write."""

    to_save: list[tuple[Job, str]] = []  # each with why it was given up, or ''
    failures: dict[int, int] = {}  # of claimed jobs
    removed: list[int] = []  # claimed jobs that are finished, expired or adopted
    groups: dict[QueueName, float] = {}  # when each is forgotten, on the wall clock

    def __bool__(self) -> bool:
        return bool(self.to_save or self.failures or self.removed or self.groups)


class Contents(NamedTuple):
    saved: list[QueueName]
    given_up: list[QueueName]
    orphans: dict[str, list[int]]  # the jobs of each claim that has ended, and is not released
    has_other_claims: bool


class Summary(NamedTuple):
    queue: QueueName
    saved: int
    taken_up: int
    given_up: int
    oldest_saved_s: float
    oldest_given_up_s: float


def existing_stores(directories: Iterable[Path]) -> list[JobStore]:
    return [JobStore(x) for x in directories if os.path.exists(x / FILE_NAME)]  # noqa: PTH110


class JobStore(Database):
    file_name = FILE_NAME
    application_id = int.from_bytes(b"CRDJ")
    version = 1
    schema = (
        ("table", "jobs", "jobs", _CREATE_JOBS),
        ("index", "jobs_by_state", "jobs", _CREATE_INDEX),
        ("table", "remembered_groups", "remembered_groups", _CREATE_GROUPS),
    )
    damaged = "move it away to go on without its jobs"

    # ---------------------------------------------------------------- for nodes

    def write(
        self, changes: Changes, claim: Claim, given_up_bytes_max: int, locked_max_s: float = inf
    ) -> int:
        """Return how many given-up jobs were deleted to make room."""

        def work(connection: Connection) -> int:
            now = time.time()
            connection.executemany(
                "UPDATE jobs SET failures = ? WHERE id = ? AND claim = ?",
                [(count, job_id, claim.name) for job_id, count in changes.failures.items()],
            )
            # A job may have left this node and come back, so this precedes the saves.
            connection.executemany(
                "DELETE FROM jobs WHERE id = ? AND claim = ?",
                [(job_id, claim.name) for job_id in changes.removed],
            )
            wall_offset_s = now - monotonic()
            connection.executemany(
                _SAVE, (_values_of(job, cause, wall_offset_s) for job, cause in changes.to_save)
            )
            if any(not cause for _, cause in changes.to_save):
                _delete_expired(connection, now - EXPIRED_KEPT_S)
            connection.execute("DELETE FROM remembered_groups WHERE forget_at_ms < ?", [_ms(now)])
            connection.executemany(
                """INSERT INTO remembered_groups VALUES (?, ?, ?, ?)
                ON CONFLICT (scope, channel, queue_group)
                DO UPDATE SET forget_at_ms = max(forget_at_ms, excluded.forget_at_ms)""",
                [(*name, _ms(forget_at)) for name, forget_at in changes.groups.items()],
            )
            has_given_up = any(cause for _, cause in changes.to_save)
            return _evict_given_up(connection, given_up_bytes_max) if has_given_up else 0

        return self.run(work, locked_max_s)

    def save_claimed(self, jobs: list[Job], claim: Claim, locked_max_s: float = inf) -> None:
        """Save jobs that their node still owns. Other nodes get them only if the claim ends."""

        def work(connection: Connection) -> None:
            claim.hold(self.path.with_name(CLAIMS))
            wall_offset_s = time.time() - monotonic()
            connection.executemany(_SAVE, (_values_of(job, "", wall_offset_s) for job in jobs))
            connection.executemany(
                "UPDATE jobs SET claim = ? WHERE id = ?", [(claim.name, job.id) for job in jobs]
            )

        self.run(work, locked_max_s)

    def groups(self, locked_max_s: float = inf) -> dict[QueueName, float]:
        """Return when each remembered group is forgotten, on the wall clock."""
        query = "SELECT * FROM remembered_groups WHERE forget_at_ms > ?"
        rows = self.run(lambda x: x.execute(query, [_ms(time.time())]).fetchall(), locked_max_s)
        with self.decoding():
            return {QueueName(*name): forget_at_ms / 1000 for *name, forget_at_ms in rows}

    def contents(
        self, claim: Claim, may_release: Callable[[str], bool], locked_max_s: float = inf
    ) -> Contents:
        """Release the claims that have ended, if permitted, and list what is unclaimed."""

        def work(connection: Connection) -> Contents:
            held, ended = self._check_claims(connection)
            orphans = {}
            for name in ended:
                if may_release(name):
                    connection.execute(_RELEASE, [name])
                else:
                    rows = connection.execute("SELECT id FROM jobs WHERE claim = ?", [name])
                    orphans[name] = [job_id for (job_id,) in rows]
            query = "SELECT DISTINCT cause, scope, channel, queue_group FROM jobs WHERE claim = ''"
            queues = connection.execute(query).fetchall()
            return Contents(
                saved=[QueueName(*name) for cause, *name in queues if not cause],
                given_up=[QueueName(*name) for cause, *name in queues if cause],
                orphans=orphans,
                has_other_claims=bool(orphans or held - {claim.name}),
            )

        return self.run(work, locked_max_s)

    def _check_claims(self, connection: Connection) -> tuple[set[str], set[str]]:
        """Apply the journals of ended claims. Return the held and the ended claims that have jobs.

        Testing a claim locks it for a moment. The transaction keeps two such tests apart.
        """
        held = set()
        for path in [*self.path.with_name(CLAIMS).glob("*")]:
            journal = journal_if_ended(path)
            if journal is None:
                held.add(path.name)
                continue
            changes_before = connection.total_changes
            connection.executemany(
                "DELETE FROM jobs WHERE id = ?",
                [(job_id,) for job_id, entry in journal.items() if entry == FINISHED],
            )
            connection.executemany(
                "UPDATE jobs SET failures = max(failures, ?) WHERE id = ? AND claim = ?",
                [(x, job_id, path.name) for job_id, x in journal.items() if 0 < x < FINISHED],
            )
            if connection.total_changes == changes_before:  # or this transaction may still fail
                path.unlink()
        with_jobs = {x for (x,) in connection.execute("SELECT DISTINCT claim FROM jobs") if x}
        return with_jobs & held, with_jobs - held

    def inherit(
        self, ended: str, ids: Iterable[int], claim: Claim, locked_max_s: float = inf
    ) -> None:
        """Take these jobs over from a claim that has ended."""

        def work(connection: Connection) -> None:
            claim.hold(self.path.with_name(CLAIMS))
            connection.executemany(
                "UPDATE jobs SET claim = ? WHERE id = ? AND claim = ?",
                [(claim.name, job_id, ended) for job_id in ids],
            )

        self.run(work, locked_max_s)

    def take(
        self, queue: QueueName, claim: Claim, room_bytes: int, locked_max_s: float = inf
    ) -> list[Job]:
        """Claim the oldest saved jobs of a queue, until they fill the room."""

        def work(connection: Connection) -> list[Job]:
            claim.hold(self.path.with_name(CLAIMS))
            query = f"""SELECT id, published_at_ms, failures, redelivered, details, payload
                FROM jobs WHERE {_UNCLAIMED_OF_QUEUE} AND cause = '' ORDER BY position"""
            wall_offset_s = time.time() - monotonic()
            jobs: list[Job] = []
            damaged = []
            taken_bytes = 0
            for values in connection.execute(query, queue):
                try:
                    jobs.append(_job_of(msgspec.convert(values, _Row), queue, wall_offset_s))
                except msgspec.MsgspecError, UnicodeDecodeError:
                    damaged.append(values[:1])
                    continue
                taken_bytes += jobs[-1].size_bytes + JOB_BYTES
                if taken_bytes >= room_bytes:
                    break
            connection.executemany("UPDATE jobs SET cause = 'damaged' WHERE id = ?", damaged)
            connection.executemany(
                "UPDATE jobs SET claim = ? WHERE id = ?", [(claim.name, job.id) for job in jobs]
            )
            return jobs

        return self.run(work, locked_max_s)

    def move(self, queue: QueueName, target: JobStore, locked_max_s: float = inf) -> None:
        """Move a queue's unclaimed jobs. They are deleted here after the target has committed."""

        def work(connection: Connection) -> None:
            query = f"""SELECT id, scope, channel, queue_group, cause, bytes, published_at_ms,
                    failures, redelivered, details, payload
                FROM jobs WHERE {_UNCLAIMED_OF_QUEUE} ORDER BY position"""
            # A node that moves jobs the other way holds the target. The random wait lets one win.
            target.run(
                lambda x: x.executemany(_SAVE, connection.execute(query, queue)).rowcount,
                locked_max_s * SystemRandom().uniform(0.1, 0.5),
            )
            connection.execute(f"DELETE FROM jobs WHERE {_UNCLAIMED_OF_QUEUE}", queue)

        self.run(work, locked_max_s)

    # ---------------------------------------------------------------- for operators

    def summaries(self, locked_max_s: float = inf) -> list[Summary]:
        def work(connection: Connection) -> list[Summary]:
            held, _ = self._check_claims(connection)
            rows = connection.execute(
                f"""WITH states AS (
                    SELECT scope, channel, queue_group,
                        CASE WHEN cause != '' THEN 'given up'
                            WHEN claim IN ({", ".join("?" * len(held))}) THEN 'taken up'
                            ELSE 'saved' END AS state,
                        max(? - published_at_ms, 0) / 1000.0 AS age_s
                    FROM jobs
                )
                SELECT scope, channel, queue_group,
                    sum(state = 'saved'), sum(state = 'taken up'), sum(state = 'given up'),
                    max((state = 'saved') * age_s), max((state = 'given up') * age_s)
                FROM states GROUP BY 1, 2, 3 ORDER BY 1, 2, 3""",
                [*held, _ms(time.time())],
            )
            return [Summary(QueueName(*row[:3]), *row[3:]) for row in rows]

        return self.run(work, locked_max_s)

    def retry(self, queue: QueueName) -> int:
        """Turn the given-up jobs of a queue into saved ones; return their number."""
        statement = f"""UPDATE jobs SET cause = '', failures = 0
            WHERE {_UNCLAIMED_OF_QUEUE} AND cause != ''"""
        return self.run(lambda connection: connection.execute(statement, queue).rowcount)

    def purge(self, queue: QueueName, until: float, *, given_up: bool) -> int:
        """Delete a queue's given-up jobs, or else its saved ones; return their number.

        Those that were published after `until`, on the wall clock, stay.
        """
        statement = f"""DELETE FROM jobs
            WHERE {_UNCLAIMED_OF_QUEUE} AND (cause != '') = ? AND published_at_ms <= ?"""

        def work(connection: Connection) -> int:
            if not given_up:
                _, ended = self._check_claims(connection)
                connection.executemany(_RELEASE, [(name,) for name in ended])
            return connection.execute(statement, [*queue, given_up, _ms(until)]).rowcount

        return self.run(work)


def _delete_expired(connection: Connection, before: float) -> None:
    """Nobody may ever take up their queue, as with the channel of a page that was closed."""
    query = """SELECT id, published_at_ms, details FROM jobs
        WHERE claim = '' AND cause = '' AND published_at_ms < ?"""
    for job_id, published_at_ms, details in connection.execute(query, [_ms(before)]).fetchall():
        with suppress(msgspec.MsgspecError, TypeError, UnicodeDecodeError):  # `take` marks damage
            max_age_ms = msgspec.json.decode(details, type=_Details).max_age_ms
            if max_age_ms and published_at_ms + max_age_ms < _ms(before):
                connection.execute("DELETE FROM jobs WHERE id = ?", [job_id])


def _evict_given_up(connection: Connection, bytes_max: int) -> int:
    """Delete the oldest given-up jobs of the largest groups, but not one that reaches the limit.

    `group_bytes` is the size of a job's group once that job is its oldest.
    """
    evicted = connection.execute(
        """WITH ranked AS (
            SELECT position, bytes, sum(bytes) OVER (
                PARTITION BY scope, channel, queue_group ORDER BY position DESC
            ) AS group_bytes
            FROM jobs WHERE claim = '' AND cause > ''
        ), summed AS (
            SELECT position,
                sum(bytes) OVER (ORDER BY group_bytes, position DESC) - bytes AS kept_bytes
            FROM ranked
        )
        SELECT position FROM summed WHERE kept_bytes >= ?""",
        [bytes_max],
    ).fetchall()
    connection.executemany("DELETE FROM jobs WHERE position = ?", evicted)
    return len(evicted)


def _ms(seconds: float) -> int:
    return int(1000 * seconds)


def _values_of(job: Job, cause: str, wall_offset_s: float) -> tuple[object, ...]:
    details = _Details(
        origin=job.origin,
        headers=job.headers,
        key_digest=job.key_digest,
        is_named=job.is_named,
        max_age_ms=job.max_age_ms,
        excluded=sorted(job.excluded),
        promised_to=job.promised_to,
    )
    return (
        job.id,
        *job.queue,
        cause,
        job.size_bytes + JOB_BYTES,
        _ms(job.since + wall_offset_s),
        job.failures,
        job.redelivered,
        msgspec.json.encode(details),
        job.payload,
    )


def _job_of(row: _Row, queue: QueueName, wall_offset_s: float) -> Job:
    details = msgspec.json.decode(row.details, type=_Details)
    promised = details.promised_to
    return Job(
        id=row.id,
        payload=row.payload,
        headers=details.headers,
        key_digest=details.key_digest,
        size_bytes=size_of(row.payload, details.headers),
        since=min(row.published_at_ms / 1000 - wall_offset_s, monotonic()),
        origin=NodeId(details.origin),
        queue=queue,
        is_named=details.is_named,
        max_age_ms=details.max_age_ms,
        excluded=frozenset([(client, NodeId(node)) for client, node in details.excluded]),
        failures=row.failures,
        redelivered=bool(row.redelivered),
        promised_to=None if promised is None else (promised[0], NodeId(promised[1])),
        is_saved=True,
    )
