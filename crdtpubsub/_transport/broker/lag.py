"""How slowly the broker answers at present. No I/O, and no clock.

The rule: a slow broker is not a dead one. A node retries in two ways when it gets no answer: it
reconnects, and it repeats its *roll call*, the message with which it asks all nodes for their list.
Both are more work for the broker, so nodes that retry after a fixed time keep it overloaded.

A node therefore estimates the *lag*, the time that the broker takes to answer, and waits longer
while that is high. While the broker answers promptly, the waits stay short, and a node notices a
dead server within `PATIENCE_MIN_S`.

Nor is a distant broker a slow one. The shortest of the recent pings is the *round trip*, which
load does not lengthen. It gives this node's *reconnect time*: see
`_protocol/engine/membership/reconnect_times.py`.
"""

from typing import Final
from zlib import crc32

from crdtpubsub._protocol.engine.membership.round_trips import RoundTrips
from crdtpubsub._protocol.trips import BROKER_LOGIN_TRIPS_MAX, BROKER_REJOIN_TRIPS
from crdtpubsub.names import NodeId

PATIENCE_MIN_S: Final = 4.0
"""A server that does not answer for this long is given up, as after a half-open connection."""
MARGIN: Final = 4
"""A slow server is given up after this many times its lag."""
LAG_MAX_S: Final = 8.0
"""A higher lag lengthens the waits no further."""
UNANSWERED_LAG_MAX_S: Final = 4.0
"""Timeouts without any answer raise the lag only this far. The server may hang for good, and the
node must soon reconnect if its host name has moved to another server."""
DECAY: Final = 0.75
"""The share of the lag that remains after a prompt answer."""
RETRY_S: Final = 0.2
RETRY_JITTER: Final = (0.6, 1.4)
"""The pause between two attempts to connect, and the range of its random factor. Peers hide an
absent node after 2 s. With a pause below 0.3 s, a node is back in time after an outage of 1.5 s."""
RETRY_SLOW_S: Final = 1.0
"""The pause grows with the lag, but only this far. If a node reconnected seconds after its peers,
they would hide it."""
CALL_PER_NODE_S: Final = 0.001
"""The time that the broker needs to forward a roll call to one node. Each call that this node
receives adds that time to the lag, once for every node. So when many nodes start at once, the
estimate rises before any answer is late."""
NEAR_S: Final = 0.02
"""The ordinary waits have room for a login with a round trip below this."""
FAR_S: Final = 0.5
"""A ping that takes longer shows load, and says nothing about the distance."""

_BROKER: Final = NodeId("broker")


class BrokerLag:
    """Estimates the lag, and derives the timeouts."""

    def __init__(self, node_id: str) -> None:
        self._lag_s = 0.0
        self._round_trips = RoundTrips()
        self._login_s = 0.0  # the duration of the last login
        self._jitter = 1 + crc32(node_id.encode()) / 2**33  # from 1 to 1.5

    @property
    def expected_s(self) -> float:
        """How long an answer may take. The jitter keeps the nodes from retrying together."""
        return min(self._lag_s, LAG_MAX_S) * self._jitter

    @property
    def patience_s(self) -> float:
        """The silence after which the server is given up."""
        return max(PATIENCE_MIN_S, MARGIN * self.expected_s)

    @property
    def retry_s(self) -> float:
        """The pause between two attempts to connect. Only load lengthens it, not distance."""
        load_s = self.expected_s - self.reconnect_s * self._jitter
        return min(max(RETRY_S, load_s), RETRY_SLOW_S)

    @property
    def round_trip_s(self) -> float:
        return self._round_trips.to(_BROKER)

    @property
    def reconnect_s(self) -> float:
        """How much longer than a near node this one needs to reconnect after an outage."""
        round_trip_s = self.round_trip_s
        if round_trip_s < NEAR_S:
            return 0.0
        login_s = min(self._login_s, BROKER_LOGIN_TRIPS_MAX * round_trip_s)
        return login_s + BROKER_REJOIN_TRIPS * round_trip_s

    def on_ping(self, took_s: float, now: float) -> None:
        if took_s <= FAR_S:
            self._round_trips.record(_BROKER, took_s, now)

    def on_login(self, took_s: float) -> None:
        self._login_s = took_s

    def on_answer(self, took_s: float) -> None:
        """Raise the lag at once after a slow answer, and lower it gradually after a prompt one."""
        self._lag_s = max(took_s, DECAY * min(self._lag_s, LAG_MAX_S))

    def on_call(self, nodes: int) -> None:
        """Raise the lag because another node has sent a roll call, to this many nodes."""
        self._lag_s += CALL_PER_NODE_S * nodes

    def on_timeout(self) -> None:
        """Double the lag, up to `UNANSWERED_LAG_MAX_S`, so that the next attempt waits longer."""
        # Start from at least `PATIENCE_MIN_S / MARGIN`, the lag that matches the shortest patience.
        doubled_s = 2 * max(self._lag_s, PATIENCE_MIN_S / MARGIN)
        self._lag_s = max(self._lag_s, min(doubled_s, UNANSWERED_LAG_MAX_S))
