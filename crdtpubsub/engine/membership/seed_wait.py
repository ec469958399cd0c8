"""What a starting node assumes while no seed has introduced it to the cluster.

A seed may be restarting while its cluster runs on. So the replay log stays open until a seed has
answered, and the other nodes have had time to reconnect to it. No caller waits for that, because
this node may just as well be the first of its cluster.

If this node is that seed, it has nobody to dial: callers wait `RETURN_S` for the others to dial it.
All times are those of `LocalClock`.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.wire.messages import ProcessInfo

REJOIN_S: Final = 10.0
"""The time for other nodes to find a restarted seed: twice the back-off of earlier releases."""

RETURN_S: Final = 0.4
"""Callers on a seed wait this long for its cluster: twice the transport's back-off towards seeds,
and less than a subscriber waits for a peer."""

SKEW_S: Final = 2.0
"""The tolerance when the start times of two hosts are compared."""


class SeedWait:
    """The configured seeds, without the nodes that local discovery finds."""

    def __init__(
        self,
        kept_s: float,
        now: float,
        process: ProcessInfo | None = None,
        *,
        has_siblings: bool = False,
    ) -> None:
        """With `has_siblings`, other workers share a range of ports that begins at a seed's."""
        self.keeping = False  # publications are kept for replay
        self.started_at = now
        self._seeds: set[str] = set()
        self._own: set[str] = set()  # seeds that lead to this node
        self._refused: set[str] = set()
        self._process = process
        self._has_siblings = has_siblings
        self._kept_until = now + kept_s
        self._returns_until = now + kept_s  # over once a seed that knows the cluster has answered
        self._rejoined_at = inf  # finite once a seed has answered

    def set_seeds(self, seeds: Iterable[str], own_endpoint: str) -> None:
        self._seeds = set(seeds)
        self._refused &= self._seeds
        self.found_self(own_endpoint)

    def is_seed(self, endpoint: str) -> bool:
        return endpoint in self._seeds

    def found_self(self, endpoint: str) -> None:
        if endpoint in self._seeds:
            self._own.add(endpoint)

    def refused(self, endpoint: str) -> None:
        if endpoint in self._seeds:
            self._refused.add(endpoint)

    def answered(self, endpoint: str, now: float, *, first_dial: bool) -> bool:
        """Handle a WELCOME; return whether it is the one that publications were kept for."""
        return endpoint in self._seeds and self.found_cluster(now, first_dial=first_dial)

    def found_cluster(self, now: float, *, first_dial: bool) -> bool:
        if self._rejoined_at < inf:
            return False
        self._rejoined_at = now if first_dial else now + REJOIN_S
        if self.keeping:
            self._kept_until = self._rejoined_at
        return self.keeping

    def introduced(self, endpoint: str, process: ProcessInfo | None) -> None:
        """Handle a WELCOME. A seed that has just started itself cannot name the cluster yet."""
        later_s = self._started_later_s(process)
        if endpoint in self._seeds and (later_s is None or later_s < -RETURN_S):
            self._returns_until = -inf

    def expects_returns(self, now: float) -> bool:
        """Return whether running nodes may be dialling this node, or its sibling, as their seed."""
        return now < self._returns_until and (self._has_siblings or bool(self._own))

    def has_returned(self, peer: Peer, now: float) -> bool:
        """Return whether a new peer is such a node."""
        return self.expects_returns(now) and (self._started_later_s(peer.process) or 0) < -SKEW_S

    def update(self, now: float) -> bool:
        """Set `keeping`, and return whether it has changed."""
        before, self.keeping = self.keeping, now < self._kept_until and self.is_open(now)
        return self.keeping != before

    def is_open(self, now: float) -> bool:
        """Return whether the seeds may still lead to nodes that ran before this one."""
        return now < self._rejoined_at and not self._seeds <= self._own

    def unreached(self) -> list[str]:
        """Return the seeds, unless one of them has answered or is this node."""
        return [] if self._own or self._rejoined_at < inf else sorted(self._seeds)

    def is_newer(self, peer: Peer, now: float) -> bool:
        """Return whether a peer has started after this node, so that it is owed no replay."""
        mine, theirs, refused = self._process, peer.process, peer.endpoint in self._refused
        if mine is None or theirs is None:
            return refused
        later_s = _between_starts_s(mine, theirs)
        if theirs.host == mine.host:
            return later_s > 0
        # A start in the future shows that the clocks differ, and proves nothing.
        return (0 if refused else SKEW_S) < later_s < now - self.started_at + SKEW_S

    def _started_later_s(self, theirs: ProcessInfo | None) -> float | None:
        mine = self._process
        return None if mine is None or theirs is None else _between_starts_s(mine, theirs)


def _between_starts_s(first: ProcessInfo, second: ProcessInfo) -> float:
    return (second.started_ms - first.started_ms) / 1000
