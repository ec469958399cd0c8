"""Makes sure that the removals of a closing node do not end with it, or reports that they may."""

from __future__ import annotations

from typing import Final

from crdtpubsub.crdt.intervals import EMPTY
from crdtpubsub.crdt.token import Token, Writes
from crdtpubsub.engine.engine import Engine
from crdtpubsub.links.entry import RemovalEntry
from crdtpubsub.links.queues import Queues
from crdtpubsub.names import NodeId

_ASK_AGAIN_S: Final = 0.1


class LastRemovals:
    """A removal survives if its owner has acknowledged it, or any other node has seen it.

    The last one for each owner stands for the earlier ones. All methods require the lock.
    """

    def __init__(self, engine: Engine, queues: Queues) -> None:
        self._engine = engine
        self._queues = queues
        self._owners = sorted(engine.cluster.peers)  # those whose removals may be at risk
        self._queries: dict[NodeId, int] = {}
        self._ask_at = 0.0

    def _at_risk(self) -> dict[NodeId, Token]:
        engine, found = self._engine, dict[NodeId, Token]()
        for owner in filter(engine.cluster.may_run, self._owners):
            entries = self._queues.entries_for(owner, newest_first=True)
            if last := next((x for x in entries if isinstance(x, RemovalEntry)), None):
                removed = Writes(owner, 1, EMPTY, (last.seq, last.seq + 1), ())
                if not engine.seen_tokens.seen_by(self._queries.get(owner, 0)):
                    found[owner] = Token(last.scope, (removed,))
        self._owners = [*found]
        return found

    def ask(self) -> bool:
        """Ask the peers about the removals at risk; return whether one of them may yet confirm."""
        engine, now, has_hope = self._engine, self._queues.clock(), False
        is_due, writer = now >= self._ask_at, engine.writer(now)
        for owner, token in self._at_risk().items():
            state = writer.scopes.get(token.scope)
            if state is not None and writer.gossip_peers(state):
                has_hope = True
                if is_due and state.seen(token.writes):  # else it still waits for the owner
                    self._queries[owner] = engine.seen_tokens.ask(
                        token, self._queries.get(owner, 0)
                    )
                    self._ask_at = now + _ASK_AGAIN_S
        return has_hope

    def warn(self) -> None:
        cluster = self._engine.cluster
        for owner in self._at_risk():
            cluster.report(
                "removal_unsent",
                f"this node ends, and no other has confirmed its removal of clients of "
                f"{cluster.peers[owner].name}; they may still be members",
                subject=owner,
            )
