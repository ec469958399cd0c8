"""Keeps a removal of another node's members in its place among this node's messages.

The rule: a removed client gets the messages that were sent before its removal, and no later ones:

    publish("room", a); leave("room", client); publish("room", b)    the client gets a, then Exit

Gossip has other routes than messages, and could overtake them. So a removal first travels to the
owner in the sequence of the messages. It is *committed*, which means that it enters the member set
and thus gossip, once the owner has acknowledged the earlier messages. A removal that cannot wait
for that is committed anyway, with a warning if it may overtake a message to a removed client.

1. `begin` queues the removal for the owner. If no message is unacknowledged, it commits at once.
2. Otherwise the removal is *pending*. Its members are *leaving*: they are still listed, but the
   router sends them no more messages.
3. `advance` commits it after the acknowledgement, at its deadline, or if the link breaks.

This node does not store the members of a sharded peer, so `ask_owner` only queues the removal.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from crdtpubsub._crdt.delta import Delta, MemberRow
from crdtpubsub._crdt.intervals import Ranges, from_seqs
from crdtpubsub._protocol.delivery.buffers.admission import Admission
from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.delivery.buffers.entry import QueueEntry, RemovalEntry
from crdtpubsub._protocol.delivery.buffers.outbox import ACK_REQUEST_ENTRY
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.responses.backlog import is_unacknowledged
from crdtpubsub._protocol.engine.effects import Answered
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.replication.scopes import ScopeState
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.messages import Removal
from crdtpubsub.names import DECLARATION, NodeId

ACKNOWLEDGE_MAX_S: Final = 10.0
"""How long a removal waits for its owner to acknowledge the earlier messages."""


class PendingRemoval:
    """A removal that waits for its owner's acknowledgement of the earlier messages."""

    def __init__(self, state: ScopeState, delta: Delta, since: float) -> None:
        """`delta` has the memberships that the removal ends."""
        self.state = state
        self.delta = delta
        self.since = since
        self.deadline = since + ACKNOWLEDGE_MAX_S
        self.is_committed = False  # it is in the member set


class _Addressees:
    """To whom one node's unacknowledged messages are addressed. Only the warning needs this.

    Decoding the messages is slow, so each call of `extend` decodes only the new ones.
    """

    def __init__(self) -> None:
        self._decoded_until = -inf
        self._found: set[tuple[str, str, str]] = set()  # scope, channel and client

    def extend(self, newest_first: Iterable[QueueEntry], until: float) -> None:
        """Add the addresses of the entries that were published since the last call's `until`."""
        for entry in newest_first:
            if entry.since < self._decoded_until:
                break
            if entry.since <= until and (batch := batch_in(entry)) is not None:
                self._found.update([(x.scope, x.channel, x.client) for x in batch.envelopes])
        self._decoded_until = until

    def include(self, scope: str, member: MemberRow) -> bool:
        """Return whether a message may be for a member: by channel, by client, or by both."""
        channel, client, _, _ = member
        addresses = (scope, channel, ""), (scope, channel, client), (scope, "", client)
        return not self._found.isdisjoint(addresses)


class Removals:
    """Sends and commits removals. Callers hold the lock, and perform the engine's effects."""

    def __init__(
        self, engine: Engine, queues: Queues, admission: Admission, driver: Driver
    ) -> None:
        self.pending: dict[NodeId, deque[PendingRemoval]] = {}  # by owner, in call order
        self.addressees: dict[NodeId, _Addressees] = {}  # a cache, for owners without a link
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._queues = queues
        self._admission = admission
        self._driver = driver

    def awaiting_jobs(self, since: float) -> list[NodeId]:
        """Return the linked peers with unrouted messages from before `since`, which may be jobs.

        A call such as `leave` waits for these messages to be routed before it removes members of
        those peers.
        """
        return [
            node_id
            for node_id, held in self._queues.held.items()
            if held.follows_outbox and held.unrouted and held.unrouted[0].since <= since
        ]

    def begin(self, scope: str, owner: NodeId, ranges: Ranges, *, can_wait: bool = True) -> int:
        """Remove these sequence numbers of an owner; return how many memberships that ends."""
        engine = self._engine
        state = self._scopes[scope]
        if owner == engine.me:
            return len(self._remove_from_set(scope, owner, ranges))
        delta = state.members.delta(owner, ranges)
        # Skip the members whose removal is pending already: (channel, owner) -> client -> seq.
        if leaving := state.router.leaving:
            seqs = [
                seq
                for channel, clients in delta.entries.items()
                for client, seq in clients.items()
                if leaving.get((channel, owner), {}).get(client) != seq
            ]
            delta = state.members.delta(owner, from_seqs(seqs))
        if not delta.entries:
            return 0
        # Queue the open batch before reading the clock. `advance` compares the time of each entry
        # with that of the removal, to find the earlier messages.
        self._queues.seal()
        removal = PendingRemoval(state, delta, self._queues.clock())
        is_linked = engine.link_of(owner) is not None
        must_wait = is_linked and self._follows_messages(owner)
        may_follow_messages = must_wait or not is_linked  # without a link, messages may be held
        self._send(scope, owner, delta.ranges, follows_messages=may_follow_messages)
        if must_wait and can_wait:
            self._wait(removal)
        else:
            self._commit(removal, may_overtake=may_follow_messages)
        count = 0
        for clients in delta.entries.values():
            count += len(clients)
            if DECLARATION in clients:  # the entry of `add_channel` is no member
                count -= 1
        return count

    def ask_owner(self, scope: str, owner: NodeId, ranges: Ranges) -> None:
        """Have a sharded peer remove its members. That peer then updates its followers."""
        # Digests cannot show whether those followers have seen the removal. Add it to this node's
        # tokens, so that calls such as `synced` ask them.
        self._scopes[scope].removals.add(owner, ranges)
        # Removals are never dropped, so repeated calls must not pile them up for an unlinked owner.
        queued = () if self._engine.link_of(owner) else self._queues.entries_for(owner)
        is_queued = any(
            isinstance(x, RemovalEntry) and x.scope == scope and x.ranges == ranges for x in queued
        )
        if not is_queued:
            self._send(scope, owner, ranges, follows_messages=True)

    def _send(self, scope: str, owner: NodeId, ranges: Ranges, *, follows_messages: bool) -> None:
        record = encode_record(Removal(scope, ranges))
        entry = RemovalEntry(record, self._queues.clock(), scope, ranges)
        entry.follows_messages = follows_messages
        self._admission.put_unlimited(owner, entry)

    def _follows_messages(self, owner: NodeId) -> bool:
        """Return whether the owner has unacknowledged messages, which a removal must wait for.

        `_oldest_unacknowledged_at` gives the answer, but has to skip every queued removal, which is
        slow for many removals in a row. So a shortcut first checks the newest message or removal.
        If that is a removal which had no messages before it, the new one has none either.
        """
        for entry in self._queues.entries_for(owner, newest_first=True):
            if entry.messages:  # a removal counts as one message here, and gossip as none
                if isinstance(entry, RemovalEntry) and not entry.follows_messages:
                    return False
                return self._oldest_unacknowledged_at(owner, self._queues.clock()) < inf
        return False

    def _oldest_unacknowledged_at(self, owner: NodeId, stop_at: float) -> float:
        """The search ends at a message from `stop_at` or earlier.

        The first entry need not be the oldest: a record about jobs has no time, and passes a line.
        """
        stream = self._queues.outbound.stream(owner)
        oldest_at = inf
        for entry in self._queues.entries_for(owner):
            if entry.since < oldest_at and is_unacknowledged(stream, entry):
                oldest_at = entry.since
                if oldest_at <= stop_at:
                    break
        return oldest_at

    # ---------------------------------------------------------------- waiting

    def _wait(self, removal: PendingRemoval) -> None:
        owner = removal.delta.owner
        self._engine.set_alarm(removal.deadline)
        self.pending.setdefault(owner, deque()).append(removal)
        removal.state.router.begin_leaving(removal.delta)
        if self._engine.link_of(owner) is not None:
            self._admission.put_unlimited(owner, ACK_REQUEST_ENTRY)  # it then acknowledges at once

    def has_pending(self, scope: str) -> bool:
        return any(x.state.scope == scope for removals in self.pending.values() for x in removals)

    def stop_waiting(self, scope: str | None = None, owners: Iterable[NodeId] = ()) -> None:
        """Commit the pending removals of a scope now, or of all; with `owners`, only theirs."""
        for owner in owners or self.pending:
            for removal in self.pending.get(owner, ()):
                if scope in (None, removal.state.scope):
                    removal.deadline = -inf
        self.advance(seqs_max=inf)

    def advance(self, seqs_max: float = 0) -> None:
        """Commit the removals that need not, or cannot, wait longer.

        To hold the lock only briefly, one call ends about `seqs_max` memberships at most. The
        default is `Config.transfer_births`, the number of memberships in one packet.
        """
        engine = self._engine
        now = self._queues.clock()
        seqs_left = seqs_max or engine.config.transfer_births
        committed_scopes: set[str] = set()
        for owner, removals in sorted(self.pending.items()):
            oldest_at = self._oldest_unacknowledged_at(owner, stop_at=removals[0].since)
            is_linked = bool(engine.link_of(owner))
            for removal in [*removals]:
                has_earlier_messages = oldest_at <= removal.since
                if has_earlier_messages and is_linked and now < removal.deadline:
                    engine.set_alarm(removal.deadline)
                elif seqs_left <= 0:  # release the lock, and continue with the next tick
                    engine.set_alarm(now)
                    break
                else:
                    self._commit(removal, may_overtake=has_earlier_messages)
                    seqs_left -= sum(map(len, removal.delta.entries.values()))
                    committed_scopes.add(removal.state.scope)
                    removals.remove(removal)
                    removal.is_committed = True
                    self._driver.on_progress(Answered(removal.state.scope, owner))
            if not removals:
                del self.pending[owner]
        for scope in sorted(committed_scopes):  # send the committed removals to all peers at once
            engine.writer(now).pushes.push_pending(scope)
        # Drop the cached addressees of the owners that are purged or have a link.
        peers = engine.cluster.peers
        self.addressees = {
            x: found for x, found in self.addressees.items() if x in peers and not peers[x].linked
        }

    def _commit(self, removal: PendingRemoval, *, may_overtake: bool) -> None:
        state = removal.state
        owner = removal.delta.owner
        if state.router.leaving:
            state.router.end_leaving(removal.delta)
        is_scope_open = self._scopes.get(state.scope) is state  # not closed, or opened anew
        if is_scope_open and state.members.holds(owner):  # the owner was not purged meanwhile
            members = self._remove_from_set(state.scope, owner, removal.delta.ranges)
            if may_overtake and self._engine.cluster.may_run(owner):
                self._warn_if_overtaking(removal, members)

    def _remove_from_set(self, scope: str, owner: NodeId, ranges: Ranges) -> Sequence[MemberRow]:
        return self._engine.writer(self._queues.clock()).remove_seqs(scope, owner, ranges).removed

    def _warn_if_overtaking(self, removal: PendingRemoval, members: Sequence[MemberRow]) -> None:
        """Warn once if an unacknowledged message is addressed to any of the removed members."""
        cluster = self._engine.cluster
        owner = removal.delta.owner
        addressees = self.addressees.setdefault(owner, _Addressees())
        addressees.extend(self._queues.entries_for(owner, newest_first=True), removal.since)
        for member in members:
            if addressees.include(removal.state.scope, member):
                channel, client, _, _ = member
                cluster.report(
                    "removal_overtakes",
                    f"client {client!r} is removed from {channel!r}, although its node "
                    f"{cluster.peers[owner].name} has not acknowledged the earlier messages; the "
                    "client may get its Exit without them",
                    subject=owner,
                )
                return

    def recover(self) -> None:
        """Rebuild the routes' view of the pending removals after an interrupt."""
        for state in self._scopes.values():
            state.router.leaving.clear()
        for removals in self.pending.values():
            for removal in removals:
                removal.state.router.begin_leaving(removal.delta)
