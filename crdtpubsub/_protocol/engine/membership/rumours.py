"""Accusations and refutations, spread at a constant cost for each node, as in memberlist.

A rumour goes to a few random nodes at once, and is then piggybacked on probes and acks for a while.
It is a NODES record with one of two statements about a peer T, its *subject*:

- An *accusation* of an incarnation of T: the sender's probe of T failed. The receiver probes T too,
  and spreads the accusation only if that probe fails.
- T alive with a higher incarnation, a *refutation*: T has run since it was accused, because only T
  raises its incarnation. The receiver ends its suspicion and passes the news on, so a slow T need
  not answer every node itself. A receiver that never heard the accusation only piggybacks it.
"""

from collections.abc import Sequence
from itertools import islice
from math import ceil, log10
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub._protocol.wire.messages import Accusation, Nodes
from crdtpubsub.names import NodeId

FAN_OUT: Final = 6
"""The number of nodes that get a new rumour at once."""
PIGGYBACK_MAX: Final = 8
"""The most rumours on one probe or ack."""
RETRANSMIT_MULT: Final = 4
"""A rumour is piggybacked on this many frames, times log10 of the cluster size."""


class _Rumour(Struct):
    record: Nodes
    frames_left: int


def opinion_of(peer: KnownPeer) -> Nodes:
    """Return an accusation of a peer that is suspect or down, or else a refutation."""
    if peer.state is PeerState.ALIVE:
        # `peer.incarnation` includes what other nodes have reported, so it may exceed the info's.
        return Nodes(alive=(replace(peer.info, incarnation=peer.incarnation),))
    return Nodes(accused=Accusation(peer.node, peer.incarnation))


class Rumours:
    """The rumours that this node spreads: at most one about each peer."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._to_piggyback: dict[NodeId, _Rumour] = {}  # by subject; next in turn first
        self.to_fan_out: dict[NodeId, Nodes] = {}

    def spread(self, subject: KnownPeer, *, at_once: bool) -> None:
        """Spread this node's present opinion of `subject`, in place of an earlier one.

        The rumour is always piggybacked. With `at_once`, the next `fan_out` sends it too.
        """
        self.drop(subject.node)
        record = opinion_of(subject)
        nodes = len(self._cluster.up()) + 2  # with this node, and with a subject that may be down
        frames = ceil(RETRANSMIT_MULT * log10(nodes))
        self._to_piggyback[subject.node] = _Rumour(record, frames_left=frames)
        if record.accused is not None:
            subject.on_accused()
        else:
            subject.on_refuted()
        if at_once:
            self.to_fan_out[subject.node] = record

    def drop(self, subject: NodeId) -> None:
        self._to_piggyback.pop(subject, None)
        self.to_fan_out.pop(subject, None)

    def fan_out(self, among: Sequence[NodeId]) -> None:
        """Send the new rumours to the first `FAN_OUT` of these nodes."""
        for subject, record in self.to_fan_out.items():
            if self._is_current(subject, record):
                others = [node_id for node_id in among if node_id != subject]
                self._cluster.send(others[:FAN_OUT], record)
        self.to_fan_out.clear()

    def piggyback(self, to: NodeId) -> None:
        """Add the rumours that are next in turn to a probe or an ack for `to`."""
        for subject in list(islice(self._to_piggyback, PIGGYBACK_MAX)):
            rumour = self._to_piggyback.pop(subject)
            if self._is_current(subject, rumour.record):
                self._cluster.send([to], rumour.record)
                rumour.frames_left -= 1
                if rumour.frames_left:
                    self._to_piggyback[subject] = rumour  # at the end of the queue

    def _is_current(self, subject: NodeId, record: Nodes) -> bool:
        """Return whether a rumour is still an opinion that this node gives about its subject."""
        is_alive = self._cluster.peers[subject].state is PeerState.ALIVE
        is_refutation = record.accused is None
        if is_refutation:
            return is_alive and not self._cluster.is_observer
        return not is_alive
