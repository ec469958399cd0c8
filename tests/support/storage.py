"""Writes, reads and locks the files of a state directory without a node."""

import sqlite3
from contextlib import closing, contextmanager

import pytest

from crdtpubsub import (
    SyncNode,
)
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.job_store import existing_stores
from crdtpubsub._runtime.storage.stored_scope import StoredScope, check_file
from tests.support.nodes import (
    WAIT_S,
)

LOOPBACK = "tcp://127.0.0.1:*"
CREATOR = f"{1:032x}"


@pytest.fixture
def home(tmp_path, monkeypatch):
    """The parent of the default state directories. It does not exist yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def stored_scope(directory, scope="default"):
    return StoredScope(Database(directory), "default", scope)


def added(seq, channel):
    return StoredDelta(Delta(CREATOR, (seq, seq + 1), {channel: {str(seq): seq}}), 0)


def deleted(seq):
    return StoredDelta(Delta(CREATOR, (seq, seq + 1), {}), seq)


def on_disk(directory, scope="default"):
    deltas = stored_scope(directory, scope).load()
    return sorted(channel for delta, _ in deltas for channel in delta.entries)


def checked_channels(directory, scope="default"):
    """Return the channels with which a node would start."""
    check_file(Database(directory))
    return on_disk(directory, scope)


def save(directory, *channels, scope=None, **options):
    with SyncNode(LOOPBACK, state_dir=directory, **options) as node:
        target = node if scope is None else node.scope(scope)
        for channel in channels:
            target.add_channel(channel, outlives_node=True)


@contextmanager
def stalled(directory):
    """Hold the file's lock, as a paused process does."""
    with closing(sqlite3.connect(directory / FILE_NAME, timeout=WAIT_S)) as connection:
        connection.execute("BEGIN EXCLUSIVE")
        yield


def job_stores(root):
    return existing_stores(root.glob("**/state-*"))


def job_counts(root):
    """Return the numbers of saved, taken-up and given-up jobs of each group."""
    return [(x.saved, x.taken_up, x.given_up) for y in job_stores(root) for x in y.summaries()]


def save_jobs(*jobs, **options):
    with SyncNode(**options) as node:
        for job in jobs:
            node.publish("jobs", job, queue="workers")


def read_jobs(scope, count):
    with scope.subscribe("jobs", queue="workers") as jobs:
        return [jobs.get(timeout=WAIT_S).data for _ in range(count)]
