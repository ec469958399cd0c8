"""The file of the saved jobs, and the claims on them."""

import errno
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import asdict

from crdtpubsub import NodeId, StorageError
from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, Job, size_of
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._runtime.claim import FINISHED, Claim, journal_if_ended
from crdtpubsub._runtime.storage.given_up_jobs import GivenUpJobs
from crdtpubsub._runtime.storage.job_store import CLAIMS, FILE_NAME, Changes, JobStore
from crdtpubsub._util import system
from crdtpubsub._util.system import monotonic

GOLDEN = Path(__file__).with_name("golden") / "jobs-version-1"
QUEUE = QueueName("shop", "orders ♟", "workers")
ROOM = 10**9
ORIGIN = NodeId("a" * 32)
YEAR_2200 = 7_258_118_400.0


def job(job_id, headers=None, **fields):
    headers = headers or {}
    size = size_of(b"\xc1raw", headers)
    return Job(job_id, b"\xc1raw", headers, b"", size, monotonic() - 60, ORIGIN, QUEUE, **fields)


def save(store, *jobs, cause="", bytes_max=ROOM):
    store.write(Changes(to_save=[(x, cause) for x in jobs]), Claim(), bytes_max)


def release(store):
    return store.contents(Claim(), may_release=lambda _: True)


def counts(store):
    return [(x.saved, x.taken_up, x.given_up) for x in store.summaries()]


def execute(path, statement):
    with closing(sqlite3.connect(path)) as connection, connection:
        return connection.execute(statement).fetchall()


@pytest.fixture
def store(tmp_path):
    return JobStore(tmp_path)


@pytest.fixture
def claim():
    claim = Claim()
    yield claim
    claim.end()


def test_job_that_its_adopter_has_saved_is_not_deleted_by_the_claimant(store, claim):
    save(store, job(1))
    store.take(QUEUE, claim, ROOM)
    save(store, job(1))
    store.write(Changes(removed=[1]), claim, ROOM)
    assert counts(store) == [(1, 0, 0)]


@pytest.mark.parametrize("place", ["disk", "memory"])
@pytest.mark.parametrize(
    ("few", "kept"),
    [(2, [0, 1, 16, 17, 18, 19]), (5, [2, 3, 4, 17, 18, 19])],
    ids=["small", "large"],
)
def test_given_up_jobs_are_evicted_from_the_largest_group(store, place, few, kept):
    jobs = [*map(job, range(20))]
    for flooding in jobs[few:]:
        flooding.queue = QUEUE._replace(group="flooded")
    entries = [(x, "jobs_failed") for x in jobs]
    bytes_max = 6 * (jobs[0].size_bytes + JOB_BYTES)
    if place == "disk":
        evicted = store.write(Changes(to_save=entries), Claim(), bytes_max)
        ids = [x for (x,) in execute(store.path, "SELECT id FROM jobs ORDER BY position")]
    else:
        given_up = GivenUpJobs()
        given_up.add(entries)
        evicted = given_up.evict(bytes_max)
        ids = [x.id for x, _ in given_up.take_all()]
    assert (ids, evicted) == (kept, 14)


def test_damaged_row_does_not_block_the_others(store, claim):
    save(store, job(1), job(2))
    execute(store.path, "UPDATE jobs SET details = x'ff' WHERE id = 1")
    assert [x.id for x in store.take(QUEUE, claim, ROOM)] == [2]
    assert store.purge(QUEUE, time.time(), given_up=True) == 1


def test_journal_outlasts_a_failed_transaction(store, claim):
    save(store, job(1), job(2))
    claim.ids.update(x.id for x in store.take(QUEUE, claim, ROOM))
    claim.note([(1, FINISHED), (2, 1)])
    claim.end()

    def fail(_ended):
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(StorageError):
        store.contents(Claim(), may_release=fail)
    release(store)
    assert execute(store.path, "SELECT id, failures FROM jobs") == [(2, 1)]
    release(store)
    assert not [*store.path.with_name(CLAIMS).iterdir()]


def test_entry_that_a_full_disk_has_torn_spares_the_later_ones(tmp_path, claim):
    resource = pytest.importorskip("resource")
    claim.hold(tmp_path)
    claim.ids.update([1, 2, 3])
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (13, limits[1]))
    try:
        claim.note([(1, FINISHED), (2, FINISHED)])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    claim.note([(3, FINISHED)])
    claim.end()
    assert journal_if_ended(tmp_path / claim.name) == {1: FINISHED, 3: FINISHED}


def test_later_version_is_rejected(store):
    save(store, job(1))
    execute(store.path, "PRAGMA user_version = 2")
    with pytest.raises(StorageError, match="format version 2"):
        store.summaries()


def full_job():
    full = job(2**62, {"trace": "é"}, is_named=True, max_age_ms=5000, failures=1, redelivered=True)
    full.key_digest = b"\x00\xffdigest"
    full.excluded = frozenset([("client", ORIGIN)])
    full.promised_to = ("other", ORIGIN)
    return full


def write_golden(directory):
    """The first job was finished by a process that was killed in the second."""
    store = JobStore(directory)
    save(store, job(1), job(2), full_job())
    save(store, job(3, failures=3), cause="jobs_failed")
    claim = Claim()
    store.write(Changes(groups={QUEUE: YEAR_2200}), claim, ROOM)
    claim.ids.update([x.id for x in store.take(QUEUE, claim, JOB_BYTES + 100)])
    claim.note([(1, 1), (1, FINISHED), (2, 1)])
    claim.end()


def test_golden_directory_opens_whole(tmp_path, claim):
    store = JobStore(shutil.copytree(GOLDEN, tmp_path / "state"))
    (journal,) = store.path.with_name(CLAIMS).iterdir()
    entries = journal.read_bytes()
    journal.unlink()
    with open(system.open_private(journal), "wb") as file:  # noqa: PTH123
        file.write(entries)
    store.run(store.check_structure)
    assert store.groups() == {QUEUE: YEAR_2200}
    assert release(store)[:2] == ([QUEUE], [QUEUE])
    ((published_at_ms,),) = execute(store.path, "SELECT published_at_ms FROM jobs WHERE id = 2")
    jobs = store.take(QUEUE, claim, ROOM)
    age_s = max(time.time() - published_at_ms / 1000, 0)
    assert monotonic() - jobs[0].since == pytest.approx(age_s, abs=10)
    ignored = {"since": 0, "is_saved": True}
    expected = [job(2, failures=1, redelivered=True), full_job()]
    assert [asdict(x) | ignored for x in jobs] == [asdict(x) | ignored for x in expected]
    assert counts(store) == [(0, 2, 1)]


def test_this_release_writes_the_golden_directory(tmp_path):
    def contents(directory):
        jobs = """SELECT position, id, scope, channel, queue_group, claim != '', cause, failures,
            redelivered, details, payload FROM jobs"""
        queries = [jobs, "SELECT * FROM remembered_groups", "SELECT sql FROM sqlite_master"]
        journals = [path.read_bytes() for path in (directory / CLAIMS).iterdir()]
        return [execute(directory / FILE_NAME, query) for query in queries], journals

    write_golden(tmp_path)
    assert contents(tmp_path) == contents(shutil.copytree(GOLDEN, tmp_path / "golden"))
