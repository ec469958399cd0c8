"""What a node publishes while it may not know all members yet: see `Engine.learning`.

A peer that is found later gets these publications first, and so does a queue group that turns out
to exist.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from math import inf
from typing import NamedTuple

from crdtpubsub.links.streams import Entry
from crdtpubsub.names import NodeId


class Audience(NamedTuple):
    """For whom a publication is."""

    scope: str
    channel: str
    groups: frozenset[str] = frozenset()  # the queue groups that got it when it was published
    owner: NodeId | None = None  # for a message to one client, its node
    keyed: bool = False  # the log lacks the key, so queue groups that are found later miss it


class ReplayLog:
    """The newest publications: `bytes_max`, plus one at most. Publishers wait above half."""

    def __init__(self, bytes_max: int) -> None:
        self.entries: deque[tuple[Entry, Audience]] = deque()
        self.served: dict[Audience, set[str]] = {}  # every audience -> groups that got it later
        self.addressed: set[NodeId] = set()  # unknown nodes that have direct messages here
        self.bytes = self.publications = 0
        self.dropped = 0  # publications that made room for newer ones
        self.stalled = False  # a publisher timed out on the log; others no longer wait for it
        self.spread_until = inf  # see `FirstJobs`
        self._bytes_max = bytes_max

    @property
    def full(self) -> bool:
        return 2 * self.bytes > self._bytes_max

    def add(self, entry: Entry, audience: Audience) -> None:
        """Append an entry. Repeating the last call has no effect."""
        if self.entries and self.entries[-1][0] is entry:
            return
        had_room = not self.full  # so its publisher has not waited yet
        self.served.setdefault(audience, set())
        if audience.owner is not None:
            self.addressed.add(audience.owner)
        self.entries.append((entry, audience))
        self.bytes += len(entry[0])
        self.publications += entry[1]
        while self.bytes > self._bytes_max and len(self.entries) > 1 and not had_room:
            record, publications, _, _ = self.entries[0][0]
            self.dropped += publications  # first: after an interrupt, rather a gap too many
            self.bytes -= len(record)
            self.publications -= publications
            del self.entries[0]
        if len(self.served) > 2 * len(self.entries):
            self.served = {audience: self.served[audience] for _, audience in self.entries}

    def for_node(self, node_id: NodeId, scopes: Container[str]) -> Iterator[Entry]:
        """Yield the entries for a node that has `scopes` open."""
        for entry, audience in self.entries:
            if audience.owner == node_id or (audience.owner is None and audience.scope in scopes):
                yield entry

    def recount(self) -> None:
        self.bytes = sum([len(entry[0]) for entry, _ in self.entries])
        self.publications = sum([entry[1] for entry, _ in self.entries])

    def clear(self) -> None:
        self.entries.clear()
        self.served.clear()
        self.addressed.clear()
        self.bytes = self.publications = self.dropped = 0
        self.stalled, self.spread_until = False, inf
