"""Tracks the acknowledgements that `Node.flush`, `Node.close` and `Node.drain` wait for.

A peer acknowledges publications once they are in the queues of its clients, but may delay the
acknowledgement by 100 ms. `request_acks` sends a probe after the publications, because a peer
immediately acknowledges everything before a probe. Confirmed messages and replies have their own
answers.
"""

from __future__ import annotations

from collections import Counter
from math import inf
from typing import Final

from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.logs import log
from crdtpubsub.wire.messages import Probe

__all__ = ["Backlog", "FinalFlush", "owed", "request_acks"]

_PROBE: Final = Probe(0)
"""The failure detector draws odd nonces, so it ignores the answer."""


def request_acks(core: Core) -> None:
    """Send pending membership changes, and ask peers to acknowledge all publications now."""

    def operation() -> None:
        for scope in core.engine.scopes():
            core.flush(scope)
        core.sender.request_acks(core.sender.encoder.message(_PROBE))
        core.outgoing = True

    core.transaction(operation, lambda: None)


def owed(core: Core) -> Counter[NodeId]:
    """Count the unacknowledged publications, confirmed messages and replies of each peer.

    The count is 0 for a peer that has only gossip queued, such as the removal of another node's
    members. The caller holds the lock.
    """
    counts = Counter(core.engine.unanswered())
    for node_id, publications in core.sender.unacknowledged():
        counts[node_id] += publications
    return counts


class Backlog:
    """Tracks the messages published so far, until each is acknowledged or lost.

    Every method requires the lock.
    """

    def __init__(self, core: Core) -> None:
        """Register with `core` for loss reports. The caller must call `close` to unregister."""
        self._core = core
        self.lost: Counter[NodeId] = Counter()
        # For each busy link: the value that `Outbox.settled` must reach.
        self._targets = dict(core.sender.accounts())
        self._tickets = frozenset(core.tickets)
        core.backlogs.append(self)

    def left(self) -> Counter[NodeId]:
        """Return how many publications each peer has not acknowledged."""
        waiting = {
            node_id: target - outbox.settled for (node_id, outbox), target in self._targets.items()
        }
        return Counter({node_id: count for node_id, count in waiting.items() if count > 0})

    def missing(self) -> Counter[NodeId]:
        """Return how many messages to each peer are lost, unacknowledged or unanswered."""
        missing = self.left() + self.lost
        if not self._tickets.isdisjoint(self._core.tickets):
            missing.update(self._core.engine.unanswered())
        return missing

    @property
    def done(self) -> bool:
        """Whether all tracked publications and confirmed messages are settled."""
        return not self.left() and self._tickets.isdisjoint(self._core.tickets)

    def on_loss(self, node_id: NodeId, publications: int) -> None:
        """Record the loss of the newest `publications` messages on the link to `node_id`."""
        for (peer, outbox), target in self._targets.items():
            if peer == node_id:
                self.lost[node_id] += max(0, target - (outbox.settled - publications))

    def close(self) -> None:
        """Stop receiving loss reports."""
        self._core.backlogs.remove(self)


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
            listed, link_of = core.engine.listed, core.engine.link_of
            counts = sorted(owed(core).items())
            self._undelivered = {node_id: n for node_id, n in counts if n}
            self._owed = {
                node_id: n for node_id, n in counts if (listed(node_id) if n else link_of(node_id))
            }
            for node_id, count in self._owed.items():
                line = core.sender.line(link_of(node_id) or "")
                progress_at = 0.0 if line is None else line.progress_at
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
            names = {peer.node: peer.name for peer in core.engine.peers()}
            core.sender.give_up(counts)
        if core.close_max_s:  # else `drain` has raised an error with this information
            dropped = [
                f"{n} for {names.get(node_id, node_id[:8])}" for node_id, n in counts.items()
            ]
            text = "%s: closed, and dropped messages that peers did not accept in time: %s"
            log.warning(text, core.name, ", ".join(dropped))
