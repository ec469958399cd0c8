"""The changes of a scope's lasting channels that its state directory does not have yet.

The rule: a change stays here until a write has succeeded. Only its seqs are kept, so any number of
failed writes needs no more memory than the channels themselves.
"""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec import Struct, field

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.intervals import Ranges, union_in_place
from crdtpubsub.names import NodeId


class StoredDelta(NamedTuple):
    """Adds and deletions of one creator, on their way to or from the directory."""

    delta: Delta
    last_deletion: int  # its number; see `rows.py`


class _Changes(Struct):
    seqs: dict[NodeId, list[int]] = field(default_factory=dict)  # ranges, by creator
    channels: set[str] = field(default_factory=set)
    # A deletion of an add that this node has never seen has no name. The directory may have the
    # add from another process.
    has_unnamed: bool = False

    def concern(self, channel: str) -> bool:
        return self.has_unnamed or channel in self.channels


class Unsaved:
    def __init__(self) -> None:
        self.writes_begun = 0
        self.writes_saved = 0  # all changes before the write with this number are on disk
        self._waiting = _Changes()
        self._writing = _Changes()  # of the current write, or of the failed ones

    def __bool__(self) -> bool:
        return bool(self._waiting.seqs or self._writing.seqs)

    def add(self, creator: NodeId, seqs: Ranges, channels: Iterable[str] | None) -> None:
        """Note a change. `channels` is None if their names are not all known."""
        changes = self._waiting
        if channels is None:
            changes.has_unnamed = True
        else:
            changes.channels.update(channels)
        union_in_place(changes.seqs.setdefault(creator, []), seqs)

    def discard(self, creator: NodeId) -> None:
        """The directory has all that this node knows of the creator."""
        self._waiting.seqs.pop(creator, None)
        if not self._waiting.seqs:
            self._waiting = _Changes()

    def has_creator(self, creator: NodeId) -> bool:
        return creator in self._waiting.seqs or creator in self._writing.seqs

    def write_needed_for(self, channel: str) -> int:
        """Return the number of the write that saves all that is known of a channel."""
        if self._waiting.concern(channel):
            return self.writes_begun + 1
        return self.writes_begun if self._writing.concern(channel) else 0

    def begin_write(self) -> dict[NodeId, Ranges]:
        """Return the seqs to write, including those of the writes that have failed."""
        writing = self._writing
        for creator, seqs in self._waiting.seqs.items():
            union_in_place(writing.seqs.setdefault(creator, []), tuple(seqs))
        writing.channels |= self._waiting.channels
        writing.has_unnamed |= self._waiting.has_unnamed
        self._waiting = _Changes()
        self.writes_begun += 1
        return {creator: tuple(seqs) for creator, seqs in writing.seqs.items()}

    def on_written(self) -> None:
        self._writing = _Changes()
        self.writes_saved = self.writes_begun
