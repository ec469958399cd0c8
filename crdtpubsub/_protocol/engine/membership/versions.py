"""Refuses the nodes of this cluster that have another wire version. Nothing is negotiated.

Such a node can read only the start of a HELLO. So this node answers its HELLO by dialling it, and
the HELLO on that link causes the same refusal there.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.doubts import dial_of
from crdtpubsub._protocol.engine.membership.handshake import Handshake
from crdtpubsub._protocol.wire.messages import WIRE_VERSION, Introduction
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.errors import ConfigError
from crdtpubsub.names import NodeId

REPEAT_S: Final = 60.0
"""The shortest interval between two refusals of one node. It exceeds the trial of a link, so two
nodes do not keep dialling each other in answer."""


class Versions:
    def __init__(self, cluster: Cluster, handshake: Handshake) -> None:
        self._cluster = cluster
        self._handshake = handshake
        self._refused_at: dict[NodeId, float] = {}
        self._has_met = False
        self._refused_at_start: dict[str, None] = {}  # by endpoint

    def refuse(self, other: Introduction, now: float) -> None:
        """Handle a HELLO of another version."""
        cluster = self._cluster
        reason = _describe(other)
        if now >= self._refused_at.get(other.node, -inf) + REPEAT_S:
            put_bounded(self._refused_at, other.node, now, cluster.config.peers_max)
            cluster.report("other_version", reason, subject=other.endpoint)
            self._handshake.dial_back(other.node, other.endpoint, now)
        link = cluster.links.get(other.endpoint)
        if link is None or link.up:
            return
        link.on_other_version(reason)
        dial = dial_of(other.endpoint)
        is_starting = not self._has_met and cluster.doubts.get(dial) is not None
        if is_starting:
            put_bounded(self._refused_at_start, other.endpoint, None, cluster.config.peers_max)
        if link.connected:  # this node's HELLO is on its way, and no WELCOME will follow
            cluster.doubts.stop_waiting(dial)

    def obstacles(self) -> list[str]:
        """Describe the nodes that this one has refused while it was starting, and that still run.

        A new node would take its part of a split cluster for the whole. But a newcomer of another
        version must not make the calls of the running nodes fail.
        """
        links = filter(None, map(self._cluster.links.get, self._refused_at_start))
        return [link.other_version for link in links if link.other_version]

    def check(self) -> None:
        """Raise `ConfigError` for the first of the `obstacles`."""
        if obstacles := self.obstacles():
            raise ConfigError(obstacles[0])

    def on_met(self) -> None:
        """End the start: `met` has returned, with an answer from each node that it has dialled."""
        self._has_met = True
        self._refused_at_start.clear()


def _describe(other: Introduction) -> str:
    age = "a later" if other.version > WIRE_VERSION else "an earlier"
    return (
        f"refused node {other.name} at {other.endpoint}, which runs {age} release of crdtpubsub: "
        f"its wire version is {other.version}, and that of this node {WIRE_VERSION}; "
        "stop all nodes, and then start all with one release"
    )
