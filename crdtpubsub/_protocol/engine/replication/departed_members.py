"""Routes the messages in flight to the local members that a drain has made leave.

A draining node's members leave their channels, but a peer sends to them until it learns that. The
scope's own `Router` no longer finds them, so those messages would be lost.

So the members are copied into a second `MemberSet` just before they leave. That copy is never
replicated or listed. It exists so that a second `Router` can match channels, patterns and queue
groups by the same rules as the first. A drain takes these steps:

    on_leaving           copies the members, which then leave the scope's own set
    confirmation_query   asks the peers to confirm the leaves, behind their messages
    clients_for          finds the copied members for each message that arrives

A member that a peer removes meanwhile must get nothing more, so `on_removed` and `on_revoked` drop
its copy. `_protocol/waits/departure.py` decides how long the drain waits for the confirmations.
"""

from collections.abc import Callable, Iterable

from crdtpubsub._crdt.delta import MemberRow
from crdtpubsub._crdt.intervals import Ranges, contains, from_seqs
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.messaging.queue_groups import RoundRobin
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub._protocol.engine.replication.queries import Query
from crdtpubsub._protocol.wire.messages import Envelope
from crdtpubsub.names import NodeId


class DepartedMembers:
    """The former local members of one scope. It is empty until the node drains."""

    def __init__(self, replicated: MemberSet, cluster: Cluster, round_robin: RoundRobin) -> None:
        self._replicated = replicated  # the scope's own set, which is only read here
        self._copies = MemberSet(replicated.me)
        self._router = Router(self._copies, cluster, round_robin, unsynced=())
        self._names_by_former_seq: dict[int, tuple[str, str]] = {}
        """The channel and client id for each seq in the replicated set. A peer's removal names a
        member by that seq, but its copy has a new one."""
        self._confirmation: Query | None = None
        self.is_draining = False

    def on_leaving(self, rows: Iterable[MemberRow]) -> None:
        """Keep routing the messages in flight to these local members, which are about to leave.

        A drain lists its members in advance. One that was removed since then gets nothing more.
        """
        self.is_draining = True
        self._router.drop_routes()
        for channel, client, _seq, extra in rows:
            if seq := self._replicated.clients(self._replicated.me, channel).get(client):
                self._copies.add(channel, client, group=extra.group, traits=extra.traits)
                self._names_by_former_seq[seq] = channel, client

    def confirmation_query(self, ask_peers: Callable[[], Query]) -> Query:
        """Return the query that the first call opens. It stays open, so late answers count."""
        if self._confirmation is None:
            self._confirmation = ask_peers()
        return self._confirmation

    def on_removed(self, former_seqs: Ranges) -> None:
        """Apply the removal by a peer that does not know yet that these members have left."""
        for seq, (channel, client) in self._names_by_former_seq.items():
            if contains(former_seqs, seq):
                self.on_revoked(channel, client)

    def on_revoked(self, channel: str, client: str) -> None:
        """Drop the copy of a member. An empty `client` means all members of the channel."""
        if not self.is_draining:
            return
        copies = self._copies
        clients = copies.clients(copies.me, channel)
        names = [client] if client else clients
        seqs = [clients[name] for name in names if name in clients]
        copies.remove(copies.me, from_seqs(seqs))
        self._router.drop_routes()

    def clients_for(self, to: Envelope, sender: NodeId) -> tuple[str, ...]:
        """Return the departed members that this message was meant for.

        A broadcast is meant for them until its sender has confirmed their leave. A message that
        names its client is meant for them even afterwards, because its sender may name a member
        that it has looked up earlier.
        """
        has_confirmed = self._confirmation is not None and sender not in self._confirmation.pending
        if has_confirmed and not to.client:
            return ()
        return self._router.clients_for(to)

    def close(self) -> None:
        if self._confirmation is not None:
            self._confirmation.close()
