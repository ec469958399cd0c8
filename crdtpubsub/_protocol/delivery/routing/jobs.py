"""Routes jobs: unconfirmed messages for one member of a queue group, or for the owner of a key.

If all eligible members are hidden, a job is held for one of them, in order with that node's other
messages. A held job that is still unsent moves to the first member that becomes *available*, which
means that it is on this node or on a linked one:

1. The worker's node A has no link, so the job is held for A. `_watch_pool` records the job's
   *pool*: the members that could take it.
2. `reroute` checks the recorded pools at intervals, and finds an available worker on node B.
3. `_reroute_unsent` takes the pool's jobs from A's held messages, and `forward` queues each for B.

The *eligible members* of a job are those that the router offers for it, the best first. A job with
a key has only one, the key's owner. If the channel has no queue group, the group of such a job is
`NO_GROUP`: the empty name, which stands for all members of the channel.

If a group has a prefetch, its jobs wait for a free worker instead: see `prefetch/`.

These names recur:

    after   the membership changes that a message with a token carries
    since   when the message was published; a job keeps that time when it moves
    to      the envelope of a row: its scope, channel, client, group and key
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import Final

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.buffers.admission import Admission, Blockers
from crdtpubsub._protocol.delivery.buffers.batch import (
    NO_NUMBER,
    NO_VALUE,
    batch_in,
    entries_of,
    entry_of,
)
from crdtpubsub._protocol.delivery.buffers.entry import (
    MovedJob,
    QueueEntry,
    Rank,
    Unrouted,
    next_serial,
    stand_in,
)
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.outgoing import Outgoing, outgoing_of
from crdtpubsub._protocol.delivery.prefetch.pool import WaitingJob
from crdtpubsub._protocol.delivery.prefetch.waiting import WaitingJobs
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade, GroupMember
from crdtpubsub._protocol.wire.limits import KEY_BYTES_MAX
from crdtpubsub._protocol.wire.messages import MESSAGE, Envelope, Row
from crdtpubsub.names import NodeId

CHECK_INTERVAL_S: Final = 0.1
"""How often held jobs look for a new member."""

Pick = tuple[str, NodeId, Outcome]
"""`(group, owner, outcome)`: a queue group, the node of the chosen member, and the result there.

It is a plain tuple, because creating a `NamedTuple` would add a call to every job.
"""

_Pool = tuple[str, str, str, tuple[NodeId, str] | None]
"""The members that can take a job: its scope, channel and queue group, and whom it excludes."""

# Looking up a member of an enum is slow in CPython 3.11.
_QUEUED: Final = Outcome.QUEUED
_GOOD: Final = Grade.GOOD


class Jobs:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        admission: Admission,
        waiting: WaitingJobs,
        driver: Driver,
    ) -> None:
        self.held: dict[NodeId, dict[_Pool, None]] = {}  # by node: the pools of its held jobs
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._sender = sender
        self._admission = admission
        self._waiting = waiting
        self._driver = driver
        self._size_bytes = 0  # of the job that is being routed, for `_is_slow`

    def publish_to_groups(
        self,
        message: Outgoing,
        groups: Sequence[str],
        after: tuple[Delta, ...],
        refused: Container[NodeId],
        blockers: Blockers | None,
    ) -> tuple[Pick, ...]:
        picks: tuple[Pick, ...] = ()
        for group in groups:
            if pick := self.publish(message, group, after, refused, blockers):
                picks += (pick,)
        return picks

    def publish(
        self,
        message: Outgoing,
        group: str,
        after: tuple[Delta, ...],
        refused: Container[NodeId],
        blockers: Blockers | None,
    ) -> Pick | None:
        """Queue a message for the first eligible member that accepts it, and return that pick.

        If all refuse, return the first refusal; if none is eligible, None. The router yields
        the candidates in round-robin order, with the slow ones last.
        """
        router = self._scopes[message.scope].router
        sender = self._sender
        excluded = () if message.exclude is None else message.excluded
        may_wait = self._waiting.pools or router.has_prefetch(message.channel, group)  # saves calls
        if may_wait and (worker := self._waiting.first_worker(message, group, excluded)):
            return self._wait_for_offer(message, group, after, worker)
        first_refusal: Pick | None = None
        self._size_bytes = len(message.payload)
        for member in router.eligible_members(
            message.channel, group, message.key, excluded, self._is_slow
        ):
            client, owner = member
            if owner == self._engine.me:
                took = self._driver.deliver_to(message, client, group)
                outcome = Outcome.DELIVERED if took else Outcome.REFUSED_NOBODY
            else:
                row = self._row(message, group, member)
                if owner in refused:  # that node has just refused the broadcast of this message
                    took = False
                elif not after and sender.put(frozenset((owner,)), row):
                    took = True  # the usual case: it is sent, or in the open batch
                else:
                    entry = sender.entry(row, after)
                    took = self._admission.put(owner, entry, blockers, group=group)
                # A shortcut: the open batch records in `healthy` the nodes that are linked, and
                # neither suspect nor slow. Until that batch is sealed, `_is_slow` does not check
                # them again, and `Publisher.append` may add jobs for them without the lock.
                batch = sender.open_batch
                if batch is not None and owner in batch.nodes and owner not in batch.healthy:
                    is_good = router.round_robin.grade(owner) == _GOOD
                    if is_good and not sender.backpressure.is_slow(owner):
                        batch.healthy.add(owner)
                outcome = _QUEUED if took else sender.refusal(owner)
            if took:
                if message.key is None:
                    router.round_robin.advance_past(message.channel, group, member)
                return group, owner, outcome
            if first_refusal is None:
                first_refusal = group, owner, outcome
        return first_refusal

    def _wait_for_offer(
        self, message: Outgoing, group: str, after: tuple[Delta, ...], worker: GroupMember
    ) -> Pick:
        """The pick names the node of some worker, since the job has none yet."""
        waiting = self._waiting
        job = WaitingJob(message, group, waiting.next_rank(), frozenset(message.excluded), after)
        outcome = _QUEUED if waiting.add(job) else Outcome.REFUSED_FULL
        waiting.advance()
        _, owner = worker
        return group, owner, outcome

    def must_wait(self, row: Row, group: str) -> bool:
        """Return whether a queued message has to wait for an offer of this group."""
        to, _, _, _, _ = row
        return to.key is None and self._waiting.must_wait(to.scope, to.channel, group)

    def wait_again(
        self,
        row: Row,
        group: str,
        rank: Rank,
        after: tuple[Delta, ...],
        returned_by: tuple[NodeId, ...],
    ) -> None:
        """Let a queued message wait for a free worker."""
        message = outgoing_of(row)
        excluded = frozenset(message.excluded)
        job = WaitingJob(message, group, rank, excluded, after, returned_by=returned_by)
        self._waiting.put_back(job)
        self._engine.set_alarm(self._sender.clock())  # if this step does not end with `advance`

    def _row(self, message: Outgoing, group: str, member: GroupMember) -> Row:
        """Address a job to a remote member. If it is held and may move, note it for `reroute`."""
        client, owner = member
        key = message.key
        is_held = self._sender.holds_for_unlinked(owner)
        # A job with a key belongs to the key's owner, so it may move only if that owner is hidden.
        # `forward` then needs the key to choose the new owner, so the key must fit in the envelope.
        may_move = key is None or (
            is_held and len(key) <= KEY_BYTES_MAX and not self._engine.is_visible(owner)
        )
        if may_move:
            envelope = message.envelope(MESSAGE, client, group, key)
            if is_held:
                self._watch_pool(owner, envelope)
        else:  # without group and key, neither this node nor the receiver picks another member
            envelope = message.envelope(MESSAGE, client)
        return envelope, message.payload, message.headers, NO_NUMBER, NO_VALUE

    def _is_slow(self, member: GroupMember) -> bool:
        client, owner = member
        batch = self._sender.open_batch
        if batch is not None and owner in batch.healthy:
            return False
        if owner == self._engine.me:
            return not self._driver.has_room(client, self._size_bytes)
        return self._sender.backpressure.is_slow(owner)

    def eligible_members(self, row: Row, group: str) -> Iterator[GroupMember]:
        """Yield the members of a group that could take a queued message, the best first."""
        to, _, _, _, _ = row
        excluded = _excluded_members(to.exclude)
        return self._scopes[to.scope].router.eligible_members(to.channel, group, to.key, excluded)

    def assign(self, row: Row, group: str, member: GroupMember) -> Row:
        """Return a queued message as the job of a remote member, and advance the round robin."""
        message = outgoing_of(row)
        self._use_turn(message, group, member)
        return self._row(message, group, member)

    def _use_turn(self, message: Outgoing, group: str, member: GroupMember) -> None:
        if message.key is None:
            self._scopes[message.scope].router.round_robin.advance_past(
                message.channel, group, member
            )

    def forward(
        self,
        row: Row,
        group: str,
        since: float,
        after: tuple[Delta, ...] = (),
        returned_by: tuple[NodeId, ...] = (),
    ) -> bool:
        """Route a queued message again; return False if no member can take it.

        It bypasses the buffer limits, since it needs no more memory than before.
        """
        sender = self._sender
        message = outgoing_of(row)
        if self.must_wait(row, group):
            rank = since, next_serial(), 0
            self.wait_again(row, group, rank, after, returned_by)
            return True
        for member in self._takers(row, group, returned_by):
            client, owner = member
            is_local = owner == self._engine.me
            if sender.has_buffer(owner):
                entry = entry_of(self.assign(row, group, member), since, after)
                if returned_by:
                    entry = MovedJob(entry, returned_by)
                    for backlog in sender.outbound.backlogs:
                        backlog.on_job_moved(owner, since)
                sender.add_unlimited(owner, entry)
                return True
            age_ms = int(1000 * (sender.clock() - since))
            if is_local and self._driver.deliver_to(message, client, group, age_ms):
                self._use_turn(message, group, member)
                return True
        return False

    def _takers(
        self, row: Row, group: str, returned_by: tuple[NodeId, ...]
    ) -> Iterator[GroupMember]:
        """Yield the members that may get a job which these nodes have returned, the best first.

        Such a node gets it once more, if no other can, since a worker may have subscribed there
        meanwhile. Its closed workers may also still be listed, so the hidden members follow.
        """
        seen = []
        for member in self.eligible_members(row, group):
            _, owner = member
            seen.append(member)
            if owner not in returned_by:
                yield member
        if not returned_by:
            return
        yield from [(client, owner) for client, owner in seen if returned_by.count(owner) == 1]
        to, _, _, _, _ = row
        excluded = {*seen, *_excluded_members(to.exclude)}
        router = self._scopes[to.scope].router
        hidden = router.eligible_members(to.channel, group, to.key, excluded)
        yield from [(client, owner) for client, owner in hidden if owner not in returned_by]

    # ---------------------------------------------------------------- held jobs

    def _watch_pool(self, node_id: NodeId, envelope: Envelope) -> None:
        if (pool := _pool_of(envelope)) is not None:
            self.held.setdefault(node_id, {})[pool] = None
            self._engine.set_alarm(self._sender.clock() + CHECK_INTERVAL_S)

    def on_hold(self, node_id: NodeId) -> None:
        """Find the unsent jobs for a node that has lost its link."""
        if (held := self._sender.held.get(node_id)) is not None:
            for entry in held.unsent():
                self._watch_pools(node_id, entry)

    def _watch_pools(self, node_id: NodeId, entry: QueueEntry) -> None:
        if isinstance(entry, Unrouted):  # it has no jobs yet
            return
        if (batch := batch_in(entry)) is not None:
            for envelope in dict.fromkeys(batch.envelopes):
                self._watch_pool(node_id, envelope)

    def on_admitted(self, node_id: NodeId, entry: QueueEntry) -> None:
        """Reroute a job that has moved from a node's line to its held messages.

        This cannot wait for the timer: the next entries of the line may push it out of the buffer.
        """
        if self._sender.holds_for_unlinked(node_id):
            self._watch_pools(node_id, entry)
            self.reroute()

    def reroute(self) -> None:
        """Move the held jobs that an available member can take."""
        for node_id, pools in [*self.held.items()]:
            if not (pools and self._sender.holds_for_unlinked(node_id)):
                del self.held[node_id]
            elif available := [*filter(self._is_available, pools)]:
                self._reroute_unsent(node_id, {*available})
                for pool in available:
                    del pools[pool]
                self._watch_returned(node_id)
        if self.held:
            self._engine.set_alarm(self._sender.clock() + CHECK_INTERVAL_S)

    def _watch_returned(self, node_id: NodeId) -> None:
        """A returned job stays held if only the nodes that have returned it are available."""
        for entry in self._sender.held[node_id].entries:
            if isinstance(entry, MovedJob):
                self._watch_pools(node_id, entry)

    def _is_available(self, pool: _Pool) -> bool:
        scope, channel, group, exclude = pool
        state = self._scopes.get(scope)
        excluded = _excluded_members(exclude)
        if state is None:
            return False
        return state.router.has_available(channel, group, key=None, excluded=excluded)

    def _reroute_unsent(self, node_id: NodeId, pools: Container[_Pool]) -> None:
        sender = self._sender
        sender.seal()
        held = sender.held[node_id]
        staying: dict[QueueEntry, list[QueueEntry]] = {}  # each affected entry, without its jobs
        moving: list[tuple[Row, QueueEntry, tuple[Delta, ...]]] = []
        for entry in held.unsent():
            batch = batch_in(entry)
            if batch is None or not any(_pool_of(to) in pools for to in batch.envelopes):
                continue
            rows: list[Row] = []
            for row in batch.rows():
                to, _, _, _, _ = row
                if _pool_of(to) in pools:
                    moving.append((row, entry, batch.after))
                else:
                    rows.append(row)
            staying[entry] = entries_of(rows, entry.since)
        # Remove the jobs before forwarding them. An interrupt then loses jobs, which `finally`
        # reports, but never duplicates one.
        held.replace(staying)
        moved = 0
        try:
            for row, entry, after in moving:
                to, _, _, _, _ = row
                # If the loop ended with an `if`, an interrupt could skip `finally`: cpython#130279.
                if not self.forward(row, to.group, entry.since, after, returned_by_of(entry)):
                    continue
                moved += 1
        finally:
            if lost := len(moving) - moved:
                since = min([entry.since for entry in staying])
                sender.outbound.lose(held.stream, unsent=[stand_in(lost, since)])
            self._engine.counters["jobs_rerouted"] += moved


def returned_by_of(entry: QueueEntry) -> tuple[NodeId, ...]:
    return entry.returned_by if isinstance(entry, MovedJob) else ()


def _excluded_members(exclude: tuple[NodeId, str] | None) -> list[GroupMember]:
    """Return an envelope's `exclude` as a `Router` takes it, which has the client first."""
    if exclude is None:
        return []
    owner, client = exclude
    return [(client, owner)]


def _pool_of(to: Envelope) -> _Pool | None:
    """Return the pool of a message, or None if it is no job that may move."""
    if to.kind == MESSAGE and (to.group or to.key is not None):
        return to.scope, to.channel, to.group, to.exclude
    return None
