"""Records the groups to which this process has added a normal Django channel (one without `!`).

Any process may read such a channel, or none. So `group_add("chat", "jobs")` creates a *listing*: a
member of `GROUP_OF_NORMAL + "chat"` that receives nothing, and has "jobs" as its metadata. Senders
find the group's channels there, and send to them one by one.

A channel that this process has read expires: after `group_expiry` without a reader in any process,
it leaves all its groups. `direct_members.py` has a shortcut for those that only this process reads.
"""

from dataclasses import dataclass

from crdtpubsub import Client, Scope
from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub._util.system import monotonic
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, GROUP_OF_NORMAL, READERS
from crdtpubsub.django.direct_members import DirectMembers, confirm_retirements, groups_of
from crdtpubsub.django.inbox import ChannelInbox
from crdtpubsub.django.inboxes import Inboxes


@dataclass(slots=True)
class _ListedChannel:
    """The listings of one channel, in all its groups."""

    client: Client  # the member of each `GROUP_OF_NORMAL + group`; it receives no messages
    direct: DirectMembers
    used_at: float = 0.0  # when the channel was last added here, or had a reader in any process
    was_read_here: bool = False  # never reset; until it is set, the channel does not expire

    def groups(self) -> set[str]:
        return groups_of(self.client, GROUP_OF_NORMAL)


class Listings:
    """The listings by channel name. Can be used in any thread."""

    def __init__(self, scope: Scope, inboxes: Inboxes, group_expiry_s: float) -> None:
        self.by_name: dict[str, _ListedChannel] = {}
        self._scope = scope
        self._inboxes = inboxes
        self._group_expiry_s = group_expiry_s
        self._lock = RLock()

    def add(self, group: str, channel: str) -> None:
        """List a normal channel in a group."""
        with self._lock:
            if channel not in self.by_name:
                client = self._scope.client(max_pending=0)
                self.by_name[channel] = _ListedChannel(client, DirectMembers(self._scope, channel))
            run(self.by_name[channel].client.join(GROUP_OF_NORMAL + group, meta=channel))
            self.note_use(channel)

    def note_use(self, channel: str) -> None:
        """Restart `group_expiry` for a channel that was added, or has a new reader."""
        with self._lock:
            listed = self.by_name.get(channel)
            if listed is not None:
                listed.used_at = monotonic()
                self._note_local_reader(channel, listed)

    def is_direct(self, channel: str) -> bool:
        """Return whether the inbox of a channel is a direct member, and so must stay open."""
        inbox = self._reading_inbox(channel)
        return inbox is not None and bool(groups_of(inbox.client, GROUP_OF_DIRECT))

    def close_all(self) -> None:
        """End all listings. The direct members end with their inboxes."""
        with self._lock:
            for channel in [*self.by_name]:
                run(self.by_name.pop(channel).client.close())

    def _reading_inbox(self, channel: str) -> ChannelInbox | None:
        """Return the inbox of a channel, if this process is among the channel's readers."""
        inbox = self._inboxes.by_name.get(channel)
        return inbox if inbox is not None and inbox.joined else None

    def _note_local_reader(self, channel: str, listed: _ListedChannel) -> None:
        """If this process reads the channel, record that, and try to become a direct member."""
        if (inbox := self._reading_inbox(channel)) is not None:
            listed.was_read_here = True
            listed.direct.join(inbox, listed.groups())

    def sweep(self) -> None:
        """End expired listings, and update the direct members. Runs about once a second."""
        snapshot = self.by_name.copy()  # other threads change it
        has_retired = any(listed.direct.retired for listed in snapshot.values())
        peers_know_retired = has_retired and confirm_retirements(self._scope)  # waits, so no lock
        for channel, listed in snapshot.items():
            with self._lock:
                if self.by_name.get(channel) is not listed:
                    continue  # it was closed meanwhile
                if peers_know_retired:
                    listed.direct.remove_retired(self._reading_inbox(channel))
                if listed.was_read_here:
                    self._expire_if_unread(channel, listed)
                self._note_local_reader(channel, listed)
                if (inbox := self._reading_inbox(channel)) is not None:
                    listed.direct.retire(inbox, listed.groups())
                if not listed.client.channels and not listed.direct.retired:  # it is in no group
                    run(self.by_name.pop(channel).client.close())

    def _expire_if_unread(self, channel: str, listed: _ListedChannel) -> None:
        """Note who reads the channel. After `group_expiry` without a reader, leave its groups."""
        readers = READERS + channel
        inbox = self._reading_inbox(channel)
        now = monotonic()
        own_readers = 0 if inbox is None else 1
        if self._scope.count(readers) > own_readers:
            listed.used_at = now
            listed.direct.on_other_reader()
        elif inbox is not None:
            listed.used_at = max(listed.used_at, now - inbox.idle_s())
        is_due = now - listed.used_at > self._group_expiry_s
        # A reader on a hidden node also keeps the channel in its groups.
        if is_due and len(self._scope.members(readers, include_down=True)) <= own_readers:
            for prefixed_group in listed.client.channels:
                run(listed.client.leave(prefixed_group))
