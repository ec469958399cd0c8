"""Warns if this node may restore lasting channels that were deleted while it was absent.

The other nodes forget a creator `forget_after_s` after its last deletion. A peer that lacks a
creator has then either forgotten it, or is new and has yet to learn it. Nothing proves which, so
the channels are restored in both cases, and the times below only decide whether to warn.

A node that has all creators of a peer is no longer new: it adopts that peer's *open time*. So a
rolling restart does not suppress the warning. The time travels in the reply to a fetch, and in the
summary, for a new node that has nothing to fetch.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from crdtpubsub._protocol.engine.lasting.store import LastingStore
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.wire.messages import NO_LASTING, Creators, Summary
from crdtpubsub.names import NodeId

LEARNING_MS: Final = 30_000
"""A peer with a longer open time has had the time to learn all creators."""


class Absence:
    def __init__(self, store: LastingStore, cluster: Cluster) -> None:
        self._store = store
        self._cluster = cluster
        self._ran_at = cluster.clock.monotonic
        self._was_absent = False

    def check_for_pause(self) -> None:
        now = self._cluster.clock.monotonic
        if now - self._ran_at >= self._cluster.config.forget_after_s:
            self.on_cut_off()
        self._ran_at = now

    def on_cut_off(self) -> None:
        self._was_absent = self._store.members.count_channels() > 0

    def on_equal_root(self) -> None:
        # After a pause, the first frames may be as old as the pause.
        if not self._cluster.clock.recent_pause_s:
            self._was_absent = False

    def with_open_time(self, summary: Summary) -> Summary:
        """A scope that has never had a creator has forgotten none, so it sends no time."""
        if self._store.has_history:
            return replace(summary, open_ms=self._store.open_ms())
        return summary

    def on_summary(self, summary: Summary) -> None:
        if summary.open_ms and summary.lasting in (NO_LASTING, self._store.root()):
            self._store.adopt_open_time(summary.open_ms / 1000)

    def on_request(self, peer: NodeId, request: Creators) -> None:
        """Warn if the peer is about to fetch channels whose deletion it may have forgotten."""
        self.check_for_pause()
        forget_after_s = self._cluster.config.forget_after_s
        known = {row.entry.owner for row in request.rows}
        unknown = [row for row in self._store.rows() if row.entry.owner not in known]
        if self._was_absent:
            doubtful = unknown
        elif request.open_ms >= min(LEARNING_MS, 1000 * forget_after_s):
            doubtful = [row for row in unknown if row.age_ms >= 1000 * forget_after_s]
        else:
            doubtful = []
        if channels := self._store.members.names(row.entry.owner for row in doubtful):
            self._was_absent = False
            text = (
                f"{self._cluster.peers[peer].name} lacks {len(channels)} lasting channel(s) of "
                f"scope {self._store.scope!r}, such as {min(channels)!r}, and gets them from this "
                f"node; any that were deleted over {forget_after_s:g} s ago (Config.forget_after_s)"
                ", while this node was absent, must be deleted again"
            )
            self._cluster.report("lasting_restored", text, subject=self._store.scope)
