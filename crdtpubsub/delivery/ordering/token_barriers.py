"""Holds the messages for a node until it has seen a token that their publisher could not await.

A message carries the changes of a small token. For any other token, the publisher waits a moment
for the linked peers. A node that has not confirmed by then, or is not discovered yet, gets a
`Barrier` in its queue:

    publish("x", a, after=token); publish("y", b)    that node's queue has Barrier, a, b

Once the node has a link, it gets the changes and is asked. Its confirmation lifts the barrier.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice
from math import inf
from typing import Final

from crdtpubsub.crdt.token import Token, merged
from crdtpubsub.delivery.buffers.entry import Barrier
from crdtpubsub.delivery.buffers.queues import Queues
from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.replication.queries import Query
from crdtpubsub.names import NodeId
from crdtpubsub.support.dataclass import mutable_dataclass
from crdtpubsub.wire.limits import SCOPES_MAX

WAIT_MAX_S: Final = 10.0
"""How long a barrier lasts after the node's first no. A node that has not discovered the token's
author never confirms the token."""


@mutable_dataclass
class _Owed:
    token: Token  # of all barriers of one node and scope
    query: Query | None = None  # None until the node is asked on its current link
    until: float = inf


class TokenBarriers:
    """The tokens that each node has yet to confirm. All methods require the lock."""

    def __init__(self, engine: Engine, queues: Queues) -> None:
        self.owed: dict[tuple[NodeId, str], _Owed] = {}  # by node and scope
        self._logged: dict[str, Token] = {}  # of the barriers in the replay log, by scope
        self._engine = engine
        self._queues = queues

    def add(self, token: Token, confirmed: Container[NodeId]) -> None:
        """Put a barrier before the next message for all other nodes of the token's scope."""
        cluster, queues, scope = self._engine.cluster, self._queues, token.scope
        queues.seal()
        if cluster.clock.recent_pause_s > cluster.config.suspicion_min_s(1):
            confirmed = ()  # this node was paused, so peers may have hidden its members since
        for node_id, peer in sorted(cluster.peers.items()):
            if scope in peer.info.scopes and node_id not in confirmed and queues.reaches(node_id):
                self._owe(node_id, token)
                if not self._has_barrier(node_id, scope):
                    queues.add_unlimited(node_id, Barrier(scope, queues.clock()))
        if not cluster.discovery.complete:
            self._logged[scope] = merged(self._logged.get(scope, token), token)
            queues.replay.add(Barrier(scope, queues.clock()))

    def _has_barrier(self, node_id: NodeId, scope: str) -> bool:
        """Return whether a barrier is queued already. One stands for all tokens of its scope."""
        held = self._queues.held.get(node_id)
        newest = islice(reversed(held.unrouted), SCOPES_MAX) if held else ()
        return any(isinstance(x, Barrier) and x.audience.scope == scope for x in newest)

    def on_replay(self, node_id: NodeId) -> None:
        for token in self._logged.values():
            self._owe(node_id, token)

    def _owe(self, node_id: NodeId, token: Token) -> None:
        if (earlier := self.owed.get((node_id, token.scope))) is not None:
            token = merged(earlier.token, token)
            self._stop_asking(earlier)
        self.owed[node_id, token.scope] = _Owed(token)
        self._engine.set_alarm(self._queues.clock())

    def tick(self, now: float) -> None:
        """Lift the barriers that are confirmed. `LateRouting` removes them, and sets the timer."""
        for (node_id, scope), owed in [*self.owed.items()]:
            if not self._blocks(node_id, owed, now):
                self._stop_asking(owed)
                del self.owed[node_id, scope]

    def _stop_asking(self, owed: _Owed) -> None:
        if owed.query is not None:
            owed.query.close()
        owed.query, owed.until = None, inf

    def _blocks(self, node_id: NodeId, owed: _Owed, now: float) -> bool:
        engine, scope, held = self._engine, owed.token.scope, self._queues.held.get(node_id)
        peer, state = engine.cluster.peers.get(node_id), engine.replication.scopes.get(scope)
        if not (held and held.unrouted and peer and state and scope in peer.info.scopes):
            return False
        if not peer.linked:
            self._stop_asking(owed)
            return True
        # Ask only about visible authors. Of the others, the peer can get only what this node sends.
        token = Token(scope, tuple([x for x in owed.token.writes if engine.is_visible(x.owner)]))
        if owed.query is None or owed.query.token != token:
            self._stop_asking(owed)
            if state.shares(peer):
                state.send_changes(node_id, {x.owner: x.seqs for x in owed.token.writes})
            owed.query = engine.writer(now).queries.open(token, [node_id])
        if owed.query.confirmed:
            return False
        if owed.query.denied:
            owed.until = min(owed.until, engine.cluster.clock.now + WAIT_MAX_S)
        if is_over := engine.cluster.clock.now >= owed.until:
            engine.cluster.report(
                "token_unconfirmed",
                f"{peer.name} has not confirmed a token of scope {scope!r}, and gets the later "
                "messages without its changes; check that all nodes can reach each other",
                subject=node_id,
            )
        return not is_over
