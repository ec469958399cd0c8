"""A shortcut by which one publication reaches many normal channels of a group.

A sender usually sends to each channel that `listings.py` lists. But if this process is the only
reader of such a channel, its inbox also joins `GROUP_OF_DIRECT + group` as a *direct member*, with
the metadata `[channel, is active]`. `recipients.py` is the sender's side.

A direct member must leave when its channel gets a second reader, or leaves the group. If it left at
once, a sender that still relies on it would lose a message. So it first *retires*: it becomes
inactive, and stays until all live peers know that. For example:

    join             This process adds the channel "jobs" to a group, and reads it.
    retire           Another process has begun to read "jobs". Senders stop using the shortcut.
    remove_retired   All peers have seen that change, so the direct member leaves.
"""

from contextlib import suppress
from typing import Final

from crdtpubsub import Client, ClosedError, ConfigError, NotSeenError, Scope
from crdtpubsub._api.for_integrations import silent_peers, with_round_trips
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, READERS
from crdtpubsub.django.inbox import ChannelInbox
from crdtpubsub.django.recipients import may_lack_members

RETIRE_S: Final = 0.5
"""The longest wait of one sweep for the peers to confirm that they know of retired members."""


class DirectMembers:
    """The direct members of one normal channel. The lock of `Listings` guards the changes."""

    def __init__(self, scope: Scope, channel: str) -> None:
        self.retired: set[str] = set()  # the groups whose direct member has retired
        self._scope = scope
        self._channel = channel
        self._was_shared = False

    def on_other_reader(self) -> None:
        """Give up the shortcut for good, because another process reads the channel.

        Otherwise workers that take turns would make the members join and retire again and again.
        """
        self._was_shared = True

    def join(self, inbox: ChannelInbox, listed_groups: set[str]) -> None:
        """Make the inbox a direct member of these groups, if it is the channel's only reader."""
        active = groups_of(inbox.client, GROUP_OF_DIRECT) - self.retired
        to_join = listed_groups - active
        # While the members of some process are unknown, that process may be a second reader.
        if not to_join or self._was_shared or may_lack_members(self._scope):
            return
        if len(self._scope.members(READERS + self._channel, include_down=True)) == 1:
            inbox.note_use()  # restart its idle time, so that no other thread closes it meanwhile
            self.retired -= to_join
            with suppress(ClosedError):  # the inbox was closed meanwhile
                for group in sorted(to_join):
                    run(
                        inbox.client.join(
                            GROUP_OF_DIRECT + group, meta=[self._channel, True], wait=False
                        )
                    )

    def retire(self, inbox: ChannelInbox, listed_groups: set[str]) -> None:
        """Retire the members in groups that are no longer listed; all, if the channel is shared."""
        wanted = set() if self._was_shared else listed_groups
        for group in sorted(groups_of(inbox.client, GROUP_OF_DIRECT) - self.retired - wanted):
            with suppress(ConfigError):  # another process has just removed it
                run(inbox.client.update(GROUP_OF_DIRECT + group, meta=[self._channel, False]))
                self.retired.add(group)

    def remove_retired(self, inbox: ChannelInbox | None) -> None:
        """Make the retired members leave, once `confirm_retirements` has returned True."""
        if inbox is not None:
            for group in sorted(self.retired):
                run(inbox.client.leave(GROUP_OF_DIRECT + group))
        self.retired.clear()


def confirm_retirements(scope: Scope) -> bool:
    """Return whether all peers have confirmed the changes of this node in time."""
    if silent_peers(scope):  # some peer has stopped answering, so do not wait
        return False
    try:
        run(scope.synced(timeout=with_round_trips(scope, RETIRE_S)))
    except NotSeenError, TimeoutError:
        return False
    return True


def groups_of(client: Client, prefix: str) -> set[str]:
    """Return each group for which the client is a member of `prefix + group`."""
    return {name.removeprefix(prefix) for name in client.channels if name.startswith(prefix)}
