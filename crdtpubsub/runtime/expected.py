"""Predicts the result of a postponed call, which must return before it has run.

These functions run inside another call of the same thread (in a signal handler or a finalizer), so
they only read.
"""

from __future__ import annotations

from crdtpubsub.crdt.intervals import count
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.receipts import Receipt, receipt_of

__all__ = ["expected_changes", "expected_receipt"]


def expected_changes(engine: Engine, event: ev.Event) -> int:
    """Return how many memberships `event` would change in the current state."""
    match event:
        case ev.Leave():
            clients = engine.set_of(event.scope).clients(event.owner, event.channel)
            return int(event.client in clients)
        case ev.LeaveMany():
            clients_of = engine.set_of(event.scope).clients
            return sum([client in clients_of(owner, name) for owner, name, client in event.rows])
        case ev.Update():
            return int(event.client in engine.set_of(event.scope).clients(engine.me, event.channel))
        case ev.JoinMany():
            clients_of = engine.set_of(event.scope).clients
            return sum([member not in clients_of(engine.me, name) for name, member in event.rows])
        case ev.DeleteChannel():
            if event.seqs is None:
                return engine.count(event.scope, event.channel)
            return sum([count(ranges) for _, ranges in event.seqs])
        case _:
            return 0


def expected_receipt(me: NodeId, route: Route, exclude: tuple[NodeId, str] | None) -> Receipt:
    """Return the receipt that a publication along `route` would most likely get."""
    refused = dict.fromkeys(route.unlinked, Outcome.REFUSED_NO_LINK)
    ungrouped = receipt_of(me, route, refused, exclude)
    owners, groups = dict(ungrouped.owners), dict[str, Outcome]()
    for group, members in route.groups:
        groups[group] = Outcome.QUEUED
        owners.setdefault(members[0][1], Outcome.QUEUED)
    return Receipt(ungrouped.members + len(groups), owners, groups=groups)
