"""Round-robin selection for queue groups and requests.

The publisher picks one member among all nodes. If that member is gone, its owner delivers to
another local member of the group.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from enum import IntEnum
from itertools import chain
from typing import Final

from crdtpubsub.engine.rng import Rng
from crdtpubsub.names import NodeId

__all__ = ["NO_GROUP", "Grade", "InGroup", "Turns", "in_turn"]

InGroup = tuple[str, NodeId]
"""A member of a group: client id, owner. Sorted by these, neighbours live on different nodes."""


NO_GROUP: Final = ""
"""All members of a channel, whatever groups they are in: of these a request asks one."""


class Grade(IntEnum):
    """How sure a member is to get what it is sent now."""

    GOOD = 0
    DOUBTFUL = 1  # suspect, or slow: only if there is no better one
    UNLINKED = 2  # this node has no link to the owner


class Turns:
    """This publisher's round-robin positions in one scope, by channel and group.

    The start is random, or all one-shot publishers would pick the same member. Each later pick
    follows the previous one in sort order, despite joins and leaves; a skipped member waits a
    round.
    """

    TURNS_MAX = 65_536

    def __init__(self, rng: Rng, grade: Callable[[NodeId], Grade]) -> None:
        """`grade` tells how sure an owner is reached."""
        self._rng = rng
        self._grade = grade
        self._last: dict[tuple[str, str], InGroup] = {}

    def order(
        self,
        channel: str,
        group: str,
        members: tuple[InGroup, ...],
        *,
        slow: Callable[[InGroup], bool] = lambda _member: False,
        unlinked: bool = False,
    ) -> Iterator[InGroup]:
        """The members in the order in which to try them: in turn, and the doubtful ones last.

        Args:
            channel: the channel.
            group: the group.
            members: all of it, sorted.
            slow: whether the driver knows that one is slow.
            unlinked: whether to give those too that cannot be reached now, at the very end.
        """
        last = self._last.get((channel, group))
        if last is not None:
            start = bisect_right(members, last)
        else:
            start = int(self._rng.random() * len(members))
        worse: tuple[list[InGroup], list[InGroup]] = ([], [])
        for at in chain(range(start, len(members)), range(start)):
            member = members[at]
            grade = self._grade(member[1])
            if grade is Grade.UNLINKED:
                worse[1].append(member)
            elif grade is Grade.DOUBTFUL or slow(member):
                worse[0].append(member)
            else:
                yield member
        yield from worse[0]
        if unlinked:
            yield from worse[1]

    def took(self, channel: str, group: str, member: InGroup) -> None:
        """Advance the round-robin position past `member`."""
        if len(self._last) >= self.TURNS_MAX and (channel, group) not in self._last:
            self._last.clear()
        self._last[channel, group] = member


def in_turn(mine: tuple[str, ...], client: str) -> tuple[str, ...]:
    """Rotate the sorted local members of a group to start at `client` or its successor."""
    at = bisect_left(mine, client)
    return (*mine[at:], *mine[:at])
