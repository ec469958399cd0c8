"""Following single channels: who of other nodes is in them, and who wants to know of mine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import Final

from crdtpubsub.crdt.delta import Change, Delta
from crdtpubsub.crdt.followed import Followed, narrowed, parts_of, tally_of
from crdtpubsub.crdt.intervals import EMPTY, Ranges, top, union
from crdtpubsub.crdt.memberset import MemberSet
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import DigestEntry, Follow, Members

__all__ = ["FOLLOWED_S", "REPEAT_S", "Followers", "Follows"]

FOLLOWED_S: Final = 60.0
"""A channel is followed so long after its last use, and an owner tells of it so long after it was
last asked to."""

REPEAT_S: Final = 20.0
"""Owners are asked again after this, in case something was lost."""

ANSWER_S: Final = 0.5
"""And an owner that has not answered after this."""

_NEVER: Final = float("inf")


@dataclass(slots=True)
class _Follow:
    """One followed channel."""

    until: float
    ask_at: dict[NodeId, float] = field(default_factory=dict)
    answered: set[NodeId] = field(default_factory=set)
    complete: bool = False


class Follows:
    """The channels that this node follows."""

    def __init__(
        self,
        scope: str,
        members: Followed,
        owners_of: Callable[[str], Iterable[NodeId]],
        send: Callable[[NodeId, Follow], None],
    ) -> None:
        """`scope` is the second name of the scope; `owners_of` tells whom to ask of a channel."""
        self._scope = scope
        self._members = members
        self._owners_of = owners_of
        self._send = send
        self._follows: dict[str, _Follow] = {}
        self._due: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []  # the same; what differs from it is void

    def __bool__(self) -> bool:
        return bool(self._follows)

    def __contains__(self, channel: str) -> bool:
        return channel in self._follows

    def __iter__(self) -> Iterator[str]:
        return iter([*self._follows])

    def follow(self, channel: str, now: float) -> None:
        """Follow that channel from now on, or for longer."""
        if (follow := self._follows.get(channel)) is not None:
            follow.until = now + FOLLOWED_S
            return
        self._members.sweep_ended()
        self._follows[channel] = _Follow(now + FOLLOWED_S)
        self._ask(channel, now)

    def complete(self, channel: str) -> bool:
        """Return whether it is followed, and all of its owners had answered at one moment.

        Owners whose first client joins later tell of it as they tell of any change.
        """
        if (follow := self._follows.get(channel)) is None:
            return False
        if not follow.complete:
            follow.complete = all(map(follow.answered.__contains__, self._owners_of(channel)))
        return follow.complete

    def recover(self, *, anew: bool) -> None:
        """Something broke in: ask all owners again; `anew`: for all of their members."""
        self._due = dict.fromkeys(self._follows, 0.0)
        self._heap = [(0.0, channel) for channel in self._due]
        for follow in self._follows.values():
            follow.ask_at.clear()
            if anew:
                follow.answered.clear()

    def look_again(self, channels: Iterable[str], owner: NodeId | None = None) -> None:
        """Their owners may be others now; that one is asked again in any case."""
        for channel in channels:
            if (follow := self._follows.get(channel)) is not None:
                if owner is not None:
                    follow.ask_at.pop(owner, None)
                self._put(channel, 0.0)

    def forget(self, owner: NodeId) -> None:
        """That node has no members any more."""
        for follow in self._follows.values():
            follow.ask_at.pop(owner, None)
            follow.answered.discard(owner)

    def take(self, told: Members, sender: NodeId, now: float) -> Change | None:
        """Take in what an owner tells of its members."""
        follow, delta = self._follows.get(told.channel), told.delta
        if follow is None or delta.owner != sender:
            return None
        known = self._members.known(told.channel, sender)
        complete = not delta.ranges or delta.ranges[0] <= top(known)
        change = self._members.merge_in(told.channel, delta)
        if not complete:  # something before it was lost
            self.look_again((told.channel,), sender)
        elif not told.more:
            follow.answered.add(sender)
            follow.ask_at[sender] = now + REPEAT_S
        return change

    # ---------------------------------------------------------------- time

    def next_deadline(self) -> float:
        """Return when `tick` has something to do."""
        heap = self._heap
        while heap and self._due.get(heap[0][1]) != heap[0][0]:
            heappop(heap)
        return heap[0][0] if heap else _NEVER

    def tick(self, now: float, wanted: Callable[[str], bool]) -> list[str]:
        """Ask whom to ask; return the channels that are followed no longer."""
        ended: list[str] = []
        while self.next_deadline() <= now:
            _, channel = heappop(self._heap)
            del self._due[channel]
            follow = self._follows[channel]
            if now >= follow.until:
                if not wanted(channel):
                    del self._follows[channel]
                    self._members.end_channel(channel)
                    ended.append(channel)
                    continue
                follow.until = now + FOLLOWED_S
            self._ask(channel, now)
        return ended

    def _ask(self, channel: str, now: float) -> None:
        follow = self._follows[channel]
        due = follow.until
        for owner in sorted(self._owners_of(channel)):
            ask_at = follow.ask_at.get(owner, 0.0)
            if now >= ask_at:
                self._send(owner, Follow(self._scope, channel, self._row(channel, owner)))
                pause_s = REPEAT_S if owner in follow.answered else ANSWER_S
                ask_at = follow.ask_at[owner] = now + pause_s
            due = min(due, ask_at)
        self._put(channel, due)

    def _row(self, channel: str, owner: NodeId) -> DigestEntry:
        """Return what is known without a gap: the owner goes on from there."""
        known = self._members.known(channel, owner)
        ranges = known[:2] if known[:1] == (1,) else EMPTY
        return DigestEntry(
            owner, ranges, *tally_of(self._members.hold(owner), channel, top(ranges))
        )

    def _put(self, channel: str, at: float) -> None:
        if self._due.get(channel) != at:
            self._due[channel] = at
            heappush(self._heap, (at, channel))
        if len(self._heap) > 2 * len(self._due) + 16:
            self._heap = [(at, name) for name, at in self._due.items()]
            heapify(self._heap)


class Followers:
    """Who follows channels of this node, and what they are to be told."""

    def __init__(
        self,
        scope: str,
        members: MemberSet,
        part: int,
        send: Callable[[Iterable[NodeId], Members], None],
    ) -> None:
        """`scope` is the second name of the scope; a message has `part` members at most."""
        self._scope = scope
        self._members = members
        self._part = part
        self._send = send
        self._until: dict[str, dict[NodeId, float]] = {}
        self._told: dict[str, int] = {}  # followers know what became of all joins below this one
        self._lists: deque[tuple[NodeId, str, Iterator[tuple[Delta, bool]]]] = deque()

    def __bool__(self) -> bool:
        return bool(self._until)

    def take(self, asked: Follow, sender: NodeId, now: float) -> None:
        """Somebody follows a channel: tell it what it lacks."""
        channel, members, row = asked.channel, self._members, asked.row
        if channel not in self._until:
            self._told[channel] = members.next_seq
        self._until.setdefault(channel, {})[sender] = now + FOLLOWED_S
        held = members.hold(members.me)
        first = row.ranges[1] if len(row.ranges) == 2 and row.ranges[0] == 1 else 1
        if first > members.next_seq or tally_of(held, channel, first) != (row.count, row.sum):
            first = 1  # something that it knows is not so
        self._lists = deque([one for one in self._lists if one[:2] != (sender, channel)])
        parts = parts_of(held, channel, first, members.next_seq, self._part)
        self._lists.appendleft((sender, channel, parts))
        self.work()

    def recover(self) -> None:
        """Something broke in: tell all followers everything once more."""
        members, self._lists = self._members, deque()
        held = members.hold(members.me)
        for channel, followers in self._until.items():
            self._told[channel] = members.next_seq
            for node_id in followers:
                parts = parts_of(held, channel, 1, members.next_seq, self._part)
                self._lists.append((node_id, channel, parts))

    @property
    def busy(self) -> bool:
        """Whether `work` has something to do."""
        return bool(self._lists)

    def work(self) -> None:
        """Tell one part of a list."""
        peer, channel, parts = self._lists.popleft()
        delta, more = next(parts)
        self._send([peer], Members(self._scope, channel, delta, more))
        if more:
            self._lists.append((peer, channel, parts))

    def tell(self, touched: Container[str], changed: Ranges, now: float) -> None:
        """Members in these channels came and went, by these births: tell who follows them."""
        beyond, news = self._members.next_seq, None
        for channel in [channel for channel in self._until if channel in touched]:
            followers = self._until[channel]
            for node_id in [node_id for node_id, until in followers.items() if now >= until]:
                del followers[node_id]
            if not followers:
                self._drop(channel)
                continue
            if news is None:
                news = self._members.delta(self._members.me, changed)
            # What joined since the last time and is not in `changed` is in other channels.
            first, self._told[channel] = self._told[channel], beyond
            ranges = union(news.ranges, (first, beyond) if first < beyond else EMPTY)
            self._send(followers, Members(self._scope, channel, narrowed(news, channel, ranges)))

    def forget(self, peer: NodeId) -> None:
        """That node follows nothing any more."""
        self._lists = deque([one for one in self._lists if one[0] != peer])
        for channel, followers in [*self._until.items()]:
            followers.pop(peer, None)
            if not followers:
                self._drop(channel)

    def _drop(self, channel: str) -> None:
        del self._until[channel], self._told[channel]
