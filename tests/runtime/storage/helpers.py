"""Writes and reads a state directory without a node."""

import sqlite3
from contextlib import closing, contextmanager

from crdtpubsub import SyncNode
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.stored_scope import StoredScope, check_file
from tests.support.nodes import WAIT_S

CREATOR = f"{1:032x}"


def stored_scope(directory, scope="default"):
    return StoredScope(Database(directory), "default", scope)


def added(seq, channel):
    return StoredDelta(Delta(CREATOR, (seq, seq + 1), {channel: {str(seq): seq}}), 0)


def deleted(seq):
    return StoredDelta(Delta(CREATOR, (seq, seq + 1), {}), seq)


def checked_channels(directory, scope="default"):
    """Return the channels with which a node would start."""
    check_file(Database(directory))
    deltas = stored_scope(directory, scope).load()
    return sorted(channel for delta, _ in deltas for channel in delta.entries)


LOOPBACK = "tcp://127.0.0.1:*"


def on_disk(directory, scope="default"):
    deltas = StoredScope(Database(directory), "default", scope).load()
    return sorted(channel for delta, _ in deltas for channel in delta.entries)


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
