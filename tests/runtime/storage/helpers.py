"""Writes and reads a state directory without a node."""

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta
from crdtpubsub._runtime.storage.database import Database
from crdtpubsub._runtime.storage.stored_scope import StoredScope, check_file

CREATOR = f"{1:032x}"


def stored_scope(directory, scope="default", **clocks):
    return StoredScope(Database(directory), "default", scope, 1200, **clocks)


def added(seq, channel):
    return StoredDelta(Delta(CREATOR, (seq, seq + 1), {channel: {str(seq): seq}}), 0, None)


def deleted(seq):
    return StoredDelta(Delta(CREATOR, (seq, seq + 1), {}), 0, None)


def checked_channels(directory, scope="default"):
    """Return the channels with which a node would start."""
    check_file(Database(directory))
    deltas = stored_scope(directory, scope).load().deltas
    return sorted(channel for delta, _, _ in deltas for channel in delta.entries)
