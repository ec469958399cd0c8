"""The wait of a draining node for its peers, after its members have left.

A *draining* node prepares to close without losing messages. Its members leave their channels, but
messages for them may still be on the way. So it asks each peer to confirm that it has seen the
leaves, and the peer answers only behind all messages that it has for this node:

    this node   the members leave; asks the peer
    the peer    has sent a, and still holds b; sends b, and then its confirmation
    this node   delivers a and b to the former members, but no later broadcast of that peer

A *worker* is a member of a queue group. A peer that does not confirm must not block the drain, so
this node gives up on it:

    this node has   it waits for the visible peers that   until
    no workers      have a link                           `CONFIRM_S` after the start
    workers         have not refused a dial               the linked ones are quiet for `PAUSE_S`

Both times grow with the distance. With workers, it also waits out a broker outage.

The wait is a generator. It yields the latest time at which to resume it, and its caller resumes it
sooner when an answer arrives or a link changes.
"""

from functools import partial
from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.dispatcher import Dispatcher
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.replication.queries import Query
from crdtpubsub._protocol.waits.steps import Steps

CONFIRM_S: Final = 1.0
"""How long a node without workers waits for a peer that does not confirm."""

PAUSE_S: Final = 2.5
"""How long a node with workers waits for a quiet peer. That peer may have lent them jobs. If
it missed the goodbye, those would wait until it finds this node dead, for up to `Config.resume_s`.
So this outlasts a pause of 2 s, or 1.5 s without the broker and then a reconnect."""


def leaves_confirmed(dispatcher: Dispatcher, until: float, *, has_workers: bool) -> Steps:
    """Ask all peers to confirm the leaves, and wait for them, at most until that time."""
    engine = dispatcher.engine
    queries = []
    for scope in engine.scopes():
        departed = engine.replication.scopes[scope].departed
        queries.append(departed.confirmation_query(partial(_ask_peers, engine, scope)))
    began_at = dispatcher.clock()
    while True:
        ends_at = min(_wait_ends_at(engine, queries, began_at, has_workers=has_workers), until)
        if dispatcher.clock() >= ends_at:
            return
        yield ends_at


def _ask_peers(engine: Engine, scope: str) -> Query:
    """Ask the peers whether they have seen this node's changes. They answer behind all messages."""
    token = engine.seen_tokens.all_changes(scope)
    return engine.queries.open(token, engine.cluster.peers, is_ordered=True)


def _wait_ends_at(
    engine: Engine, queries: list[Query], began_at: float, *, has_workers: bool
) -> float:
    """Return when the wait ends as things stand; `-inf` if no peer is worth waiting for."""
    # `update_lacking` returns the peers that have not confirmed, except hidden ones.
    unconfirmed = [peer for query in queries for peer in query.update_lacking()]
    round_trips = engine.cluster.round_trips
    if not has_workers:
        distances_s = [round_trips.to(peer.node) for peer in unconfirmed if peer.linked]
        return began_at + CONFIRM_S + max(distances_s, default=-inf)
    # These peers may still have jobs for this node's workers. So also wait for a peer whose link is
    # broken, since it resends them on the next link. Frames from a linked peer extend the wait.
    running = [peer for peer in unconfirmed if not engine.cluster.has_refused(peer.node)]
    if not running:
        return -inf
    heard_at = max([began_at, *[peer.heard_at for peer in running if peer.linked]])
    reconnect_s = max([round_trips.reconnect_s(peer.node) for peer in running])
    # Also outlast a broker outage. `recovered_at` is infinite during one. Afterwards it is the time
    # by which the peers should have reconnected too.
    return max(heard_at + PAUSE_S + reconnect_s, engine.brokered.recovered_at)
