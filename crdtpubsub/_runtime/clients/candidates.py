"""The elections in which this node has a candidate, for its metrics.

The node reports one gauge for each election in a `StatsReply`, which is its answer to a peer that
asks for statistics. For example, `{"election:cron": LEADS}`.
"""

from collections.abc import Callable, Mapping
from typing import Final

ELECTION_PREFIX: Final = "election:"
"""The channel of an election begins with this prefix. The gauge is named after the channel."""

STANDS: Final = 1
LEADS: Final = 2
"""The values of a gauge: this node is only a candidate, or it is the leader. Neither is 0, because
a `StatsReply` omits the gauges that are 0."""

REPORTED_MAX: Final = 256
"""The most elections that a node reports: half of the gauges that a `StatsReply` can have."""


class Candidates:
    """The candidates of one node. Takes no lock: each change is one operation on a dict.

    A candidate is identified by its function `leads`, which returns whether it is the leader.
    """

    def __init__(self) -> None:
        self._channels: dict[Callable[[], object], str] = {}

    def add(self, leads: Callable[[], object], channel: str) -> None:
        self._channels[leads] = channel

    def discard(self, leads: Callable[[], object]) -> None:
        self._channels.pop(leads, None)

    def gauges(self) -> dict[str, int]:
        """Return a gauge for each election. If there are too many, prefer those led here."""
        candidates = self._channels.copy()
        led = {channel for leads, channel in candidates.items() if leads()}
        not_led = set(candidates.values()) - led
        reported = (sorted(led) + sorted(not_led))[:REPORTED_MAX]
        return {channel: LEADS if channel in led else STANDS for channel in reported}


def leaderships(gauges: Mapping[str, int]) -> dict[str, bool]:
    """Return whether a node leads, by the name of each election among its gauges."""
    elections = [name for name in gauges if name.startswith(ELECTION_PREFIX)]
    return {name.removeprefix(ELECTION_PREFIX): gauges[name] == LEADS for name in elections}
