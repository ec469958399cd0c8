"""Caches what all messages to a channel derive from its route: receivers, envelope and receipt.

`Dispatcher` fills the cache under the lock. `Publisher.append` reads it without the lock: it takes
a ready `Destination`, either `Target.broadcast` or the result of `Target.job`. That shortcut exists
only if a message needs nothing but one row in the open batch:

    the channel's members                     without a key         with a key
    none is in a queue group                  `broadcast`           `job`: the key's owner
    all are in one queue group                `job`: round robin    `job`: the key's owner
    the same, with a prefetch                 no shortcut           `job`: the key's owner
    any other mix, or not all are known yet   no shortcut           no shortcut

A *worker* is a member of a queue group. A *broadcast* reaches the members that are in no such
group.
"""

from __future__ import annotations

from collections.abc import Container

from crdtpubsub._protocol.delivery.buffers.batch import ROW_BYTES, Receivers
from crdtpubsub._protocol.delivery.buffers.entry import Audience
from crdtpubsub._protocol.delivery.receipt import Receipt, receipt_of
from crdtpubsub._protocol.delivery.routing.jobs import Pick
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub._protocol.engine.messaging.routes import Route, Router
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import MESSAGE, Envelope
from crdtpubsub._util.rendezvous import Rendezvous
from crdtpubsub.names import NodeId

Destination = tuple[Receivers, Envelope, int, Receipt, GroupMember | None]
"""`(receivers, envelope, row_bytes, receipt, member)`: all that a message needs to join a batch.

`row_bytes` is its size without payload and headers. `member` is the worker that round robin chose.
"""


class Target:
    """Cached as `Route.target`, and so dropped with its route."""

    __slots__ = (
        "_by_key",
        "_in_turn",
        "_workers",
        "asked",
        "audiences",
        "broadcast",
        "envelope",
        "groups",
        "keys",
        "nodes",
        "only_group",
        "pushed_writes",
        "receipt",
        "receipts",
        "receivers",
        "refused",
    )

    def __init__(
        self, me: NodeId, scope: str, channel: str, route: Route, *, has_prefetch: bool = False
    ) -> None:
        linked = [owner for owner, _ in route.links]
        worker_nodes = [owner for _, members in route.groups for _, owner in members]
        self.envelope = envelope = envelope_of(MESSAGE, scope, channel)
        self.groups = route.group_names if route.groups or route.hidden else ()

        # The other nodes, by what a message does there.
        self.receivers: Receivers = frozenset([*linked, *route.held])  # they get a broadcast
        self.asked = (*linked, *route.unlinked)  # a confirmed broadcast awaits their answers
        self.refused: tuple[NodeId, ...] = ()  # they have no link, and nothing is held for them
        if route.unlinked:
            self.refused = tuple([x for x in route.unlinked if x not in route.held])

        # These nodes may get a broadcast or a job, so membership changes are pushed to them first.
        self.nodes = sorted({*linked, *worker_nodes}) if worker_nodes else linked
        self.pushed_writes = -1  # the scope's count of changes at the last such push

        # What the dispatcher would otherwise build for each message.
        self.receipt = receipt_of(me, route, {}, None)  # of a broadcast that no node refuses
        self.receipts: dict[tuple[Pick, ...], Receipt] = {}  # by the nodes chosen for the jobs
        # Only while `route.learning`: what is needed to route a message to the receivers that are
        # found later. `Dispatcher._audience` fills this cache.
        self.audiences: dict[tuple[Receivers, bool], Audience] = {}

        # What `Publisher.append` needs.
        self.broadcast: Destination | None = None
        self.only_group = None if self.groups or route.learning else NO_GROUP
        """Set if a message with a key has one receiver: a member of this group. `NO_GROUP` stands
        for all members of a channel that has no queue groups."""
        self.keys: tuple[tuple[GroupMember, ...], Rendezvous] | None = None
        """The members of `only_group`, and the table that maps a key to one of them."""
        self._workers: tuple[GroupMember, ...] = ()  # of `only_group`, for round robin
        # The results of `job` so far, by the chosen member.
        self._in_turn: dict[GroupMember, Destination] = {}  # for messages without a key
        self._by_key: dict[GroupMember, Destination] = {}
        # The shortcuts below do not apply if `Dispatcher` has more to do: to report a refusal, to
        # deliver to local clients, or to keep the message for receivers that are found later.
        if self.refused or route.clients or route.learning:
            return
        if not self.groups:
            row_bytes = ROW_BYTES + len(envelope.packed)
            self.broadcast = self.receivers, envelope, row_bytes, self.receipt, None
        elif len(self.groups) == 1 and route.groups and not self.receivers:
            # All members are in one queue group, so each message has exactly one receiver.
            self.only_group, workers = route.groups[0]
            if not has_prefetch:
                self._workers = workers

    def cache_keys(self, router: Router) -> None:
        """Let `job` find the owners of keys. This requires the lock."""
        if self.keys is None and self.only_group is not None:
            self.keys = router.key_table(self.envelope.channel, self.only_group)

    def job(
        self, router: Router, key: bytes | None, healthy: Container[NodeId]
    ) -> Destination | None:
        """Return the destination of a message with one receiver, or None if it has no shortcut.

        The receiver is the member that `Dispatcher` would try first. Its node must be among the
        `healthy` ones, which were found neither slow nor suspect. This needs no lock.
        """
        if key is None and self._workers:
            member = router.round_robin.next(self.envelope.channel, self.groups[0], self._workers)
            destinations = self._in_turn
        elif key is not None and self.keys is not None:
            members, table = self.keys
            index = table.owner(key)
            if index is None:
                return None
            member = members[index]
            destinations = self._by_key
        else:
            return None
        _, owner = member
        if owner not in healthy:
            return None
        if (destination := destinations.get(member)) is None:
            destination = destinations[member] = self._destination(member, in_turn=key is None)
        return destination

    def _destination(self, member: GroupMember, *, in_turn: bool) -> Destination:
        client, owner = member
        # A message with a key names no group, so that its node passes it to no other member.
        group = self.groups[0] if in_turn else ""
        envelope = envelope_of(MESSAGE, self.envelope.scope, self.envelope.channel, client, group)
        row_bytes = ROW_BYTES + len(envelope.packed)
        groups = dict.fromkeys(self.groups, Outcome.QUEUED)
        receipt = Receipt(1, {owner: Outcome.QUEUED}, groups=groups)
        return frozenset((owner,)), envelope, row_bytes, receipt, member if in_turn else None
