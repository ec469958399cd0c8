"""The failure detector: SWIM with Lifeguard's refinements. It tracks node ids, not links.

The detector keeps the timers, and sends nothing: `Liveness` acts on the timeouts that `take_due`
returns. The rule: a peer has at most one probe in flight, and one suspicion. A failed probe keeps
its nonce, so that a late ack still counts.

    `started`          this node probes the *target* directly
    `indirect_at`      no ack: other peers, the *helpers*, are asked to probe it
    `fails_at`         still no ack: `Liveness` starts a suspicion
    `withheld_until`   this node *accuses* the target, which means that it informs other nodes
    `ends`             the target is declared down

Another node's accusation of the same target is a *confirmation*, and shortens the suspicion. An ack
is *late* if it takes longer than `Config.probe_timeout_max_s`, and than the distance explains.
`Config.suspicion_min_s(nodes)` and `suspicion_max_s(nodes)` grow with the size of the cluster, so
they are lowest for the argument 1.

Sources: Das, Gupta, Motivala, "SWIM", DSN 2002; Dadgar, Phillips, Currey, "Lifeguard",
arXiv:1707.00788 (dynamic suspicion time). All times are those of `LocalClock`.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf, log
from typing import Final, NamedTuple

from msgspec import Struct, field

from crdtpubsub._protocol.engine.membership.clock import LocalClock
from crdtpubsub._protocol.engine.membership.round_trips import RoundTrips
from crdtpubsub._protocol.engine.rng import Rng
from crdtpubsub._protocol.trips import PROBE_PUNCTUAL_TRIPS, PROBE_TIMEOUT_TRIPS
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId

UNANSWERED_MAX: Final = 16
"""The number of unanswered probes that are remembered for each peer, so that a late ack counts."""

CONFIRMATIONS_MAX: Final = 3
"""This many confirmations by other nodes reduce a suspicion to its shortest time."""


class Asked(NamedTuple):
    """When a probe or a HELLO was sent, by both clocks."""

    local: float
    monotonic: float


class Suspicion(Struct):
    """This node's suspicion of one peer."""

    since: float
    min_s: float
    max_s: float
    confirmations_wanted: int
    withheld_until: float  # when this node accuses the suspect; infinite once it has done so
    confirmed_by: set[NodeId] = field(default_factory=set)

    @property
    def ends(self) -> float:
        """The time at which the suspect is declared down unless it answers first.

        The timeout falls from `max_s` without confirmations to `min_s` with all wanted ones
        (Lifeguard, section IV-B). If no other node could confirm, the timeout is `min_s`.
        """
        wanted = self.confirmations_wanted
        if wanted < 1:
            return self.since + self.min_s
        share = log(min(len(self.confirmed_by), wanted) + 1) / log(wanted + 1)
        return self.since + max(self.min_s, self.max_s - share * (self.max_s - self.min_s))


class _Probing(Struct):
    """A probe in flight."""

    target: NodeId
    started: float
    indirect_at: float
    fails_at: float
    indirect_sent: bool = False
    helpers: set[NodeId] = field(default_factory=set)  # asked to probe the target, and still linked


class FiredTimeouts(Struct, frozen=True):
    """The timeouts that have fired, each kind in order of start time."""

    indirect: tuple[tuple[int, NodeId], ...]  # (nonce, target) to probe indirectly now
    failed: tuple[NodeId, ...]  # unanswered, directly and through others
    to_accuse: tuple[NodeId, ...]
    expired: tuple[NodeId, ...]  # suspicions that ran out


_NOTHING: Final = FiredTimeouts((), (), (), ())


class Detector:
    """Probes in flight, round-trip times and suspicions."""

    def __init__(self, config: Config, rng: Rng, clock: LocalClock) -> None:
        self._config = config
        self._rng = rng
        self._clock = clock
        self.round_trips = RoundTrips()
        self._targets_left: list[NodeId] = []
        self._target: NodeId | None = None
        self._target_at = -inf  # monotonic
        self.extra_targets: dict[NodeId, None] = {}  # peers to probe out of turn, oldest first
        self._probing: dict[int, _Probing] = {}  # by nonce
        self._nonce_by_target: dict[NodeId, int] = {}
        # target -> nonce -> start, of probes without a direct ack; they outlive `_probing`
        self._unanswered: dict[NodeId, dict[int, Asked]] = {}
        self._suspicions: dict[NodeId, Suspicion] = {}
        # target -> accuser -> time, for suspicions received before this node had its own
        self._accusers: dict[NodeId, dict[NodeId, float]] = {}
        self._rtt_s: dict[NodeId, float] = {}  # the moving average of punctual round trips
        self._late_s: dict[NodeId, float] = {}  # the last round trip, if it was late
        # Cached, because it is read after every event. None: a probe or a suspicion changed.
        self._deadline: float | None = None

    def next_target(
        self, node_ids: Sequence[NodeId], is_up: Callable[[NodeId], bool]
    ) -> NodeId | None:
        """Return the next probe target, in shuffled round-robin order (SWIM, section 4.3)."""
        self._target = self._pop_target(node_ids, is_up)
        self._target_at = self._clock.monotonic
        return self._target

    def target_chosen_at(self, monotonic: float) -> NodeId | None:
        """Return the result of `next_target`, if that was called at this very time."""
        return self._target if self._target_at == monotonic else None

    def _pop_target(
        self, node_ids: Sequence[NodeId], is_up: Callable[[NodeId], bool]
    ) -> NodeId | None:
        while self._targets_left:
            target = self._targets_left.pop()
            if is_up(target):
                return target
        if not node_ids:
            return None
        self._targets_left = self._rng.sample(node_ids, len(node_ids))
        return self._targets_left.pop()

    def probe(self, target: NodeId, now: float) -> int | None:
        """Start a probe and return its nonce, or None if `target` is being probed already."""
        if target in self._nonce_by_target:
            return None
        config = self._config
        timeout_max_s = self.timeout_max_s(target)
        usual_s = PROBE_TIMEOUT_TRIPS * self._rtt_s.get(target, timeout_max_s)
        usual_s = min(max(usual_s, config.probe_timeout_min_s), timeout_max_s)
        direct_s = max(usual_s, self.grace_s(target))
        indirect_s = max(config.probe_interval_s, 2 * usual_s)
        nonce = self._rng.getrandbits(63)
        self._deadline = None
        self.extra_targets.pop(target, None)
        self._nonce_by_target[target] = nonce
        self._probing[nonce] = _Probing(
            target, started=now, indirect_at=now + direct_s, fails_at=now + direct_s + indirect_s
        )
        asked = Asked(now, self._clock.monotonic)
        put_bounded(self._unanswered.setdefault(target, {}), nonce, asked, UNANSWERED_MAX)
        return nonce

    def timeout_max_s(self, target: NodeId) -> float:
        """Return the time after which an ack of `target` is late."""
        distance_s = PROBE_PUNCTUAL_TRIPS * self.round_trips.to(target)
        return max(self._config.probe_timeout_max_s, distance_s)

    def suspects(self) -> Iterable[NodeId]:
        return self._suspicions.keys()

    def is_probing(self, target: NodeId) -> bool:
        return target in self._nonce_by_target

    def is_late(self, target: NodeId) -> bool:
        """Return whether the last direct answer of `target` was late."""
        return target in self._late_s

    def grace_s(self, target: NodeId) -> float:
        """Return the extra time for a peer whose last direct ack was late: twice its round trip."""
        return min(2 * self._late_s.get(target, 0.0), self._config.suspicion_max_s(1))

    def in_flight(self, nonce: int) -> bool:
        """Return whether a probe has neither been answered nor failed."""
        return nonce in self._probing

    def ask_others_now(self, target: NodeId, now: float) -> None:
        """Make the indirect probe of an unlinked `target` due now, even if one was sent."""
        if (nonce := self._nonce_by_target.get(target)) is not None:
            self._deadline = None
            probing = self._probing[nonce]
            probing.indirect_at = now
            probing.indirect_sent = False

    def record_helpers(self, nonce: int, helpers: Iterable[NodeId]) -> None:
        if (probing := self._probing.get(nonce)) is not None:
            probing.helpers = set(helpers)

    def remove_helper(self, nonce: int, helper: NodeId) -> bool:
        """Remove a helper that has answered a probe; return whether it was still a helper."""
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
                    probing.indirect_sent = False
                    probing.indirect_at = probing.started  # in the past, so it is due
                    self._deadline = None

    def awaits(self, target: NodeId, nonce: int) -> bool:
        """Return whether a relayed ack is news: its probe is in flight, or led to a suspicion."""
        is_open = nonce in self._probing or target in self._suspicions
        return is_open and nonce in self._unanswered.get(target, ())

    def answered(self, target: NodeId, nonce: int, now: float) -> bool:
        """Handle a direct ack, however late; return False if it answers no probe of `target`."""
        unanswered = self._unanswered.get(target)
        if unanswered is None or nonce not in unanswered:
            return False
        self.record_round_trip(target, unanswered.pop(nonce), now)
        if not unanswered:
            del self._unanswered[target]
        return True

    def record_round_trip(
        self, target: NodeId, asked: Asked, now: float, *, excused_s: float = 0.0
    ) -> None:
        """Record a round trip, which sets the timeout of the next probe.

        A late round trip stays out of the average, and counts only until the next ack. So a pause
        of the peer does not lengthen later timeouts: its acks arrive together after the pause, and
        the last of them answers a recent probe.
        """
        rtt_s = now - asked.local
        is_punctual = rtt_s <= max(self.timeout_max_s(target), excused_s)
        monotonic = self._clock.monotonic
        self.round_trips.record(target, monotonic - asked.monotonic, monotonic)
        if is_punctual:
            self._late_s.pop(target, None)
            self._rtt_s[target] = 0.8 * self._rtt_s.get(target, rtt_s) + 0.2 * rtt_s
            return
        # Each peer that turns late slows this node's clock a little. If many do, the overloaded
        # node is probably this one.
        if target not in self._late_s:
            self._clock.record_overload()
        self._late_s[target] = rtt_s

    def suspect(self, target: NodeId, now: float, *, nodes: int) -> None:
        """Start a suspicion that expects up to three confirmations, fewer in a small cluster.

        Every node that receives an accusation probes the suspect. In a large cluster, a slow
        process could not answer all those probes. So the first node to suspect withholds its
        accusation for the time that the cluster's size adds to the timeout. A node that has
        received an accusation subtracts that time from its own suspicion. For example, if the
        cluster's size raises `min_s` from 2 s to 4 s:

            0 s   A suspects T, until 4 s at the earliest
            2 s   A accuses T; then B suspects T too, dates that back by 2 s, and accuses T at once
        """
        if target in self._suspicions:
            return
        config = self._config
        self._deadline = None
        min_s = config.suspicion_min_s(nodes)
        max_s = config.suspicion_max_s(nodes)
        accused_at = self._accusers.pop(target, {})
        accusers = {accuser for accuser, at in accused_at.items() if now - at <= max_s}
        withheld_s = min_s - config.suspicion_min_s(1)
        since = now - withheld_s if accusers else now
        since += min(2 * self._late_s.get(target, 0.0), max_s)  # a slow peer gets more time
        self._suspicions[target] = Suspicion(
            since=since,
            min_s=min_s,
            max_s=max_s,
            # Neither this node nor the target confirms.
            confirmations_wanted=min(CONFIRMATIONS_MAX, nodes - 2),
            withheld_until=since + withheld_s,
            confirmed_by=accusers,
        )

    def confirm(self, target: NodeId, by: NodeId, now: float) -> None:
        """Record that node `by` suspects `target`, whether or not this node does yet."""
        if (suspicion := self._suspicions.get(target)) is not None:
            self._deadline = None
            suspicion.confirmed_by.add(by)
            # Another node has accused the target already, so withholding protects it no longer.
            if suspicion.withheld_until < inf:
                suspicion.withheld_until = now
        else:
            self._accusers.setdefault(target, {})[by] = now

    def confirm_fully(self, target: NodeId, now: float) -> None:
        """Shorten a suspicion to the minimum, because the broker has lost its target.

        Each node learns that from the broker itself, so no accusation is needed.
        """
        if (suspicion := self._suspicions.get(target)) is not None:
            self._deadline = None
            shortest_s = self._config.suspicion_min_s(1)
            since = min(now, suspicion.ends - shortest_s)  # it must not end later than before
            self._suspicions[target] = Suspicion(
                since=since,
                min_s=shortest_s,
                max_s=shortest_s,
                confirmations_wanted=0,
                withheld_until=inf,
            )

    def extend_suspicion(self, target: NodeId, until: float) -> None:
        """Make a suspicion end at `until`, because the broker may be the cause of the silence."""
        if (suspicion := self._suspicions.get(target)) is not None:
            self._deadline = None
            suspicion.since += until - suspicion.ends

    def cancel_suspicion(self, target: NodeId) -> None:
        """Cancel the suspicion of `target`, and the accusations against it."""
        self._deadline = None
        self._suspicions.pop(target, None)
        self._accusers.pop(target, None)

    def clear(self, target: NodeId) -> None:
        """Cancel the suspicion and the probes of a peer that answered or is down."""
        self.cancel_suspicion(target)
        self.extra_targets.pop(target, None)
        self._cancel_probe(target)

    def ignore_acks(self, target: NodeId) -> None:
        """Forget the probes of `target` so far, so that their acks prove nothing."""
        self._unanswered.pop(target, None)
        self._cancel_probe(target)

    def _cancel_probe(self, target: NodeId) -> None:
        self._deadline = None
        if (nonce := self._nonce_by_target.pop(target, None)) is not None:
            del self._probing[nonce]

    def forget(self, target: NodeId) -> None:
        self.clear(target)
        self.round_trips.forget(target)
        for table in (self._unanswered, self._rtt_s, self._late_s):
            table.pop(target, None)

    def take_due(self, now: float) -> FiredTimeouts:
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
                self._nonce_by_target.pop(probing.target, None)
            elif now >= probing.indirect_at and not probing.indirect_sent:
                probing.indirect_sent = True
                indirect.append((nonce, probing.target))
        to_accuse: list[NodeId] = []
        for node_id, suspicion in self._suspicions.items():
            if now >= suspicion.withheld_until:
                suspicion.withheld_until = inf
                to_accuse.append(node_id)
        expired = [node_id for node_id, s in self._suspicions.items() if now >= s.ends]
        return FiredTimeouts(tuple(indirect), tuple(failed), tuple(to_accuse), tuple(expired))

    def next_deadline(self) -> float:
        if self._deadline is None:
            probes = self._probing.values()
            times = [p.fails_at if p.indirect_sent else p.indirect_at for p in probes]
            times += [min(s.ends, s.withheld_until) for s in self._suspicions.values()]
            self._deadline = min(times, default=inf)
        return self._deadline
