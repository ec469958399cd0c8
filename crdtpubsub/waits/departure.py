"""The wait of a draining node until its peers have confirmed that its members have left.

The rule: a peer's confirmation follows all messages that the peer sent to those members. So they
get the peer's messages until then, and none afterwards: see `ScopeState.departed_clients`.
"""

from __future__ import annotations

from math import inf
from typing import Final

from crdtpubsub.delivery.dispatcher import Dispatcher
from crdtpubsub.engine.engine import Engine
from crdtpubsub.waits.steps import Steps

SILENT_S: Final = 1.0
"""How long a peer that does not confirm is awaited."""


def leaves_confirmed(dispatcher: Dispatcher, until: float, *, has_workers: bool) -> Steps:
    """Ask all peers to confirm the leaves, and wait for them, at most until that time.

    The queries stay open afterwards, so that a late confirmation counts too.
    """
    engine = dispatcher.engine
    began_at = dispatcher.clock()
    for scope in engine.scopes():
        state = engine.replication.scopes[scope]
        if state.departure is None:
            token = engine.seen_tokens.all_changes(scope)
            state.departure = engine.queries.open(token, engine.cluster.peers, is_ordered=True)
    while True:
        ends_at = min(until, _wait_ends_at(engine, began_at, has_workers=has_workers))
        if dispatcher.clock() >= ends_at:
            return
        yield ends_at


def _wait_ends_at(engine: Engine, began_at: float, *, has_workers: bool) -> float:
    """Return when the wait ends, unless a peer confirms or is heard before."""
    queries = [state.departure for state in engine.replication.scopes.values() if state.departure]
    lacking = [peer for query in queries for peer in query.lacking()]
    if not has_workers:
        return began_at + SILENT_S if any(peer.linked for peer in lacking) else -inf
    # These peers may have jobs to resend. So a broken link or an outage of the broker does not end
    # the wait, and neither does a peer that is slow but still sends.
    running = [peer for peer in lacking if not engine.cluster.has_refused(peer.node)]
    if not running:
        return -inf
    heard_at = max([began_at, *[peer.heard_at for peer in running if peer.linked]])
    return max(heard_at + SILENT_S, engine.brokered.recovered_at)
