"""Rate-limited repair after frames from a peer were lost."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtpubsub.engine.membership.peers import KnownPeer
from crdtpubsub.names import NodeId

GAP_DIGEST_S: Final = 0.25
"""The minimum interval between digests to a peer whose frames were lost.

A digest of many frames may lose a frame too, which triggers a digest in return. Without a pause
that exchange never ends.
"""


class Gaps:
    """Schedules a call of `send_digest` for each peer whose frames were lost."""

    def __init__(
        self,
        peer_of: Callable[[NodeId], KnownPeer | None],
        send_digest: Callable[[KnownPeer], None],
    ) -> None:
        self._peer_of = peer_of
        self.send_digest = send_digest
        self._waiting: set[NodeId] = set()

    def record(self, peer: KnownPeer, now: float) -> None:
        self._waiting.add(peer.node)
        self.tick(now)

    def tick(self, now: float) -> None:
        """Send a digest to each waiting peer whose pause is over."""
        for node_id in sorted(self._waiting):
            peer = self._peer_of(node_id)
            if peer is None or not peer.linked:
                self._waiting.discard(node_id)  # its next link is compared anyway
            elif now >= peer.last.gap_digest_at + GAP_DIGEST_S:
                self._waiting.discard(node_id)
                peer.last.gap_digest_at = now
                self.send_digest(peer)

    def next_deadline(self) -> float:
        due = float("inf")
        for node_id in self._waiting:
            peer = self._peer_of(node_id)
            due = min(due, 0.0 if peer is None else peer.last.gap_digest_at + GAP_DIGEST_S)
        return due
