"""Checks that the removals of a closing node outlive it, and warns if they may not.

A removal of another node's clients waits in the send buffer until that owner has acknowledged it.
If this node closes before, the removal is *at risk*: it is lost, unless a third node has seen it
and passes it on by gossip. So `close` calls `ask` while it waits, and `warn` at the end.
"""

from crdtpubsub._crdt.intervals import EMPTY
from crdtpubsub._crdt.token import Token, Writes
from crdtpubsub._protocol.delivery.buffers.entry import RemovalEntry
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.replication.queries import Query
from crdtpubsub.names import NodeId


class LastRemovals:
    """A removal survives if its owner has acknowledged it, or any other node has seen it.

    Only the last removal for each owner and scope is checked. All methods require the lock.
    """

    def __init__(self, engine: Engine, queues: Queues) -> None:
        self._engine = engine
        self._queues = queues
        # Both tables are by owner and scope. A query asks all peers whether they have the removal.
        self._queries: dict[tuple[NodeId, str], Query] = {}
        self._at_risk = {
            (owner, entry.scope): entry
            for owner in sorted(engine.cluster.peers)
            for entry in queues.entries_for(owner)
            if isinstance(entry, RemovalEntry)
        }

    def _forget_settled(self) -> None:
        """Forget each removal that is seen or has left its queue, or whose owner has ended."""
        engine = self._engine
        for (owner, scope), entry in [*self._at_risk.items()]:
            query = self._queries.get((owner, scope))
            is_seen = query is not None and bool(query.confirmed)  # by at least one peer
            is_queued = entry in self._queues.entries_for(owner, newest_first=True)
            if is_seen or not (is_queued and engine.cluster.may_run(owner)):
                del self._at_risk[owner, scope]

    def ask(self) -> bool:
        """Ask the peers about the removals at risk; return whether a peer may yet confirm one."""
        self._forget_settled()
        engine = self._engine
        # Nothing is written here. Like every local command, this one calls `writer` to bring the
        # engine's time up to date, before it opens queries.
        writer = engine.writer(self._queues.clock())
        scopes = writer.scopes
        may_be_confirmed = False
        for (owner, scope), entry in self._at_risk.items():
            if any(scope in peer.info.scopes for peer in engine.cluster.reachable()):
                may_be_confirmed = True
            # `ranges` is flat: (start, end, start, end, ...). The members of a removal end
            # together, so a peer that has seen its first range has seen all of it.
            first_range = entry.ranges[:2]
            # The token names the removal and nothing else. A peer must have seen all sequence
            # numbers below `top`. They start at 1, so `top=1` requires none.
            writes = Writes(owner, top=1, written=EMPTY, removed=first_range, updates=())
            token = Token(scope, (writes,))
            # Other peers can see a removal only once it is in this node's member set, so ask only
            # then. If this node has closed the scope, it has no member set whose change it could
            # await.
            is_committed = scope not in scopes or scopes[scope].seen(token.writes)
            if is_committed and (owner, scope) not in self._queries:
                self._queries[owner, scope] = engine.queries.open(token, peers=None)  # all peers
        return may_be_confirmed

    def warn(self) -> None:
        self._forget_settled()
        cluster = self._engine.cluster
        for owner, scope in self._at_risk:
            cluster.report(
                "removal_unsent",
                "this node ends, and no other has confirmed its removal of clients of "
                f"{cluster.peers[owner].name} in scope {scope!r}; they may still be members",
                subject=owner,
            )
