"""How far away each peer is: the shortest of its recent round trips.

Load and pauses only lengthen a round trip, so the shortest one shows the distance. A wait for an
answer adds that to its limit, and only the delay beyond it is a sign of load. Times are monotonic,
because an overloaded node's `LocalClock` would make its peers look closer.
"""

from typing import Final

from msgspec import Struct

from crdtpubsub._protocol.trips import RECONNECT_TRIPS
from crdtpubsub.names import NodeId

ROUND_TRIP_MAX_S: Final = 1.0
"""No peer counts as farther away. Two nodes that are each 300 ms from their broker need 0.6 s."""

RECONNECT_MAX_S: Final = 3.0

WINDOW_S: Final = 60.0
"""A round trip counts in its own window and in the next, so a longer route is noticed."""


class _Window(Struct):
    began_at: float
    shortest_s: float


def _reconnect_s(round_trip_s: float) -> float:
    return min(RECONNECT_TRIPS * round_trip_s, RECONNECT_MAX_S)


class RoundTrips:
    def __init__(self) -> None:
        self._shortest_s: dict[NodeId, float] = {}
        self._windows: dict[NodeId, _Window] = {}
        self._longest_s = 0.0

    def to(self, node_id: NodeId) -> float:
        """Return the round trip to a peer, or 0 if none was measured."""
        return self._shortest_s.get(node_id, 0.0)

    def reconnect_s(self, node_id: NodeId) -> float:
        """Return how much longer than on one host a peer takes to answer after a broken link."""
        return _reconnect_s(self.to(node_id))

    def longest_reconnect_s(self) -> float:
        """Return `reconnect_s` of the farthest peer."""
        return _reconnect_s(self._longest_s)

    def longest_s(self) -> float:
        """Return the round trip to the farthest peer, or 0 without peers. Needs no lock."""
        return self._longest_s

    def record(self, node_id: NodeId, took_s: float, now: float) -> float:
        """Record an answer after `took_s`, which may include any delay; return the round trip."""
        took_s = min(took_s, ROUND_TRIP_MAX_S)
        window = self._windows.get(node_id)
        if window is None or now >= window.began_at + WINDOW_S:
            earlier_s = took_s if window is None else window.shortest_s
            self._shortest_s[node_id] = min(earlier_s, took_s)
            self._windows[node_id] = _Window(now, took_s)
            self._update_longest()
        elif took_s < window.shortest_s:
            self._shortest_s[node_id] = min(self._shortest_s[node_id], took_s)
            window.shortest_s = took_s
            self._update_longest()
        return self._shortest_s[node_id]

    def forget(self, node_id: NodeId) -> None:
        self._windows.pop(node_id, None)
        self._shortest_s.pop(node_id, None)
        self._update_longest()

    def _update_longest(self) -> None:
        self._longest_s = max(self._shortest_s.values(), default=0.0)
