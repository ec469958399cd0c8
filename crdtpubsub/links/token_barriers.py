"""Holds the messages for a node until it has seen a token that their publisher could not await.

A message carries the changes of a small token. For any other, its publisher waits until the linked
peers have confirmed it. The others, hidden or not found yet, get a `Barrier` before the message.
Once such a node has a link, it gets the changes and is asked, and its answer lifts the barrier.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from crdtpubsub.crdt.token import Token, merged
from crdtpubsub.engine.engine import Engine
from crdtpubsub.links.entry import Barrier
from crdtpubsub.links.queues import Queues
from crdtpubsub.names import NodeId
from crdtpubsub.support.dataclass import mutable_dataclass

ASK_AGAIN_S: Final = 0.05

WAIT_MAX_S: Final = 10.0
"""A node that has not discovered the token's author never confirms it."""


@mutable_dataclass
class _Owed:
    token: Token  # of all barriers of one node and scope
    query: int = 0  # 0 until the node is asked on its current link
    ask_at: float = 0.0
    until: float = 0.0


class TokenBarriers:
    """All methods require the lock."""

    def __init__(self, engine: Engine, queues: Queues) -> None:
        self.owed: dict[tuple[NodeId, str], _Owed] = {}  # by node and scope
        self._logged: dict[str, Token] = {}  # of the barriers in the replay log, by scope
        self._engine = engine
        self._queues = queues

    def add(self, token: Token, confirmed: Container[NodeId]) -> None:
        """Put a barrier before the next message for all other nodes of the token's scope."""
        cluster, queues, scope = self._engine.cluster, self._queues, token.scope
        queues.seal()
        for node_id, peer in sorted(cluster.peers.items()):
            if scope in peer.info.scopes and node_id not in confirmed and queues.reaches(node_id):
                self._owe(node_id, token)
                queues.add_unlimited(node_id, Barrier(scope, queues.clock()))
        if not cluster.discovery.complete:
            self._logged[scope] = merged(self._logged.get(scope, token), token)
            queues.replay.add(Barrier(scope, queues.clock()))

    def on_replay(self, node_id: NodeId) -> None:
        for token in self._logged.values():
            self._owe(node_id, token)

    def _owe(self, node_id: NodeId, token: Token) -> None:
        if (earlier := self.owed.get((node_id, token.scope))) is not None:
            token = merged(earlier.token, token)
            self._engine.seen_tokens.forget(earlier.query)
        self.owed[node_id, token.scope] = _Owed(token)
        self._engine.set_alarm(self._queues.clock())

    def tick(self, now: float) -> None:
        """Lift the barriers that are confirmed. `LateRouting` removes them, and sets the timer."""
        for (node_id, scope), owed in [*self.owed.items()]:
            if not self._blocks(node_id, owed, now):
                self._engine.seen_tokens.forget(owed.query)
                del self.owed[node_id, scope]

    def _blocks(self, node_id: NodeId, owed: _Owed, now: float) -> bool:
        engine, scope, held = self._engine, owed.token.scope, self._queues.held.get(node_id)
        peer, state = engine.cluster.peers.get(node_id), engine.replication.scopes.get(scope)
        if not (held and held.unrouted and peer and state and scope in peer.info.scopes):
            return False
        if not peer.linked:
            engine.seen_tokens.forget(owed.query)
            owed.query = 0
            return True
        if not owed.query:
            owed.ask_at, owed.until = now, now + WAIT_MAX_S
            if state.shares(peer):
                state.send_changes(node_id, {x.owner: x.seqs for x in owed.token.writes})
        if now >= owed.ask_at:
            # Of an author that is hidden or gone, the node can only get what this one has sent.
            writes = tuple([x for x in owed.token.writes if engine.is_visible(x.owner)])
            engine.writer(now)
            owed.query = engine.seen_tokens.ask(Token(scope, writes), owed.query, node_id)
            owed.ask_at = now + ASK_AGAIN_S
        if node_id in engine.seen_tokens.seen_by(owed.query):
            return False
        if now >= owed.until:
            engine.cluster.report(
                "token_unconfirmed",
                f"{peer.name} has not confirmed a token of scope {scope!r}, and gets the later "
                "messages without its changes; check that all nodes can reach each other",
                subject=node_id,
            )
        return now < owed.until
