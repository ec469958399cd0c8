"""Anti-entropy for lasting channels: this node fetches what a peer with another root has.

It fetches from one peer at a time, because all others usually have the same root:

    CREATORS         fetches the peer's rows, from the buckets that differ
    PULL             fetches the adds that this node has not seen
    SEGMENT_HASHES   finds the deletions that it has not seen, which the peer lists in LIVE
    PULL of nothing  is answered after the last LIVE

The rule: adds come first. A repeated add removes the older ones, so its removals alone would look
like a deletion. For the same reason, a node only fetches, and never sends a repair unasked.
"""

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct

from crdtpubsub._crdt.intervals import EMPTY, Ranges, difference, intersection
from crdtpubsub._protocol.engine.effects import Answered
from crdtpubsub._protocol.engine.lasting.store import LastingStore
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.replication.antientropy import PULL_TIMEOUT_S
from crdtpubsub._protocol.trips import PULL_TRIPS
from crdtpubsub._protocol.wire.messages import NO_LASTING, Creators, DigestEntry
from crdtpubsub.names import NodeId

CREATORS_AT_ONCE: Final = 32
"""How many creators have a request in flight. More would overflow the peer's send buffer."""

TIMEOUT_MAX_S: Final = 8.0
"""The timeout doubles up to this, since the rows may take longer than a second on a slow link."""

_Condition = Callable[[], bool]


class _Difference(Struct):
    root: int
    stamp: int  # of the last requested digest that has shown it, or 0
    timeout_s: float = PULL_TIMEOUT_S


class _Fetch(Struct):
    peer: NodeId
    difference: _Difference
    progress_at: float
    steps: Iterator[_Condition] | None = None  # None until the peer's rows arrive
    is_step_done: _Condition = lambda: True


class LastingRepairs:
    def __init__(self, store: LastingStore, cluster: Cluster) -> None:
        self._store = store
        self._cluster = cluster
        self._queue: dict[NodeId, _Difference] = {}
        self._fetch: _Fetch | None = None
        self._fetch_id = 0
        self._pulls_served: dict[NodeId, tuple[int, float]] = {}  # in its fetch: count, last time
        self._caught_up: dict[NodeId, int] = {}  # with these peers on their present link: the stamp

    def unsynced(self) -> list[NodeId]:
        """Return the peers whose channels this node has yet to fetch for the first time."""
        return [peer for peer in self._differing() if peer not in self._caught_up]

    def has_caught_up(self, peer: NodeId, stamp: int) -> bool:
        """Return whether this node has what the peer had when it answered that request."""
        return peer not in self._differing() or self._caught_up.get(peer, 0) >= stamp

    def _differing(self) -> list[NodeId]:
        return [*self._queue] if self._fetch is None else [self._fetch.peer, *self._queue]

    @property
    def due_at(self) -> float:
        fetch = self._fetch
        if fetch is None:
            return inf
        distance_s = PULL_TRIPS * self._cluster.round_trips.to(fetch.peer)
        return fetch.progress_at + fetch.difference.timeout_s + distance_s

    # ---------------------------------------------------------------- events

    def on_root(self, peer: NodeId, root: int, stamp: int) -> None:
        if (queued := self._queue.get(peer)) is not None:
            queued.root = root
            queued.stamp = max(queued.stamp, stamp)
        elif root != NO_LASTING and (stamp or not self._is_in_long_fetch(peer)):
            self._queue[peer] = _Difference(root, stamp)
        self._start_next()

    def on_request(self, peer: NodeId) -> None:
        self._pulls_served.pop(peer, None)

    def on_pulled(self, peer: NodeId) -> None:
        count, _ = self._pulls_served.get(peer, (0, -inf))
        self._pulls_served[peer] = (count + 1, self._cluster.clock.monotonic)

    def _is_in_long_fetch(self, peer: NodeId) -> bool:
        """Such a peer's root must differ, and comparing all rows each time would slow it down."""
        count, pulled_at = self._pulls_served.get(peer, (0, -inf))
        is_recent = self._cluster.clock.monotonic < pulled_at + PULL_TIMEOUT_S
        return is_recent and count >= CREATORS_AT_ONCE

    def on_rows(self, peer: NodeId, reply: Creators) -> None:
        fetch = self._fetch
        if fetch is None or fetch.peer != peer or reply.id != self._fetch_id:
            return
        if fetch.steps is None:
            fetch.steps = self._steps(peer, reply)
            self.on_answer(peer)

    def on_answer(self, peer: NodeId) -> None:
        fetch = self._fetch
        if fetch is None or fetch.peer != peer or fetch.steps is None:
            return
        fetch.progress_at = self._cluster.clock.monotonic
        while fetch.is_step_done():
            condition = next(fetch.steps, None)
            if condition is None:
                self._fetch = None
                self._finish(peer, fetch.difference)
                self._start_next()
                return
            fetch.is_step_done = condition

    def on_link_changed(self, peer: NodeId) -> None:
        self._caught_up.pop(peer, None)
        if self._fetch is not None and self._fetch.peer == peer:
            self._requeue()
        self._start_next()

    def forget(self, peer: NodeId) -> None:
        if self._fetch is not None and self._fetch.peer == peer:
            self._requeue()
        self._queue.pop(peer, None)
        self._pulls_served.pop(peer, None)
        self._caught_up.pop(peer, None)
        self._start_next()

    def restart(self) -> None:
        """Give up the present fetch, after a timeout or an interrupt, and begin the next."""
        self._requeue()
        self._start_next()

    # ---------------------------------------------------------------- choosing a peer

    def _requeue(self) -> None:
        if (fetch := self._fetch) is None:
            return
        self._store.gossip.drop_pulls()
        queued = self._queue.pop(fetch.peer, fetch.difference)
        queued.stamp = max(queued.stamp, fetch.difference.stamp)
        queued.timeout_s = min(2 * fetch.difference.timeout_s, TIMEOUT_MAX_S)
        self._queue[fetch.peer] = queued
        self._fetch = None

    def _start_next(self) -> None:
        store = self._store
        for peer, queued in [*self._queue.items()]:
            if queued.root in (NO_LASTING, store.root()):
                del self._queue[peer]
                self._finish(peer, queued)
            elif self._fetch is None and self._cluster.link_of(peer):
                self._fetch = _Fetch(peer, queued, self._cluster.clock.monotonic)
                self._fetch_id += 1
                del self._queue[peer]
                sums = store.rows.sums()
                request = Creators(store.wire_scope, self._fetch_id, sums, rows=(), reply=False)
                self._cluster.send([peer], request)

    def _finish(self, peer: NodeId, repaired: _Difference) -> None:
        if repaired.stamp > self._caught_up.get(peer, -1):
            self._caught_up[peer] = repaired.stamp
            self._cluster.out.append(Answered(self._store.scope, peer))

    # ---------------------------------------------------------------- fetching

    def _steps(self, peer: NodeId, reply: Creators) -> Iterator[_Condition]:
        """Send one batch of requests at a time, and yield the condition that it is answered."""
        store = self._store
        members = store.members
        gossip = store.gossip
        entries = [row.entry for row in reply.rows if row.entry.count]
        for batch in _batches([entry for entry in entries if self._lacks_adds(entry)]):
            for entry in batch:
                self._pull(peer, entry.owner, difference(entry.ranges, store.seen(entry.owner)))
            yield lambda: not gossip.pulling
        for row in reply.rows:
            store.merge_row(row)
        for batch in _batches([entry for entry in entries if self._differs(entry)]):
            for entry in batch:
                if common := intersection(entry.ranges, members.seen(entry.owner)):
                    self._cluster.send([peer], gossip.segment_hashes(entry.owner, common))
            self._pull(peer, batch[-1].owner, EMPTY)
            yield lambda: not gossip.pulling
            yield partial(self._has_deletions_of, batch)  # a LIVE may have been lost

    def _pull(self, peer: NodeId, creator: NodeId, seqs: Ranges) -> None:
        for pull in self._store.gossip.pull(creator, seqs, peer, self._cluster.clock.monotonic):
            self._cluster.send([peer], pull)

    def _lacks_adds(self, theirs: DigestEntry) -> bool:
        return bool(difference(theirs.ranges, self._store.seen(theirs.owner)))

    def _differs(self, theirs: DigestEntry) -> bool:
        members = self._store.members
        is_held = members.holds(theirs.owner)  # otherwise there is no channel to delete here
        return is_held and members.sum_within(theirs.owner, theirs.ranges) != theirs.sum

    def _has_deletions_of(self, entries: list[DigestEntry]) -> bool:
        """Return whether each of these rows is equal here, or has fewer live adds here.

        With fewer, the peer is behind, and its rows cannot become equal through this fetch.
        """
        members = self._store.members
        for theirs in filter(self._differs, entries):
            creator = theirs.owner
            _, added_later = members.live(creator, difference(members.seen(creator), theirs.ranges))
            if members.size(creator) - len(added_later) >= theirs.count:
                return False
        return True


def _batches(entries: list[DigestEntry]) -> Iterator[list[DigestEntry]]:
    for start in range(0, len(entries), CREATORS_AT_ONCE):
        yield entries[start : start + CREATORS_AT_ONCE]
