"""How a sender reaches the normal channels of a group: with one publication, or one by one.

Here a *channel* and a *group* are those of Django Channels. A *normal* channel has no `!` in its
name, and any process may read it. A message to a group must reach one reader of each such channel.

In general, each normal channel needs a message of its own. As a shortcut, the only reader of a
channel can be a *direct member* of the group. One publication reaches all direct members. The
sender decides from three member lists of the scope:

    list                      members                              metadata
    GROUP_OF_NORMAL + group   a *listing* for each normal channel  the channel's name
    GROUP_OF_DIRECT + group   the direct members                   [the channel's name, is active]
    READERS + channel         the readers of that channel          not used here

A direct member becomes inactive before it leaves, so that senders stop relying on it in time.

The sender's lists may be out of date. For example, it sends "jobs" a message of its own, while the
reader of "jobs" has just become a direct member. That reader would get the message twice. So the
publication names the channels that must skip it.
"""

from collections import Counter
from typing import NamedTuple

from crdtpubsub import Address, Scope
from crdtpubsub._api.for_integrations import is_loading_members, runtime_of
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, GROUP_OF_NORMAL, READERS
from crdtpubsub.django.worker_messages import count_waiting


class Recipients(NamedTuple):
    """The known normal channels of a group."""

    direct: int
    """The number of those that the publication reaches."""
    single: list[str]
    """Those that need a message each."""
    skipping: list[str]
    """Those that must skip the publication: `single`, and those whose direct member does not
    count, as after the channel has left the group."""


def find_recipients(scope: Scope, group: str) -> Recipients | None:
    """Divide the normal channels of a group; return None if it is known to have none."""
    listings = scope.members(GROUP_OF_NORMAL + group, include_down=True)
    listed = [(member, member.meta) for member in listings]
    if not listed and not may_lack_members(scope):
        return None
    direct_members = scope.members(GROUP_OF_DIRECT + group, include_down=True)
    candidates = [(member, member.meta) for member in direct_members]
    listed_by_node = {(member.node, channel) for member, channel in listed}
    live = {channel for member, channel in listed if not member.down}  # listed by a visible node
    candidate_counts = Counter([channel for _member, (channel, _is_active) in candidates])
    direct = {
        channel
        for member, (channel, is_active) in candidates
        if is_active
        # Two direct members of one channel would both get the message.
        and candidate_counts[channel] == 1
        # A direct member outlasts its listing if the process that discards has not seen it yet.
        and (member.node, channel) in listed_by_node
        # Earlier messages wait in this process for a reader, and must not be overtaken.
        and not count_waiting(scope, channel)
        # Rely on a hidden member only as a last resort: a `live` channel gets its own message.
        and not (member.down and channel in live)
        # The member must be the only reader. `count` omits it while it is hidden.
        and scope.count(READERS + channel) == (0 if member.down else 1)
    }
    single = sorted(live - direct)
    skipping = sorted(live.union(candidate_counts) - direct)
    return Recipients(len(direct), single, skipping)


def normal_channels(scope: Scope, group: str) -> list[str]:
    """Return the names of the normal channels in a group."""
    return sorted({member.meta for member in scope.members(GROUP_OF_NORMAL + group)})


def memberships_of(scope: Scope, group: str, channel: str) -> list[tuple[str, Address]]:
    """Return the listings and direct members that stand for a normal channel in a group."""
    members = [x for x in scope.members(GROUP_OF_NORMAL + group) if x.meta == channel]
    for member in scope.members(GROUP_OF_DIRECT + group):
        its_channel, _is_active = member.meta
        if its_channel == channel:
            members.append(member)
    return [(member.channel, Address(member.node, member.id)) for member in members]


def may_lack_members(scope: Scope) -> bool:
    """Return whether there may be a process whose members this one does not know yet."""
    return runtime_of(scope).lookups.is_discovering() or is_loading_members(scope)
