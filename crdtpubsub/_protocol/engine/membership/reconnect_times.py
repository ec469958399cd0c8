"""How much longer distant nodes need to reconnect after they have lost the broker.

A login takes 5 to 20 round trips, whereas the waits for a node that reconnects suit a near broker.
So each of these waits is longer by the node's *reconnect time*. A distant node measures its own
(`_transport/broker/lag.py`), and announces it to the others (`_transport/broker/roster.py`). That
of a near node is 0.

The I/O thread changes this table without the node's lock. Each read is a single step.
"""

from typing import Final


class ReconnectTimes:
    MAX_S: Final = 10.0

    def __init__(self) -> None:
        self.longest_s = 0.0
        self._seconds: dict[str, float] = {}  # by endpoint, of this node too
        self._relayed_s = 0.0  # the longest one that a peer knew when this node started

    def __len__(self) -> int:
        return len(self._seconds)

    def of(self, endpoint: str) -> float:
        return self._seconds.get(endpoint, 0.0)

    @property
    def of_absent_stranger_s(self) -> float:
        """The time to assume for a node that has been absent since this one started."""
        return max(self.longest_s, self._relayed_s)

    def on_relayed(self, longest_s: float) -> None:
        self._relayed_s = max(self._relayed_s, min(longest_s, self.MAX_S))

    def record(self, endpoint: str, reconnect_s: float) -> None:
        self._seconds[endpoint] = min(reconnect_s, self.MAX_S)
        self.longest_s = max(self._seconds.values())

    def forget(self, endpoint: str) -> None:
        if self._seconds.pop(endpoint, None):
            self.longest_s = max(self._seconds.values(), default=0.0)
