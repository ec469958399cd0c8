"""The driver that applies the engine's effects to real connections, clients and reports."""

from __future__ import annotations

from crdtpubsub.engine import effects as ef
from crdtpubsub.runtime import notices
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.delivery import deliver_publication, deliver_run
from crdtpubsub.runtime.limits import LIMIT_NOTICES
from crdtpubsub.runtime.message import Exit
from crdtpubsub.runtime.requests import Requests
from crdtpubsub.transport.base import is_endpoint

__all__ = ["NodeDriver"]

_CLAIMS = ("claimed", "foreign_claim")


class NodeDriver:
    """The `Driver` of a real node. All methods require the lock."""

    def __init__(self, core: Core, requests: Requests) -> None:
        self._core = core
        self._requests = requests

    def dial(self, effect: ef.Connect | ef.Redial | ef.Disconnect) -> None:
        """Have the I/O thread connect, reconnect or disconnect."""
        if isinstance(effect, ef.Connect):
            if not is_endpoint(effect.endpoint):
                self._core.counters["endpoints_refused"] += 1
                return
            self._core.sender.add(effect.endpoint)
        self._core.dials.append(effect)

    def deliver(self, effect: ef.Deliver) -> None:
        """Queue a remote message for local clients."""
        deliver_publication(self._core, effect, self._requests.incoming)

    def deliver_run(self, effect: ef.DeliverRun) -> None:
        """Queue consecutive remote messages for the same local clients."""
        deliver_run(self._core, effect)

    def on_reply(self, effect: ef.Replied) -> None:
        """Hand the reply to the caller that waits for it."""
        self._requests.on_reply(effect)

    def on_exited(self, effect: ef.Exited) -> None:
        """Queue an `Exit` for the client."""
        mailbox = self._core.mailboxes.get(effect.client)
        if mailbox is not None:
            closed = effect.cause is ef.Cause.SCOPE_CLOSED
            mailbox.put_exit(Exit(effect.channel, "closed" if closed else "removed"))
            self._core.to_wake.add(mailbox.bell)

    def on_progress(self, effect: ef.Agreed | ef.Bind | ef.Release) -> None:
        """Wake callers that wait for peers."""
        waits = self._core.backlogs or self._core.lost_in_drain is not None
        if waits or not isinstance(effect, ef.Release):
            self._core.ring_due = True

    def report(self, effect: ef.Gap | ef.Limited | ef.Noted | ef.PeerChanged) -> None:
        """Tally `effect`, or queue it for the log and for `events`."""
        match effect:
            case ef.Gap():
                self._core.tallies.add(notices.gap, effect.node, effect.publications)
                return
            case ef.Limited():
                self._core.report_limit(effect.what, effect.whom, 1)
                return
            case ef.PeerChanged():
                self._requests.on_peer_changed(effect)
            case ef.Noted(what) if what in _CLAIMS:
                self._core.tallies.add(notices.claimed, effect.whom, 1, effect.about)
            case ef.Noted(what) if what in LIMIT_NOTICES:
                self._core.report_limit(what, effect.whom, 1)
        self._core.ring_due = True
        self._core.notes.append(effect)

    def on_settled(self, effect: ef.Settled) -> None:
        """Record the outcome of a confirmed message in its ticket or request."""
        ticket = self._core.tickets.get(effect.counter)
        if ticket is None:
            self._requests.on_settled(effect)
            return
        ticket.settle(effect.node, effect.outcome, effect.clients, effect.counter)
        if not ticket.waits_for(effect.counter):
            del self._core.tickets[effect.counter]
        if not ticket.open:
            self._core.wake_ticket(ticket)

    def on_changed(self, effect: ef.Changed) -> None:
        """Pass a membership change to watchers, waiters and member caches."""
        core = self._core
        core.ring_due = True
        channels: set[str] | None = None
        if effect.owner == core.engine.me:
            self._update_client_channels(effect)
        if not effect.whole:
            channels = {row[0] for row in effect.joined}
            channels.update(row[0] for row in effect.left)
            channels.update(row[0] for row in effect.updated)
            channels.update(effect.channels)
        core.to_wake.update([feed.bell for feed in core.watchers.dispatch(effect, channels)])
        core.member_caches.changed(effect, channels)

    def _update_client_channels(self, effect: ef.Changed) -> None:
        mailboxes = self._core.mailboxes
        if effect.whole:  # the scope was closed
            for mailbox in mailboxes.values():
                if mailbox.scope == effect.scope:
                    mailbox.channels = ()
            return
        for channel, client, _, _ in effect.left:  # first: the same effect may hold a rejoin
            if client in mailboxes:
                mailboxes[client].leave((channel,))
        for channel, client, _, _ in effect.joined:
            if client in mailboxes:
                mailboxes[client].enter(channel)
