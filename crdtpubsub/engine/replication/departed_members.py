"""The members that a drain has made leave. They still get the messages that are in flight."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from crdtpubsub.crdt.delta import MemberRow
from crdtpubsub.crdt.intervals import Ranges, contains, from_seqs
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.messaging.queue_groups import RoundRobin
from crdtpubsub.engine.messaging.routes import Router
from crdtpubsub.engine.replication.queries import Query
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import Envelope


class DepartedMembers:
    def __init__(self, current: MemberSet, cluster: Cluster, round_robin: RoundRobin) -> None:
        self._current = current
        self._departed = MemberSet(current.me)
        self._router = Router(self._departed, cluster, round_robin, unsynced=())
        self._names_by_former_seq: dict[int, tuple[str, str]] = {}
        self._confirmation: Query | None = None
        self.is_draining = False

    def on_leaving(self, rows: Iterable[MemberRow]) -> None:
        """Keep routing the messages in flight to these local members, which are about to leave.

        A drain lists its members in advance. One that was removed since then gets nothing more.
        """
        self.is_draining = True
        self._router.drop_routes()
        for channel, client, _, (_, group, meta) in rows:
            if seq := self._current.clients(self._current.me, channel).get(client):
                self._departed.add(channel, client, group=group, meta=meta)
                self._names_by_former_seq[seq] = channel, client

    def ask_once(self, ask_peers: Callable[[], Query]) -> Query:
        """Return the query about the leaves. It stays open, so that late confirmations count."""
        if self._confirmation is None:
            self._confirmation = ask_peers()
        return self._confirmation

    def on_removed(self, former_seqs: Ranges) -> None:
        """Apply the removal by a peer that does not know yet that these members have left."""
        for seq, (channel, client) in self._names_by_former_seq.items():
            if contains(former_seqs, seq):
                self.on_revoked(channel, client)

    def on_revoked(self, channel: str, client: str) -> None:
        """Like `on_removed`, by name. An empty `client` means all of the channel."""
        if not self.is_draining:
            return
        departed = self._departed
        clients = departed.clients(departed.me, channel)
        names = [client] if client else clients
        seqs = [clients[name] for name in names if name in clients]
        departed.remove(departed.me, from_seqs(seqs))
        self._router.drop_routes()

    def clients_for(self, to: Envelope, sender: NodeId) -> tuple[str, ...]:
        """Return the departed members that this message was meant for.

        A broadcast is meant for them until its sender has confirmed their leave. A message that
        names its client is meant for them even afterwards, because a sender of an earlier release
        may confirm the leave while it still holds a job for that client.
        """
        has_confirmed = self._confirmation is not None and sender not in self._confirmation.pending
        if has_confirmed and not to.client:
            return ()
        return self._router.clients_for(to)

    def close(self) -> None:
        if self._confirmation is not None:
            self._confirmation.close()
