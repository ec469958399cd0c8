"""Whose `Exit` a write may bring: asked before it, and again if it was broken into."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crdtpubsub.engine import events as ev
from crdtpubsub.engine.engine import Engine
from crdtpubsub.runtime.inbox import Inbox

__all__ = ["ExitDue", "exits_due"]


class ExitDue(NamedTuple):
    """A client of this node that is a member, and would be told of its end."""

    scope: str
    channel: str
    client: str


def exits_due(
    engine: Engine, mailboxes: Mapping[str, Inbox], event: ev.Event
) -> Sequence[tuple[ExitDue, int]]:
    """Whose `Exit` this write of mine may bring, in order, and how many come to him before it."""
    match event:
        case ev.Leave(by_client=False) if event.owner == engine.me:
            due = [(event.channel, event.client)]
        case ev.LeaveMany(by_client=False):
            clients_of = engine.set_of(event.scope).clients
            mine = {row[1:] for row in event.rows if row[0] == engine.me}
            due = sorted(mine, key=lambda row: clients_of(engine.me, row[0]).get(row[1], 0))
        case ev.DeleteChannel():
            clients = engine.set_of(event.scope).clients(engine.me, event.channel)
            if event.seqs is not None:  # a part: no look at the others
                part = dict(event.seqs).get(engine.me, ())
                entries = engine.set_of(event.scope).delta(engine.me, part).entries
                clients = entries.get(event.channel, {})
            due = [(event.channel, client) for client in clients]
        case ev.CloseScope() if event.scope in engine.scopes():
            due = [row[:2] for row in engine.set_of(event.scope).listing(engine.me)]
        case _:
            return ()
    members, told = engine.set_of(event.scope), Counter[str]()
    found: list[tuple[ExitDue, int]] = []
    for channel, client in due:
        mailbox = mailboxes.get(client)
        if mailbox is not None and client in members.clients(engine.me, channel):
            before = mailbox.exits_told + told[client]
            found.append((ExitDue(event.scope, channel, client), before))
            told[client] += 1
    return found
