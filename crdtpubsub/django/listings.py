"""The group memberships of the normal channels that this process has added.

Here, *channel* and *group* mean those of Django Channels. A channel of this library is a *scope
channel*; its name is a prefix and a Django name, such as `READERS + channel`. A *normal* channel
has no `!` in its name, and the workers of any process may read it.

Each membership is a *listing*: a member of `GROUP_OF_NORMAL + group`, with the channel's name as
its metadata. Senders of all releases find the channels there, and send to them one by one. The
readers of a channel are the members of `READERS + channel`.

As a shortcut, if this process is the only reader of a channel, its queue (its *inbox*) is also a
*direct member* of `GROUP_OF_DIRECT + group`, where one publication reaches all such channels. Its
metadata is `[channel, is active]`. `recipients.py` is the sender's side.

A direct member must leave when its channel gets a second reader, or leaves the group. If it left at
once, a sender that still relies on it would lose a message. So it first *retires*: it becomes
inactive, which makes senders stop relying on it. It leaves when all live peers know that. A *sweep*
makes these changes, about once a second. For example:

    1. This process adds the channel "jobs" to a group, and reads it. Its inbox joins directly.
    2. Another process begins to read "jobs". The next sweep retires the direct member.
    3. A later sweep finds that all peers have seen that change, and the direct member leaves.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from crdtpubsub import Client, ClosedError, ConfigError, NotSeenError, Scope
from crdtpubsub.concurrency.native import RLock
from crdtpubsub.concurrency.threads import run
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, GROUP_OF_NORMAL, READERS
from crdtpubsub.django.inbox import ChannelInbox
from crdtpubsub.django.inboxes import Inboxes
from crdtpubsub.django.recipients import may_lack_members
from crdtpubsub.internal import silent_peers, with_round_trips
from crdtpubsub.system import monotonic

RETIRE_S: Final = 0.5
"""The longest wait of one sweep for the peers to confirm that they know of retired members."""


@dataclass(slots=True)
class _GroupListing:
    """The listings of one channel, in all its groups."""

    client: Client  # the member of each `GROUP_OF_NORMAL + group`; it receives no messages
    used_at: float = 0.0  # when the channel was last added, or had a reader in any process
    was_read_here: bool = False
    # Another process has read it. This stays set: otherwise workers that take turns would make the
    # direct member join and retire again and again.
    was_shared: bool = False
    retired: set[str] = field(default_factory=set)  # the groups whose direct member has retired


class Listings:
    """The listings by channel name. Can be used in any thread."""

    def __init__(self, scope: Scope, inboxes: Inboxes, group_expiry_s: float) -> None:
        self.by_name: dict[str, _GroupListing] = {}
        self._scope = scope
        self._inboxes = inboxes
        self._group_expiry_s = group_expiry_s
        self._lock = RLock()

    def add(self, group: str, channel: str) -> None:
        """List a normal channel in a group."""
        with self._lock:
            if channel not in self.by_name:
                self.by_name[channel] = _GroupListing(self._scope.client(max_pending=0))
            run(self.by_name[channel].client.join(GROUP_OF_NORMAL + group, meta=channel))
            self.note_use(channel)

    def note_use(self, channel: str) -> None:
        """Restart `group_expiry` for a channel that was added, or has a new reader."""
        with self._lock:
            listing = self.by_name.get(channel)
            if listing is not None:
                listing.used_at = monotonic()
                self._join_directly(channel, listing)

    def is_direct(self, channel: str) -> bool:
        """Return whether the inbox of a channel is a direct member, and so must stay open."""
        return bool(_groups(self._reader(channel), GROUP_OF_DIRECT))

    def close_all(self) -> None:
        """End all listings. The direct members end with their inboxes."""
        with self._lock:
            for channel in [*self.by_name]:
                run(self.by_name.pop(channel).client.close())

    def _reader(self, channel: str) -> ChannelInbox | None:
        """Return the inbox of a channel, if this process is among the channel's readers."""
        inbox = self._inboxes.by_name.get(channel)
        return inbox if inbox is not None and inbox.joined else None

    def _join_directly(self, channel: str, listing: _GroupListing) -> None:
        """Make the inbox a direct member of the channel's groups, if it is the only reader."""
        inbox = self._reader(channel)
        if inbox is None:
            return
        listing.was_read_here = True
        active = _groups(inbox, GROUP_OF_DIRECT) - listing.retired
        missing = _groups(listing, GROUP_OF_NORMAL) - active
        # While the members of some process are unknown, that process may be a second reader.
        if not missing or listing.was_shared or may_lack_members(self._scope):
            return
        if len(self._scope.members(READERS + channel, include_down=True)) == 1:
            inbox.note_use()  # restart its idle time, so that no other thread closes it meanwhile
            listing.retired -= missing
            with suppress(ClosedError):  # the inbox was closed meanwhile
                for group in sorted(missing):
                    run(inbox.client.join(GROUP_OF_DIRECT + group, meta=[channel, True]))

    # ---------------------------------------------------------------- maintenance

    def sweep(self) -> None:
        """End expired listings, and let the direct members follow the listings and readers."""
        listings = self.by_name.copy()  # other threads change it
        has_retired = any(listing.retired for listing in listings.values())
        peers_know_retired = has_retired and self._wait_for_peers()
        for channel, listing in listings.items():
            with self._lock:
                if self.by_name.get(channel) is not listing:
                    continue  # it was closed meanwhile
                if peers_know_retired:
                    self._remove_retired(channel, listing)
                self._check_readers(channel, listing)
                self._join_directly(channel, listing)
                self._retire(channel, listing)
                if not listing.client.channels and not listing.retired:  # it is in no group
                    run(self.by_name.pop(channel).client.close())

    def _wait_for_peers(self) -> bool:
        """Return whether all peers have confirmed the changes of this node in time."""
        if silent_peers(self._scope):  # some peer has stopped answering, so do not wait
            return False
        try:
            run(self._scope.synced(timeout=with_round_trips(self._scope, RETIRE_S)))
        except (NotSeenError, TimeoutError):
            return False
        return True

    def _check_readers(self, channel: str, listing: _GroupListing) -> None:
        """Note who reads the channel, and leave all its groups after `group_expiry` without any.

        Only a channel that this process has read expires.
        """
        if not listing.was_read_here:
            return
        scope = self._scope
        inbox = self._reader(channel)
        now = monotonic()
        own_readers = 0 if inbox is None else 1
        if scope.count(READERS + channel) > own_readers:
            listing.used_at = now
            listing.was_shared = True
        elif inbox is not None:
            listing.used_at = max(listing.used_at, now - inbox.idle_s())
        is_due = now - listing.used_at > self._group_expiry_s
        # A reader on a hidden node also keeps the channel in its groups.
        if is_due and len(scope.members(READERS + channel, include_down=True)) <= own_readers:
            for scope_channel in listing.client.channels:
                run(listing.client.leave(scope_channel))

    def _retire(self, channel: str, listing: _GroupListing) -> None:
        """Retire the direct members of a shared channel, and those that are no longer listed."""
        inbox = self._reader(channel)
        if inbox is None:
            return
        wanted = set() if listing.was_shared else _groups(listing, GROUP_OF_NORMAL)
        for group in sorted(_groups(inbox, GROUP_OF_DIRECT) - listing.retired - wanted):
            with suppress(ConfigError):  # another process has just removed it
                run(inbox.client.update(GROUP_OF_DIRECT + group, meta=[channel, False]))
                listing.retired.add(group)

    def _remove_retired(self, channel: str, listing: _GroupListing) -> None:
        inbox = self._reader(channel)
        if inbox is not None:
            for group in sorted(listing.retired):
                run(inbox.client.leave(GROUP_OF_DIRECT + group))
        listing.retired.clear()


def _groups(owner: ChannelInbox | _GroupListing | None, prefix: str) -> set[str]:
    """Return each group for which the client of `owner` is a member of `prefix + group`."""
    scope_channels = () if owner is None else owner.client.channels
    return {name.removeprefix(prefix) for name in scope_channels if name.startswith(prefix)}
