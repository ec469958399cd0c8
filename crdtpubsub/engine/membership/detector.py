"""The failure detector: SWIM with Lifeguard's refinements. It tracks node ids, not links.

Sources: Das, Gupta, Motivala, "SWIM", DSN 2002; Dadgar, Phillips, Currey, "Lifeguard",
arXiv:1707.00788 (local health, dynamic suspicion time).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import log
from typing import Final

from crdtpubsub.config import Config
from crdtpubsub.engine.rng import Rng
from crdtpubsub.light import light
from crdtpubsub.names import NodeId

__all__ = ["Detector", "Due", "Suspicion", "suspicion_s"]

HEALTH_MAX: Final = 7


def suspicion_s(*, confirmations: int, wanted: int, min_s: float, max_s: float) -> float:
    """Return the suspicion timeout (Lifeguard, section IV-B).

    The timeout falls from `max_s` without confirmations to `min_s` with `wanted` of them. If no
    other node could confirm, the timeout is `min_s`.
    """
    if wanted < 1:
        return min_s
    share = log(confirmations + 1) / log(wanted + 1)
    return max(min_s, max_s - share * (max_s - min_s))


@dataclass(slots=True)
class Suspicion:
    """This node's suspicion of one peer."""

    since: float
    min_s: float
    max_s: float
    wanted: int
    confirmed_by: set[NodeId] = field(default_factory=set)

    @property
    def ends(self) -> float:
        """The time at which the suspect is declared down unless it answers first."""
        return self.since + suspicion_s(
            confirmations=min(len(self.confirmed_by), max(self.wanted, 0)),
            wanted=self.wanted,
            min_s=self.min_s,
            max_s=self.max_s,
        )


@dataclass(slots=True)
class _Probing:
    target: NodeId
    started: float
    indirect_at: float
    fails_at: float
    indirect_sent: bool = False
    helpers: set[NodeId] = field(default_factory=set)  # asked to probe the target, and still linked


@light
class Due:
    """The timeouts that have fired, each kind in order of start time."""

    indirect: tuple[tuple[int, NodeId], ...]  # (nonce, target) to probe indirectly now
    failed: tuple[NodeId, ...]  # unanswered, directly and through others
    expired: tuple[NodeId, ...]  # suspicions that ran out


_NOTHING: Final = Due((), (), ())


class Detector:
    """Probes in flight, suspicions, and Lifeguard's local health score (0 is healthy)."""

    def __init__(self, config: Config, rng: Rng) -> None:
        self._config = config
        self._rng = rng
        self._order: list[NodeId] = []
        self._probing: dict[int, _Probing] = {}  # by nonce
        self._by_target: dict[NodeId, int] = {}
        self._suspicions: dict[NodeId, Suspicion] = {}
        # target -> accuser -> time, for suspicions received before this node had its own
        self._accusers: dict[NodeId, dict[NodeId, float]] = {}
        self._rtt_s: dict[NodeId, float] = {}
        # Cached, because it is read after every event. None: a probe or a suspicion changed.
        self._deadline: float | None = None
        self.health = 0

    def next_target(self, node_ids: Sequence[NodeId]) -> NodeId | None:
        """Return the next probe target, in shuffled round-robin order (SWIM, section 4.3)."""
        wanted = set(node_ids)
        while self._order:
            target = self._order.pop()
            if target in wanted:
                return target
        if not node_ids:
            return None
        self._order = self._rng.sample(node_ids, len(node_ids))
        return self._order.pop()

    def probe(self, target: NodeId, now: float) -> int | None:
        """Start a probe and return its nonce, or None if `target` is being probed already."""
        if target in self._by_target:
            return None
        config = self._config
        slack = 1 + self.health
        timeout = 3 * self._rtt_s.get(target, config.probe_timeout_max_s)
        timeout = min(max(timeout, config.probe_timeout_min_s), config.probe_timeout_max_s)
        nonce = self._rng.getrandbits(63) | 1
        self._deadline = None
        self._by_target[target] = nonce
        self._probing[nonce] = _Probing(
            target,
            now,
            now + timeout * slack,
            now + (timeout + max(config.probe_interval_s, 2 * timeout)) * slack,
        )
        return nonce

    def ask_others_now(self, target: NodeId, now: float) -> None:
        """Make the indirect probe of an unlinked `target` due now, even if one was sent."""
        if (nonce := self._by_target.get(target)) is not None:
            self._deadline = None
            self._probing[nonce].indirect_at, self._probing[nonce].indirect_sent = now, False

    def asked(self, nonce: int, helpers: Iterable[NodeId]) -> None:
        """Record the helpers of an indirect probe."""
        if (probing := self._probing.get(nonce)) is not None:
            probing.helpers = set(helpers)

    def ask_again(self, nonce: int, helper: NodeId) -> bool:
        """Return True, once, if `helper` may be asked again: it may not have known the target."""
        probing = self._probing.get(nonce)
        if probing is None or helper not in probing.helpers:
            return False
        probing.helpers.discard(helper)
        return True

    def lost_helper(self, node_id: NodeId) -> None:
        """Remove a helper, and retry at once the indirect probes that have no helper left."""
        for probing in self._probing.values():
            if node_id in probing.helpers:
                probing.helpers.discard(node_id)
                if not probing.helpers:
                    probing.indirect_sent, probing.indirect_at = False, probing.started
                    self._deadline = None

    def answered(self, nonce: int, now: float, *, direct: bool) -> NodeId | None:
        """Complete a probe and return its target, or None if the nonce is unknown."""
        probing = self._probing.pop(nonce, None)
        if probing is None:
            return None
        self._deadline = None
        self._by_target.pop(probing.target, None)
        # A suspect that was paused answers late, which says nothing about the round-trip time.
        if direct and probing.target not in self._suspicions:
            self.took(probing.target, now - probing.started)
        self.health = max(0, self.health - 1)
        return probing.target

    def took(self, target: NodeId, rtt_s: float) -> None:
        """Add a sample to the smoothed round-trip time, which sets the probe timeout."""
        rtt_s = min(rtt_s, self._config.probe_timeout_max_s)
        old_s = self._rtt_s.get(target, rtt_s)
        self._rtt_s[target] = 0.8 * old_s + 0.2 * rtt_s

    def degrade_health(self) -> None:
        """Lengthen the timeouts, because this node ran late or was wrongly suspected."""
        self.health = min(HEALTH_MAX, self.health + 1)

    def suspect(self, target: NodeId, now: float, *, nodes: int) -> None:
        """Start a suspicion that expects up to three confirmations, fewer in a small cluster."""
        if target not in self._suspicions:
            config = self._config
            self._deadline = None
            longest_s = config.suspicion_max_s(nodes)
            heard = self._accusers.pop(target, {})
            self._suspicions[target] = Suspicion(
                now,
                config.suspicion_min_s(nodes) * (1 + self.health / 4),
                longest_s,
                min(3, nodes - 2),
                {by for by, at in heard.items() if now - at <= longest_s},
            )

    def confirm(self, target: NodeId, by: NodeId, now: float) -> None:
        """Record that node `by` suspects `target`, whether or not this node does yet."""
        if (suspicion := self._suspicions.get(target)) is not None:
            self._deadline = None
            suspicion.confirmed_by.add(by)
        else:
            self._accusers.setdefault(target, {})[by] = now

    def clear(self, target: NodeId) -> None:
        """Cancel the suspicion and the probe of a peer that answered or is down."""
        self._suspicions.pop(target, None)
        self._accusers.pop(target, None)
        self.cancel_probe(target)

    def cancel_probe(self, target: NodeId) -> None:
        """Cancel the probe of `target`, if there is one, so that its ack is ignored."""
        self._deadline = None
        if (nonce := self._by_target.pop(target, None)) is not None:
            del self._probing[nonce]

    def forget(self, target: NodeId) -> None:
        """Drop all state of a purged peer."""
        self.clear(target)
        self._rtt_s.pop(target, None)

    def due(self, now: float) -> Due:
        """Return the timeouts that have fired by `now`, and remove the failed probes."""
        if now < self.next_deadline():
            return _NOTHING
        self._deadline = None
        indirect: list[tuple[int, NodeId]] = []
        failed: list[NodeId] = []
        for nonce, probing in list(self._probing.items()):
            if now >= probing.fails_at:
                failed.append(probing.target)
                del self._probing[nonce]
                self._by_target.pop(probing.target, None)
            elif now >= probing.indirect_at and not probing.indirect_sent:
                probing.indirect_sent = True
                indirect.append((nonce, probing.target))
        expired = [node_id for node_id, s in self._suspicions.items() if now >= s.ends]
        return Due(tuple(indirect), tuple(failed), tuple(expired))

    def next_deadline(self) -> float:
        """Return the time of the earliest timeout."""
        if self._deadline is None:
            probes = self._probing.values()
            times = [p.fails_at if p.indirect_sent else p.indirect_at for p in probes]
            times += [s.ends for s in self._suspicions.values()]
            self._deadline = min(times, default=float("inf"))
        return self._deadline
