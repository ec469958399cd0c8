"""Keeps the first publications of a node whose seeds refuse connections, or do not resolve.

A seed may be restarting while its cluster runs on. So the replay log stays open until a seed has
answered, and the other nodes have had time to reconnect to it. No caller waits for that, because
this node may just as well be the first of its cluster. All times are those of `LocalClock`.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final

from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.wire.messages import ProcessInfo

REJOIN_S: Final = 10.0
"""The time for other nodes to find a restarted seed: twice the transport's longest back-off."""

SKEW_S: Final = 2.0
"""The tolerance when the start times of two hosts are compared."""


class SeedWait:
    """The configured seeds, without the nodes that local discovery finds."""

    def __init__(self, kept_s: float, now: float, process: ProcessInfo | None = None) -> None:
        self.keeping = False  # publications are kept for replay
        self._seeds: set[str] = set()
        self._own: set[str] = set()  # seeds that lead to this node
        self._refused: set[str] = set()
        self._process = process
        self._started_at = now
        self._kept_until = now + kept_s
        self._rejoined_at = inf  # finite once a seed has answered

    def set_seeds(self, seeds: Iterable[str], own_endpoint: str) -> None:
        self._seeds = set(seeds)
        self._refused &= self._seeds
        self.found_self(own_endpoint)

    def found_self(self, endpoint: str) -> None:
        if endpoint in self._seeds:
            self._own.add(endpoint)

    def refused(self, endpoint: str) -> None:
        if endpoint in self._seeds:
            self._refused.add(endpoint)

    def answered(self, endpoint: str, now: float, *, first_dial: bool) -> bool:
        """Handle a WELCOME; return whether it is the one that publications were kept for."""
        if endpoint not in self._seeds or self._rejoined_at < inf:
            return False
        self._rejoined_at = now if first_dial else now + REJOIN_S
        if self.keeping:
            self._kept_until = self._rejoined_at
        return self.keeping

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
        later_s = (theirs.started_ms - mine.started_ms) / 1000
        if theirs.host == mine.host:
            return later_s > 0
        # A start in the future shows that the clocks differ, and proves nothing.
        return (0 if refused else SKEW_S) < later_s < now - self._started_at + SKEW_S
