"""Finds the local members that have a queue, in a room where most may have none.

The rule: after a join, the search visits only the members that have joined since the last search,
and those that had a queue then. So ten thousand browser tabs do not slow down a publish.
"""

from collections.abc import Iterator
from typing import Final, cast

from crdtpubsub._crdt.memberset import MemberSet

ROOMS_MAX: Final = 4096
"""The maximum number of cached results. One more clears them all."""


class LargeRooms:
    def __init__(self, members: MemberSet) -> None:
        self._members = members
        # By channel: the seq of the first join after the last search, and its result.
        self._found: dict[str, tuple[int, set[str]]] = {}

    def newest_first(self, channel: str) -> Iterator[tuple[str, int]]:
        """Return the id and the seq of each local member. The table is in the order of joins."""
        joined = self._members.clients(self._members.me, channel)
        return reversed(cast("dict[str, int]", joined).items())

    def with_queue(self, channel: str) -> set[str]:
        members = self._members
        first_new_seq, known = self._found.get(channel, (0, set()))
        found = members.clients(members.me, channel).keys() & known
        for client, seq in self.newest_first(channel):
            if seq < first_new_seq:
                break
            if members.attributes(members.me, seq).traits.has_queue:
                found.add(client)
            else:  # an earlier client with this id may have had a queue
                found.discard(client)
        if len(self._found) >= ROOMS_MAX:
            self._found.clear()
        self._found[channel] = members.next_seq, found
        return found

    def clear(self) -> None:
        self._found.clear()
