"""Interfaces of the engine components that observe peers and links."""

from __future__ import annotations

from typing import Protocol

from crdtpubsub.engine.effects import Cause
from crdtpubsub.engine.membership.peers import Peer
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import NodeInfo

__all__ = ["LinkObserver", "MembershipObserver"]


class MembershipObserver(Protocol):
    """The part that keeps the members of peers: `Replication`."""

    def admitted(self, peer: Peer) -> None:
        """A peer was admitted; its members are visible from now on."""

    def state_changed(self, peer: Peer, *, was_up: bool, cause: Cause) -> None:
        """The state of a peer changed; its members may be visible now, or hidden."""

    def link_changed(self, peer: Peer, now: float) -> None:
        """The link to a peer came up, or broke."""

    def info_changed(self, peer: Peer, old: NodeInfo, now: float) -> None:
        """A peer announced new node info."""

    def purged(self, node_id: NodeId, cause: Cause) -> None:
        """A node is forgotten, as if it had never been met."""


class LinkObserver(Protocol):
    """A part that waits for answers of peers: probes and confirmed messages."""

    def link_changed(self, peer: Peer, now: float) -> None:
        """The link to a peer came up, or broke."""

    def replaced(self, node_id: NodeId) -> None:
        """Another process answers at the endpoint of a node."""

    def purged(self, node_id: NodeId, cause: Cause) -> None:
        """A node is forgotten, as if it had never been met."""
