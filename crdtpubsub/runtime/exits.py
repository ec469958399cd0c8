"""Predicts the `Exit` messages of a write, so that `Core.recover` can deliver missing ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from crdtpubsub.engine import events as ev
from crdtpubsub.engine.engine import Engine
from crdtpubsub.runtime.inbox import Inbox

__all__ = ["ExitDue", "exits_due"]


class ExitDue(NamedTuple):
    """A membership of a local client, which gets an `Exit` if the membership ends."""

    scope: str
    channel: str
    client: str


def exits_due(
    engine: Engine, mailboxes: Mapping[str, Inbox], event: ev.Event
) -> Sequence[tuple[ExitDue, int]]:
    """Return the exits that the local write `event` may cause, in delivery order.

    Each exit is paired with the total number of exits that its client will have received before it.
    After an interrupt, `Core.recover` uses that number to see whether the exit was queued.
    """
    match event:
        case ev.Leave(by_client=False) if event.owner == engine.me:
            due = [(event.channel, event.client)]
        case ev.LeaveMany(by_client=False):
            clients_of = engine.set_of(event.scope).clients
            local_rows = {row[1:] for row in event.rows if row[0] == engine.me}
            due = sorted(local_rows, key=lambda row: clients_of(engine.me, row[0]).get(row[1], 0))
        case ev.DeleteChannel():
            clients = engine.set_of(event.scope).clients(engine.me, event.channel)
            if event.seqs is not None:  # one batch of a deletion: do not scan the whole channel
                part = dict(event.seqs).get(engine.me, ())
                entries = engine.set_of(event.scope).delta(engine.me, part).entries
                clients = entries.get(event.channel, {})
            due = [(event.channel, client) for client in clients]
        case ev.CloseScope() if event.scope in engine.scopes():
            due = [row[:2] for row in engine.set_of(event.scope).listing(engine.me)]
        case _:
            return ()
    members, earlier_exits = engine.set_of(event.scope), Counter[str]()
    found: list[tuple[ExitDue, int]] = []
    for channel, client in due:
        mailbox = mailboxes.get(client)
        if mailbox is not None and client in members.clients(engine.me, channel):
            before = mailbox.exits_total + earlier_exits[client]
            found.append((ExitDue(event.scope, channel, client), before))
            earlier_exits[client] += 1
    return found
