"""Caches what all messages to a channel derive from its route: receivers, envelope and receipt.

`Dispatcher` fills the cache under the lock. `Publisher.append` reads it without the lock. That
shortcut exists only if a message needs nothing but one row in the open batch:

    the channel's members                     without a key    with a key
    none is in a queue group                  `broadcast`      `key_owner`
    all are in one queue group                `queue`          `queue`
    any other mix, or not all are known yet   no shortcut      no shortcut

A *broadcast* reaches the members that are in no queue group.
"""

from crdtpubsub._protocol.delivery.buffers.batch import ROW_BYTES, Receivers
from crdtpubsub._protocol.delivery.buffers.entry import Audience
from crdtpubsub._protocol.delivery.jobs.queue import JobQueue
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt, receipt_of
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub._protocol.engine.messaging.routes import Route, Router
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import MESSAGE, Envelope
from crdtpubsub._util.rendezvous import Rendezvous
from crdtpubsub.names import NodeId

Destination = tuple[Receivers, Envelope, int, Receipt]
"""`(receivers, envelope, row_bytes, receipt)`: all that a message needs to join a batch.

`row_bytes` is its size without payload and headers.
"""

Pick = tuple[str, NodeId | None, Outcome]
"""`(group, node, outcome)` of one job. The node is None if the group has no worker.

A message for the owner of a key, in a channel without workers, has one with the group `NO_GROUP`.
"""


class Target:
    """Cached as `Route.target`, and so dropped with its route."""

    __slots__ = (
        "_by_key",
        "_takes_keys",
        "asked",
        "audiences",
        "broadcast",
        "envelope",
        "groups",
        "has_one_group",
        "has_workers",
        "is_paced",
        "keys",
        "nodes",
        "pushed_writes",
        "queue",
        "receipt",
        "receipts",
        "receivers",
        "refused",
    )

    def __init__(
        self, me: NodeId, scope: str, channel: str, route: Route, *, is_paced: bool
    ) -> None:
        self.is_paced = is_paced  # a reader lags, so messages may need credit
        linked = [owner for owner, _ in route.links]
        worker_nodes = [owner for _, members in route.groups for _, owner in members]
        self.envelope = envelope = envelope_of(MESSAGE, scope, channel)
        self.has_workers = bool(route.groups or route.hidden)
        self.groups = (route.group_names if self.has_workers else ()) + route.remembered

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
        # By whether the message is a broadcast too, and by the nodes chosen for its jobs.
        self.receipts: dict[tuple[bool, tuple[Pick, ...]], Receipt] = {}
        # Only while `route.learning`: what is needed to route a message to the receivers that are
        # found later. `Dispatcher._audience` fills this cache.
        self.audiences: dict[Receivers, Audience] = {}

        # What `Publisher.append` needs.
        self.broadcast: Destination | None = None
        self.queue: JobQueue | None = None  # `Dispatcher` sets it if `has_one_group`
        self.keys: tuple[tuple[GroupMember, ...], Rendezvous] | None = None
        """The members of a channel without groups, and the table that maps a key to one of them."""
        self._takes_keys = not (self.groups or route.learning or is_paced)
        self._by_key: dict[GroupMember, Destination] = {}  # the results of `key_owner` so far
        # The shortcuts below do not apply if `Dispatcher` has more to do: to report a refusal, to
        # deliver to local clients, to keep the message for later receivers, or to charge credit.
        is_simple = not (self.refused or route.clients or route.learning or is_paced)
        self.has_one_group = is_simple and len(self.groups) == 1 and not self.receivers
        if is_simple and not self.groups:
            row_bytes = ROW_BYTES + len(envelope.packed)
            self.broadcast = self.receivers, envelope, row_bytes, self.receipt

    def envelope_for(self, message: Outgoing) -> Envelope:
        """Return the envelope of a broadcast. With a shared route, its channel may be another."""
        has_options = message.exclude is not None or message.max_age_ms != 0
        if has_options or message.channel != self.envelope.channel:
            return message.envelope(MESSAGE)
        return self.envelope

    def cache_keys(self, router: Router) -> None:
        """Let `key_owner` find the owners of keys. This requires the lock."""
        if self.keys is None and self._takes_keys:
            self.keys = router.key_table(self.envelope.channel, NO_GROUP)

    def key_owner(self, key: bytes) -> Destination | None:
        if self.keys is None:
            return None
        members, table = self.keys
        if (index := table.owner(key)) is None:
            return None
        client, owner = member = members[index]
        if (destination := self._by_key.get(member)) is None:
            envelope = envelope_of(MESSAGE, self.envelope.scope, self.envelope.channel, client)
            row_bytes = ROW_BYTES + len(envelope.packed)
            receipt = Receipt(1, {owner: Outcome.QUEUED})
            destination = self._by_key[member] = frozenset((owner,)), envelope, row_bytes, receipt
        return destination
