"""The queue groups of one scope that outlive their workers.

The rule: a group is remembered until `Config.forget_after_s` after it was last known to have a
worker. It may have workers again meanwhile. Of two expiry times the later one wins, so the tables
of two nodes merge in any order. `group_gossip.py` fills this table and replicates it.
"""

from collections.abc import Callable, Iterable
from hashlib import blake2b
from heapq import heappop, heappush, heapreplace
from math import inf

from crdtpubsub._protocol.engine.effects import Learned
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.wire.limits import GROUPS_MAX

GroupName = tuple[str, str]
"""`(channel, queue group)`."""


def hash_of(name: GroupName, person: bytes = b"") -> int:
    """Return a name's share of a checksum, which combines the shares by XOR."""
    text = "\0".join(name).encode()
    return int.from_bytes(blake2b(text, digest_size=8, person=person).digest())


class RememberedGroups:
    """Holds at most `GROUPS_MAX` groups. Beyond that, it evicts the group that expires first."""

    def __init__(
        self,
        cluster: Cluster,
        drop_routes_of: Callable[[Iterable[str]], None],
        groups_with_workers: Callable[[], Iterable[GroupName]],
    ) -> None:
        self.checksum = 0  # of the names, without their times
        self.by_channel: dict[str, dict[str, float]] = {}  # channel -> group -> monotonic expiry
        self._cluster = cluster
        self._drop_routes_of = drop_routes_of
        self._groups_with_workers = groups_with_workers
        # A heap with one item for each group. Its time is too early if the group was extended.
        self._expiries: list[tuple[float, str, str]] = []

    def of_channel(self, channel: str) -> tuple[str, ...]:
        """Return the channel's remembered groups, sorted. Some may have workers."""
        return tuple(sorted(self.by_channel.get(channel, ())))

    def names(self) -> list[GroupName]:
        return [(channel, group) for _, channel, group in self._expiries]

    def left_s(self, channel: str, group: str) -> float:
        """Return how much longer a group is remembered; 0 if it is not."""
        expires_at = self.by_channel.get(channel, {}).get(group, -inf)
        return max(expires_at - self._cluster.clock.monotonic, 0.0)

    def listing(self) -> list[tuple[str, str, float]]:
        """Return `(channel, group, seconds left)` for a closing node to save, sorted.

        The groups that still have workers are included with their whole time: their nodes may be
        closing too.
        """
        left_s = {name: self.left_s(*name) for name in self.names()}
        left_s |= dict.fromkeys(self._groups_with_workers(), self._cluster.config.forget_after_s)
        return [(*name, seconds) for name, seconds in sorted(left_s.items()) if seconds]

    def remember(self, channel: str, group: str, for_s: float) -> None:
        """Remember a group for at least this long, but never beyond `Config.forget_after_s`."""
        if for_s <= 0:
            return
        cluster = self._cluster
        expires_at = cluster.clock.monotonic + min(for_s, cluster.config.forget_after_s)
        groups = self.by_channel.setdefault(channel, {})
        if group in groups:
            groups[group] = max(groups[group], expires_at)
            return
        groups[group] = expires_at
        heappush(self._expiries, (expires_at, channel, group))
        self._on_added_or_removed(channel, group)
        while len(self._expiries) > GROUPS_MAX:
            self._forget_or_requeue_first()

    @property
    def due_at(self) -> float:
        return self._expiries[0][0] if self._expiries else inf

    def expire(self, now: float) -> None:
        while self.due_at <= now:
            self._forget_or_requeue_first()

    def _forget_or_requeue_first(self) -> None:
        queued_at, channel, group = self._expiries[0]
        groups = self.by_channel[channel]
        if groups[group] > queued_at:
            heapreplace(self._expiries, (groups[group], channel, group))
            return
        heappop(self._expiries)
        del groups[group]
        if not groups:
            del self.by_channel[channel]
        self._on_added_or_removed(channel, group)

    def _on_added_or_removed(self, channel: str, group: str) -> None:
        self.checksum ^= hash_of((channel, group))
        self._drop_routes_of([channel])
        self._cluster.out.append(Learned())

    def recover(self) -> None:
        """Recompute the heap and the checksum after an interrupt."""
        self._expiries = sorted(
            (expires_at, channel, group)
            for channel, groups in self.by_channel.items()
            for group, expires_at in groups.items()
        )
        self.checksum = 0
        for name in self.names():
            self.checksum ^= hash_of(name)
