"""Round-robin selection among the members that can answer a request."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from operator import itemgetter
from typing import Final

from crdtpubsub._protocol.engine.rng import Rng
from crdtpubsub.names import NodeId

GroupMember = tuple[str, NodeId]
"""`(client id, owner)` of a group member. Sorting by client id first interleaves the nodes."""


NO_GROUP: Final = ""
"""The pseudo-group of all members of a channel, from which a request or a key picks one."""

_GRADE_AND_LOAD: Final = itemgetter(0, 1)


class Grade(IntEnum):
    """How likely a member is to receive a message that is sent now. A lower grade is better."""

    GOOD = 0
    DOUBTFUL = 1  # suspect or slow: used only as a fallback
    UNLINKED = 2  # this node has no link to the owner


class RoundRobin:
    """This publisher's round-robin positions in one scope, by channel and group.

    The start is random, or all one-shot publishers would pick the same member. A position is the
    member that was picked last, and not an index. So the next pick is its successor in sort order,
    even if members have joined or left. A member that was skipped waits for its next turn.
    """

    TURNS_MAX = 65_536

    def __init__(self, rng: Rng, grade: Callable[[NodeId], Grade]) -> None:
        """Create empty positions. `grade` returns how reachable an owner is."""
        self._rng = rng
        self.grade = grade
        self._last: dict[tuple[str, str], GroupMember] = {}

    def order(
        self,
        channel: str,
        group: str,
        members: Sequence[GroupMember],
        load: Callable[[GroupMember], int | None] | None = None,
    ) -> Iterator[GroupMember]:
        """Yield the sorted `members` by their grade, then by their load, and then in turn.

        `load` returns how busy the caller knows a member to be; None or 0 if it is idle.
        """
        if not members:
            return
        count = len(members)
        last = self._last.get((channel, group))
        start = int(self._rng.random() * count) if last is None else bisect_right(members, last)
        worse: list[tuple[Grade, int, GroupMember]] = []
        # Visit all members from `start` on: the negative indexes run to the end, and the others
        # continue from the beginning. A good, idle member is yielded at once; the others follow.
        for at in range(start - count, start):
            member = members[at]
            _, owner = member
            grade = self.grade(owner)
            busy = None if load is None else load(member)
            if grade or busy:  # `Grade.GOOD` is 0
                worse.append((grade, busy or 0, member))
            else:
                yield member
        worse.sort(key=_GRADE_AND_LOAD)  # the sort is stable, so equal members stay in turn
        for _, _, member in worse:
            yield member

    def advance_past(self, channel: str, group: str, member: GroupMember) -> None:
        if len(self._last) >= self.TURNS_MAX and (channel, group) not in self._last:
            self._last.clear()
        self._last[channel, group] = member
