"""The open clients of this node, with their queues and watches. All methods require the lock."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.engine.effects import GapCause
from crdtpubsub.engine.engine import Engine
from crdtpubsub.runtime.clients.fan_out import FanOut
from crdtpubsub.runtime.clients.mailbox import Inbox, Mailbox
from crdtpubsub.runtime.clients.member_cache import MemberCaches
from crdtpubsub.runtime.clients.watchers import Watchers
from crdtpubsub.runtime.status import Status


@dataclass(eq=False, repr=False)
class OpenClients:
    """It also answers the engine's questions about them: see `LocalClients`."""

    _status: Status
    mailboxes: dict[str, Inbox]
    _fan_out: FanOut
    _member_caches: MemberCaches
    _to_wake: set[Bell]
    # The mailboxes of clients with `on_gap`.
    gap_mailboxes: dict[str, Mailbox] = field(default_factory=dict)
    to_remove: set[Inbox] = field(default_factory=set)  # closed by an overflow or a finalizer
    watchers: Watchers = field(init=False)  # replaced together with the engine

    def mailbox_of(self, client: str) -> Mailbox | None:
        """Return the mailbox of `client`, or None if it is unknown or receives no messages."""
        mailbox = self.mailboxes.get(client)
        return mailbox if isinstance(mailbox, Mailbox) else None

    def signal_gap(self, cause: GapCause, clients: Sequence[str] | None = None) -> None:
        """Queue a gap for these clients, or all, if they have `on_gap`. Requires the lock."""
        self._fan_out.deliver_batch()
        for mailbox in map(self.gap_mailboxes.get, clients or self.gap_mailboxes):
            if mailbox is not None and not mailbox.closed:
                mailbox.put_gap(cause)
                self._to_wake.add(mailbox.bell)

    def may_invite(self, scope: str, client: str, needs_messages: bool) -> bool:
        mailbox = self.mailbox_of(client) if needs_messages else self.mailboxes.get(client)
        if mailbox is None or mailbox.closed or self._status.draining:
            return False
        return mailbox.scope == scope

    def handles_gaps(self, client: str) -> bool:
        return client in self.gap_mailboxes

    def is_observed(self, scope: str, channel: str) -> bool:
        waiters = self._member_caches.waiters
        return self.watchers.wants(scope, channel) or waiters.wants(scope, channel)

    def describe(self, client: str) -> str:
        """Name a client and one of its channels, since most ids are generated."""
        mailbox = self.mailboxes.get(client)
        channel = next(iter(() if mailbox is None else mailbox.channels), None)
        return f"client {client!r}" + ("" if channel is None else f" of channel {channel!r}")

    def reindex_channels(self, engine: Engine) -> None:
        """Make `Inbox.channels` equal the member sets, with an `Exit` for each that has ended."""
        me, scopes = engine.me, engine.scopes()
        for client, mailbox in self.mailboxes.items():
            members = engine.member_set(mailbox.scope) if mailbox.scope in scopes else None
            for channel in sorted(mailbox.channels):
                if members is None or client not in members.clients(me, channel):
                    mailbox.exit(channel, "closed" if members is None else "removed")
        for members in map(engine.member_set, scopes):
            for channel in members.channels_of(me):
                for client in members.clients(me, channel):
                    if client in self.mailboxes:
                        self.mailboxes[client].enter(channel)

    def wake_readers(self) -> None:
        self._to_wake.update([box.bell for box in [*self.mailboxes.values()] if box.has_bell])
