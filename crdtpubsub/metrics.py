"""The counters of a node for Prometheus. Install them with `pip install 'crdtpubsub[metrics]'`.

```
from prometheus_client import REGISTRY, start_http_server
REGISTRY.register(NodeCollector(node))
start_http_server(9000, addr="127.0.0.1")
```

Names follow the rules of Prometheus: `crdtpubsub_..._total` for a number that only grows, and bytes
for sizes. No label names a channel, a client or a peer, so the number of series does not grow with
the cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from crdtpubsub.api.node import Node
from crdtpubsub.api.sync import SyncNode
from crdtpubsub.api.types import Stats
from crdtpubsub.errors import ClosedError, ForkedError

try:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ImportError(
        "crdtpubsub.metrics needs prometheus-client: pip install 'crdtpubsub[metrics]'"
    ) from error

__all__ = ["NodeCollector"]

GAUGES: Final = {
    "outbox_bytes": "Bytes queued for peers; a message for several peers counts once for each.",
    "outboxes_bytes": "Bytes of memory that the queues for peers take; each message counts once.",
    "publications_held": "Messages held for peers without a connection, counted once for each.",
    "mailbox_bytes": "Bytes of messages that clients of this node have not read yet.",
}
"""The counters of `Stats` that rise and fall."""

COUNTERS: Final = {
    "publications": ("publications", "Messages published by this node."),
    "publications_sent": (
        "publications_sent",
        "Messages sent to peers; a message for several peers counts once for each.",
    ),
    "publications_resent": (
        "publications_resent",
        "Messages sent again after a lost frame or a broken connection.",
    ),
    "publications_acknowledged": (
        "publications_acknowledged",
        "Messages sent to peers and acknowledged by them.",
    ),
    "publications_unsent": (
        "publications_unsent",
        "Messages lost because they were still queued or held here when their peer was given up.",
    ),
    "publications_unacknowledged": (
        "publications_unacknowledged",
        "Messages on the way when their peer was given up; they may have arrived.",
    ),
    "publications_refused": (
        "publications_refused",
        "Messages not queued for a peer, because it has no link or reads too slowly.",
    ),
    "publications_received": ("publications_received", "Messages received from peers."),
    "publications_lost": (
        "publications_lost",
        "Messages that peers sent or held for this node and that never arrived.",
    ),
    "gaps_signalled": (
        "gaps_signalled",
        "Times that this node may have missed messages, and called on_gap of its clients.",
    ),
    "delivered": ("messages_delivered", "Messages put into the queues of clients of this node."),
    "mailbox_dropped": (
        "messages_dropped",
        "Messages dropped because the queue of a client of this node was full.",
    ),
    "expired": (
        "messages_expired",
        "Messages dropped because they were older than max_age_s.",
    ),
    "confirmed": (
        "confirmed_publications",
        "Messages published or sent by this node with confirm=.",
    ),
    "dropped_publications": (
        "outbox_dropped_publications",
        "Messages dropped from the queue for a peer, because it was full or the connection broke.",
    ),
    "dropped_gossip": (
        "outbox_dropped_gossip",
        "Membership changes dropped from a full queue for a peer; they are repaired later.",
    ),
    "frames": ("frames_received", "Frames received and decoded."),
    "frames_malformed": ("frames_malformed", "Frames received and dropped as malformed."),
    "records_unknown": (
        "records_unknown",
        "Records received and skipped, because only newer versions know their kind.",
    ),
    "internal_errors": (
        "internal_errors",
        "Errors of this library; each dropped one item of work, and the log has the traceback.",
    ),
    "watch_resyncs": (
        "watch_resyncs",
        "Readers of watch() that were too slow and got a fresh snapshot.",
    ),
    "transport_frames_out": ("frames_sent", "Frames handed to ZeroMQ."),
    "transport_bytes_out": ("sent_bytes", "Bytes handed to ZeroMQ."),
    "transport_bytes_in": ("received_bytes", "Bytes received from ZeroMQ."),
    "transport_strangers_refused": (
        "strangers_refused",
        "Incoming connections refused, because their secret is wrong or missing.",
    ),
}
"""Counter of `Stats` -> the name of its metric, without prefix and suffix, and the help text."""

REST: Final = "All other counters of this node, by their names in Stats.counters."


class NodeCollector(Collector):
    """Export the counters of one node: `registry.register(NodeCollector(node))`.

    Each scrape takes one snapshot (`Node.stats`), so all values of a scrape are of the same moment.
    The collector can be used from any thread. A node that is not started yet, or is closed, is not
    an error: the only metric is then `crdtpubsub_running 0`. Each node of a process needs a
    registry of its own.
    """

    def __init__(self, node: Node | SyncNode) -> None:
        """Create the collector; it keeps the node alive.

        Args:
            node: the node, which need not be started yet.
        """
        self._node = node

    def describe(self) -> list[Metric]:
        """Return all metrics without values, so that the registry can find duplicate names."""
        return [_running(value=False), *_families(Stats({}, {}, 0))]

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics, from one snapshot of the node."""
        try:
            stats = self._node.stats()
        except (ClosedError, ForkedError):
            yield _running(value=False)
            return
        yield _running(value=True)
        yield from _families(stats)


def _running(*, value: bool) -> Metric:
    return GaugeMetricFamily("crdtpubsub_running", "Whether the node runs: 1 or 0.", value=value)


def _families(stats: Stats) -> Iterator[Metric]:
    peers = GaugeMetricFamily(
        "crdtpubsub_peers", "Other nodes that this node knows, by state.", labels=["state"]
    )
    for state in sorted({"alive", "suspect", "down", *stats.peers}):
        peers.add_metric([state], stats.peers.get(state, 0))
    yield peers
    sizes = {
        "peers_linked": ("Other nodes to which this node has a direct connection.", stats.linked),
        "channels": ("Channels that this node knows, in the default scope.", stats.channels),
        "members": ("Members that this node lists, in the default scope.", stats.members),
        "clients": ("Clients of this node, in all scopes.", stats.clients),
    }
    for name, (about, size) in sizes.items():
        yield GaugeMetricFamily(f"crdtpubsub_{name}", about, value=size)
    left = dict(stats.counters)
    for counter, about in GAUGES.items():
        yield GaugeMetricFamily(f"crdtpubsub_{counter}", about, value=left.pop(counter, 0))
    for counter, (name, about) in COUNTERS.items():
        yield CounterMetricFamily(f"crdtpubsub_{name}", about, value=left.pop(counter, 0))
    rest = CounterMetricFamily("crdtpubsub_counted", REST, labels=["counter"])
    for counter in sorted(left):
        rest.add_metric([counter], left[counter])
    yield rest
