"""Whether peers have taken what was published: what `Node.close` and `Node.drain` wait for.

A peer acknowledges publications when it has put them into the queues of its clients, but may take
100 ms for it. `request_acks` sends a probe behind them, because a peer acknowledges at once what
came before a probe. Confirmed messages and replies have answers of their own.
"""

from __future__ import annotations

from collections import Counter
from math import inf
from typing import Final

from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.reports import log
from crdtpubsub.wire.messages import Probe

__all__ = ["Backlog", "Flush", "owed", "request_acks"]

_PROBE: Final = Probe(0)
"""The failure detector draws odd nonces, so it ignores the answer."""


def request_acks(core: Core) -> None:
    """Send what was written so far, and have peers acknowledge at once what was published."""

    def operation() -> None:
        for scope in core.engine.scopes():
            core.flush(scope)
        core.sender.request_acks(core.sender.encoder.message(_PROBE))
        core.outgoing = True

    core.transaction(operation, lambda: None)


def owed(core: Core) -> Counter[NodeId]:
    """How many publications, confirmed messages and replies each peer has not acknowledged.

    0 for a peer to which only gossip is queued: the end of members of others, say. Under the lock.
    """
    counts = Counter(core.engine.unanswered())
    for node_id, publications in core.sender.unacknowledged():
        counts[node_id] += publications
    return counts


class Backlog:
    """What was published before this was made, until each peer has taken it or lost it.

    Under the lock, all of it.
    """

    def __init__(self, core: Core) -> None:
        """`close` it, or it is told of losses for ever."""
        self._core = core
        self.lost: Counter[NodeId] = Counter()
        # The account of each link with something on it, and at which count that is settled.
        self._until = dict(core.sender.accounts())
        self._tickets = frozenset(core.tickets)
        core.backlogs.append(self)

    def left(self) -> Counter[NodeId]:
        """How many publications each peer has not acknowledged."""
        waiting = {node_id: until - box.settled for (node_id, box), until in self._until.items()}
        return Counter({node_id: count for node_id, count in waiting.items() if count > 0})

    @property
    def done(self) -> bool:
        """Whether nothing is waited for any more."""
        return not self.left() and self._tickets.isdisjoint(self._core.tickets)

    def on_loss(self, node_id: NodeId, publications: int) -> None:
        """So many that were on a link to that peer are lost: the latest of all that it was sent."""
        for (whose, box), until in self._until.items():
            if whose == node_id:
                self.lost[node_id] += max(0, until - (box.settled - publications))

    def close(self) -> None:
        """It is over."""
        self._core.backlogs.remove(self)


class Flush:
    """How far a closing node is with its peers. For the I/O thread, when nothing new is published.

    A peer is waited for while it goes on taking. One that took nothing for
    `Config.suspicion_min_s(1)`, 2 s by default, is given up: after so long without an answer a
    node is taken for dead, too.
    """

    def __init__(self, core: Core, now: float) -> None:
        self._core = core
        self._ends_at = now + core.close_max_s
        self._silence_s = core.config.suspicion_min_s(1)
        self._owed: dict[NodeId, int] = {}
        self._told: set[NodeId] | None = None  # who owed something when `done` was last asked
        # What a peer owed, when it last took a frame (a long message is many), and since when.
        self._state: dict[NodeId, tuple[int, float, float]] = {}

    def goes_on(self, now: float) -> bool:
        """Whether a peer is still taking what was published to it."""
        core = self._core
        with core.lock:
            listed, link_of = core.engine.listed, core.engine.link_of
            counts = sorted(owed(core).items())
            self._owed = {
                node_id: n for node_id, n in counts if (listed(node_id) if n else link_of(node_id))
            }
            for node_id, count in self._owed.items():
                line = core.sender.line(link_of(node_id) or "")
                took_at = 0.0 if line is None else line.progress_at
                if self._state.get(node_id, ())[:2] != (count, took_at):
                    self._state[node_id] = count, took_at, now
        since = [self._state[node_id][2] for node_id in self._owed]
        return now < self._ends_at and now - max(since, default=-inf) < self._silence_s

    def done(self) -> tuple[NodeId, ...]:
        """Linked peers that owe nothing, after each change."""
        if self._owed.keys() == self._told:
            return ()
        self._told = set(self._owed)
        with self._core.lock:
            linked = [peer.node for peer in self._core.engine.peers() if peer.linked]
        return tuple([node_id for node_id in linked if node_id not in self._owed])

    def give_up(self) -> None:
        """Drop what slow peers have not taken; it is counted, and told in one warning."""
        core, self._owed = self._core, {node_id: n for node_id, n in self._owed.items() if n}
        if not self._owed:
            return
        with core.lock:
            names = {peer.node: peer.name for peer in core.engine.peers()}
            core.sender.give_up(self._owed)
        if core.close_max_s:  # else `drain` has raised an error that tells the same
            dropped = [
                f"{n} for {names.get(node_id, node_id[:8])}" for node_id, n in self._owed.items()
            ]
            text = "%s: closed, and dropped messages that peers did not accept in time: %s"
            log.warning(text, core.name, ", ".join(dropped))
