"""Tracks the acknowledgements that `Node.flush`, `Node.close` and `Node.drain` wait for.

A peer acknowledges publications once they are in the queues of its clients, but may delay the
acknowledgement by 100 ms. `request_acks` sends a probe after the publications, because a peer
immediately acknowledges everything before a probe. Confirmed messages and replies have their own
answers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import inf

from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.reports.logs import log
from crdtpubsub.wire.messages import ACK_REQUEST

Missing = dict[str, tuple[str, int]]
"""Node id -> its name, and a number of messages."""


def request_acks(core: Core) -> None:
    """Send pending membership changes, and ask peers to acknowledge all publications now."""

    def operation() -> None:
        for scope in core.engine.scopes():
            core.dispatcher.push_pending_changes(scope)
        core.sender.request_acks(core.sender.encoder.message(ACK_REQUEST))

    core.transaction(operation, lambda: None)


def owed(core: Core) -> Counter[NodeId]:
    """Count the unacknowledged publications, confirmed messages and replies of each peer.

    The count is 0 for a peer that has only gossip queued, such as the removal of another node's
    members. The caller holds the lock.
    """
    counts = Counter(core.engine.confirmed_sender.unanswered())
    for node_id, publications in core.sender.unacknowledged():
        counts[node_id] += publications
    return counts


def with_names(core: Core, counts: Mapping[NodeId, int]) -> Missing:
    """Add the name of each peer. The caller holds the lock."""
    peers = core.engine.cluster.peers
    return {x: (peers[x].name if x in peers else x[:8], n) for x, n in sorted(counts.items())}


class Backlog:
    """Tracks the messages published so far, until each is acknowledged or lost.

    The constructor requires the lock.
    """

    def __init__(self, core: Core) -> None:
        """Register with `core` for loss reports. The caller must call `close` to unregister."""
        self._core = core
        self._lost: Counter[NodeId] = Counter()
        # For each busy link: the value that `Outbox.settled` must reach.
        self._targets = dict(core.sender.unacknowledged_by_outbox())
        self._tickets = core.tickets()
        core.backlogs.append(self)

    def _left(self) -> Counter[NodeId]:
        waiting = {
            node_id: target - outbox.settled for (node_id, outbox), target in self._targets.items()
        }
        return Counter({node_id: count for node_id, count in waiting.items() if count > 0})

    def done(self) -> bool:
        """Return whether all tracked publications and confirmed messages are settled."""
        self._core.status.check()
        with self._core.lock:
            return not self._left() and self._tickets.isdisjoint(self._core.pending)

    def on_loss(self, node_id: NodeId, publications: int) -> None:
        """Record the loss of the newest `publications` messages on the link to `node_id`."""
        for (peer, outbox), target in self._targets.items():
            if peer == node_id:
                self._lost[node_id] += max(0, target - (outbox.settled - publications))

    def close(self) -> Missing:
        """Stop tracking; return the messages that are lost, unacknowledged or unanswered."""
        core = self._core
        with core.lock:
            core.backlogs.remove(self)
            missing = self._left() + self._lost
            if not self._tickets.isdisjoint(core.pending):
                missing.update(core.engine.confirmed_sender.unanswered())
            return with_names(core, missing)


class FinalFlush:
    """Decides how long a closing node waits for its peers.

    The I/O thread uses this class after publishing has stopped. The node waits while any peer makes
    progress. It gives up after `Config.suspicion_min_s(1)` without progress, 2 s by default, which
    is also the silence after which a peer is declared down.
    """

    def __init__(self, core: Core, now: float) -> None:
        self._core = core
        self._deadline = now + core.close_max_s
        self._silence_s = core.config.suspicion_min_s(1)
        self._undelivered: dict[NodeId, int] = {}  # also to peers that are down
        self._owed: dict[NodeId, int] = {}  # of the peers that this node waits for
        self._last_owing: set[NodeId] | None = None  # the keys of `_owed` at the last check
        # Per peer: the count it owes, when it last accepted a frame (a long message has many
        # frames), and when either value last changed.
        self._progress: dict[NodeId, tuple[int, float, float]] = {}

    def should_wait(self, now: float) -> bool:
        """Return whether to keep waiting: time is left, and a peer still makes progress."""
        core = self._core
        with core.lock:
            is_visible, link_of = core.engine.is_visible, core.engine.link_of
            counts = sorted(owed(core).items())
            self._undelivered = {node_id: n for node_id, n in counts if n}
            self._owed = {
                node_id: n for node_id, n in counts if (is_visible if n else link_of)(node_id)
            }
            for node_id, count in self._owed.items():
                link = core.sender.links.get(link_of(node_id) or "")
                progress_at = 0.0 if link is None else link.progress_at
                if self._progress.get(node_id, ())[:2] != (count, progress_at):
                    self._progress[node_id] = count, progress_at, now
        since = [self._progress[node_id][2] for node_id in self._owed]
        return now < self._deadline and now - max(since, default=-inf) < self._silence_s

    def done(self) -> tuple[NodeId, ...]:
        """Return the linked peers that owe nothing, or () if the same peers owe as last time."""
        if self._owed.keys() == self._last_owing:
            return ()
        self._last_owing = set(self._owed)
        with self._core.lock:
            linked = [peer.node for peer in self._core.engine.peers() if peer.linked]
        return tuple([node_id for node_id in linked if node_id not in self._owed])

    def give_up(self) -> None:
        """Drop and count the messages that peers have not accepted, and log one warning."""
        core, counts = self._core, self._undelivered
        if not counts:
            return
        with core.lock:
            dropped = [f"{n} for {name}" for name, n in with_names(core, counts).values()]
            core.sender.give_up(counts)
        if core.close_max_s:  # else `drain` has raised an error with this information
            text = "%s: closed, and dropped messages that peers did not accept in time: %s"
            log.warning(text, core.status.name, ", ".join(dropped))
