"""How a sender reaches the normal channels of a group: with one publication, or one by one.

The sender alone decides, from its own lists. Its publication names the channels that must skip it,
so a channel gets the message once even if it has just become a direct member (`listings.py`).
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from crdtpubsub import Address, Scope
from crdtpubsub.django.addressing import GROUP_OF_DIRECT, GROUP_OF_NORMAL, READERS
from crdtpubsub.django.kept import KeptMessages
from crdtpubsub.internal import is_discovering, is_loading_members


class Recipients(NamedTuple):
    """The known normal channels of a group."""

    direct: int
    """The number of those that the publication reaches."""
    single: list[str]
    """Those that need a message each."""
    skipping: list[str]
    """Those that must skip the publication: `single`, and those that have been discarded."""


def find_recipients(scope: Scope, group: str, kept: KeptMessages) -> Recipients | None:
    """Divide the normal channels of a group; return None if it is known to have none."""
    listed = [(x, x.meta) for x in scope.members(GROUP_OF_NORMAL + group, include_down=True)]
    if not listed and not may_lack_members(scope):
        return None
    members = [(x, x.meta) for x in scope.members(GROUP_OF_DIRECT + group, include_down=True)]
    listers = {(member.node, channel) for member, channel in listed}
    live = {channel for member, channel in listed if not member.down}
    copies = Counter([channel for _, (channel, _) in members])
    direct = {
        channel
        for member, (channel, is_active) in members
        if is_active
        and copies[channel] == 1
        and (member.node, channel) in listers  # earlier releases discard only the listing
        and channel not in kept  # or this message would overtake earlier ones
        and not (member.down and channel in live)
        and scope.count(READERS + channel) == (0 if member.down else 1)
    }
    return Recipients(len(direct), sorted(live - direct), sorted(live.union(copies) - direct))


def normal_channels(scope: Scope, group: str) -> list[str]:
    """Return the names of the normal channels in a group."""
    return sorted({member.meta for member in scope.members(GROUP_OF_NORMAL + group)})


def memberships_of(scope: Scope, group: str, channel: str) -> list[tuple[str, Address]]:
    """Return the listings and direct members that stand for a normal channel in a group."""
    members = [x for x in scope.members(GROUP_OF_NORMAL + group) if x.meta == channel]
    members += [x for x in scope.members(GROUP_OF_DIRECT + group) if x.meta[0] == channel]
    return [(x.channel, Address(x.node, x.id)) for x in members]


def may_lack_members(scope: Scope) -> bool:
    """Return whether there may be a process whose members this one does not know yet."""
    return is_discovering(scope) or is_loading_members(scope)
