"""The open clients of this node, with their queues and watches.

Each client has an `Inbox`. That is usually a `Mailbox`, the subclass that queues messages. A client
with `max_pending=0` has another kind of inbox, which gets only each `Exit`.

All methods require the lock, except `wake_readers`.
"""

from collections.abc import Mapping, Sequence

from crdtpubsub._crdt.delta import Traits
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._runtime.clients.fan_out import FanOut
from crdtpubsub._runtime.clients.gap_mark import GapMark
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._runtime.clients.member_cache import MemberCaches
from crdtpubsub._runtime.clients.watchers import Watchers
from crdtpubsub._runtime.status import Status
from crdtpubsub._util.concurrency.bell import Bell


class OpenClients:
    """The table of open clients. It implements `LocalClients`, which the engine queries."""

    watchers: Watchers
    """`Core.create_engine` sets this, and replaces it together with the engine."""

    def __init__(
        self,
        status: Status,
        mailboxes: dict[str, Inbox],
        fan_out: FanOut,
        member_caches: MemberCaches,
        to_wake: set[Bell],
    ) -> None:
        self._status = status
        self.mailboxes = mailboxes  # the inboxes of both kinds, by client id
        self._fan_out = fan_out
        self._member_caches = member_caches
        self._to_wake = to_wake
        self.gap_mailboxes: dict[str, Mailbox] = {}
        # The clients that an overflow or a finalizer has closed, and whose memberships the I/O
        # thread has yet to end.
        self.closed_but_listed: set[Inbox] = set()

    def mailbox_of(self, client: str) -> Mailbox | None:
        mailbox = self.mailboxes.get(client)
        return mailbox if isinstance(mailbox, Mailbox) else None

    def signal_gap(
        self, cause: GapCause, clients: Mapping[str, Sequence[str]] | None = None
    ) -> None:
        """Queue a gap for these clients, or all, if they have `on_gap`. Requires the lock.

        `clients` lists the channels that the gap concerns for each client.
        """
        self._fan_out.deliver_batch()  # earlier messages must precede the gap
        for client in clients or self.gap_mailboxes:
            mailbox = self.gap_mailboxes.get(client)
            if mailbox is not None and not mailbox.closed:
                channels = frozenset(clients[client]) if clients else None
                mailbox.put_gap(GapMark(cause, channels))
                self._to_wake.add(mailbox.bell)

    def may_invite(self, scope: str, client: str, needs_messages: bool) -> bool:
        mailbox = self.mailbox_of(client) if needs_messages else self.mailboxes.get(client)
        if mailbox is None or mailbox.closed or self._status.draining:
            return False
        return mailbox.scope == scope

    def traits_of(self, client: str) -> Traits:
        return self.mailboxes[client].traits

    def handles_gaps(self, client: str) -> bool:
        return client in self.gap_mailboxes or self.mailbox_of(client) is None

    def is_observed(self, scope: str, channel: str) -> bool:
        is_watched = self.watchers.is_watched_by_name(scope, channel)
        return is_watched or self._member_caches.waiters.has_waiter(scope, channel)

    def describe(self, client: str) -> str:
        """Name a client for the log. Add one of its channels, since a generated id says little."""
        mailbox = self.mailboxes.get(client)
        channels = () if mailbox is None else mailbox.channels
        channel = next(iter(channels), None)
        if channel is None:
            return f"client {client!r}"
        return f"client {client!r} of channel {channel!r}"

    def reindex_channels(self, engine: Engine) -> None:
        """After an interrupt, make each client's `channels` agree with the member sets.

        A client gets an `Exit` for each of its `channels` in which it is not a member. Then each
        membership that is missing from `channels` is added.
        """
        me = engine.me
        scopes = engine.scopes()
        for client, mailbox in self.mailboxes.items():
            members = engine.member_set(mailbox.scope) if mailbox.scope in scopes else None
            for channel in sorted(mailbox.channels):
                if members is None:  # the scope is closed
                    mailbox.exit(channel, "closed")
                elif client not in members.clients(me, channel):
                    mailbox.exit(channel, "removed")
        for members in map(engine.member_set, scopes):
            for channel in members.channels_of(me):
                for client in members.clients(me, channel):
                    if client in self.mailboxes:
                        self.mailboxes[client].enter(channel)

    def wake_readers(self) -> None:
        inboxes = list(self.mailboxes.values())  # a copy: without the lock, the table may change
        # An inbox without a bell has no waiting reader, and reading `bell` would create one.
        self._to_wake.update([inbox.bell for inbox in inboxes if inbox.has_bell])
