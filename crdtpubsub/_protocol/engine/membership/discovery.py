"""Turns the events of a node's start into rows of `Doubts`, and chooses their durations.

docs/dev/startup.md explains start-up as a whole.
"""

from collections.abc import Callable, Collection, Iterable
from math import inf
from typing import Final

from crdtpubsub._protocol.engine.membership.clock import LocalClock
from crdtpubsub._protocol.engine.membership.doubts import (
    PRECAUTIONS,
    Doubt,
    Doubts,
    Evidence,
    Key,
    Reason,
    Wait,
    dial_of,
)
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, is_local, is_same_host
from crdtpubsub._protocol.engine.membership.reconnect_times import ReconnectTimes
from crdtpubsub._protocol.engine.membership.seed_answers import Answer, SeedAnswers
from crdtpubsub._protocol.engine.membership.start_times import ROUNDING_S, StartTimes
from crdtpubsub._protocol.wire.messages import (
    VIEW_INCOMPLETE,
    VIEW_RETURNING,
    ProcessInfo,
    Welcome,
)
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId

CONNECT_S: Final = 1.5
"""Callers wait this long for a seed to accept a connection: TCP repeats a lost SYN after 1 s."""

SEED_REDIAL_S: Final = 0.4
"""Callers wait this long for the cluster of a restarted seed. Running nodes redial a seed twice in
this time."""

SEED_REDIAL_FROM_AFAR_S: Final = 2.0
"""At a round trip of 300 ms, the first HELLO reaches a restarted seed after up to 1.9 s. So on an
address that other hosts can dial, callers wait this long, or until another host has answered."""

BROKER_RECONNECT_S: Final = 2.0
"""After a broker outage, the other nodes may reconnect this much later than this one."""

ALONE_S: Final = 2.0
"""After an empty roll, a node expects others for this long. A running node may lack the broker for
1.5 s without being hidden, and then needs a moment to reconnect."""

SEED_START_S: Final = 2.0
"""A new seed's view is incomplete while it is alone, and for this long after its first peer."""

SEED_MESSAGES_MAX: Final = 10_000
"""A seed that is older than `SEED_START_S` stops waiting for its cluster once it has published this
many messages, because the replay log slows it down."""

REJOIN_S: Final = 10.0
"""If no seed answered its first dial, the view is incomplete for this long after one has answered.
That is twice the longest back-off of a running node that has the seed only as a peer."""


GIVEN_UP_MAX: Final = 64


def patience_s(config: Config) -> float:
    """Return how long a starting or closing node waits for a peer that may be paused.

    A peer that is paused for longer notices that, and signals a gap to its clients by itself.
    """
    suspicion_s = config.suspicion_min_s(1)  # the shortest one, as in a cluster of one node
    return suspicion_s + max(suspicion_s, 1.0)


class Discovery:
    def __init__(self, config: Config, clock: LocalClock, published: Callable[[], int]) -> None:
        self.doubts = Doubts(clock)
        self.seeds = SeedAnswers()
        self.start_times = StartTimes(clock, None, lambda: 0)
        self.reconnect_times: Final = ReconnectTimes()  # as the roster of a broker reports them
        self.started_at = clock.now
        self.published = published
        self.given_up: dict[str, None] = {}  # endpoints that may hide a long suspended process
        self._reported_unmet: dict[str, None] = {}
        self._clock = clock
        self._config = config
        self.patience_s = patience_s(config)
        self._connect_s = min(CONNECT_S, self.patience_s)
        self._keep_s = max(config.resume_s, self.patience_s)
        self._log_until = clock.now + config.resume_s
        self._first_peer_at = inf
        self.stepped_at = -inf  # monotonic: the latest step of a handshake of the start
        self._own_endpoint = ""
        self._may_have_distant_nodes = True
        self._has_siblings = False
        self._has_fixed_address = False
        self._knows_if_seed_restarted = False
        self._has_seen_reconnect = False

    def start(
        self,
        seeds: Iterable[str],
        own_endpoint: str,
        process: ProcessInfo | None = None,
        *,
        wall_steps_ms: Callable[[], int] = lambda: 0,
        has_siblings: bool = False,
        fixed_address: bool = False,
    ) -> None:
        """Begin with the configured seeds, which exclude the nodes of local discovery.

        With `has_siblings`, this node shares a range of ports with other workers, and the worker on
        the first port may be a restarted seed. With `fixed_address`, this node gets the same
        address after a restart, so other nodes may have it as their seed.
        """
        self.start_times = StartTimes(self._clock, process, wall_steps_ms)
        self.started_at = self._clock.now
        self._log_until = self.started_at + self._config.resume_s
        self._has_siblings = has_siblings
        self._has_fixed_address = fixed_address
        self.set_seeds(seeds, own_endpoint)

    # ---------------------------------------------------------------- adding rows

    def _add_unanswered(self, key: Key, since: float, *, is_on_this_host: bool = False) -> None:
        if self.doubts.get(key) is None:
            # Each new row keeps the log, so newcomers that keep coming would add rows for ever.
            is_later_newcomer = since > self._first_peer_at + self.patience_s
            is_brief = is_on_this_host or key.subject.startswith("ipc://") or is_later_newcomer
            wait_until = since + self._connect_s
            self.doubts.add(Doubt(key, since, wait_until, since + self._keep_s, is_brief=is_brief))

    def _expect(self, key: Key, evidence: Evidence, node_id: NodeId | None = None) -> None:
        if self.doubts.unanswered_count < self._config.peers_max:
            self._add_unanswered(key, self._clock.now)
        if (row := self.doubts.get(key)) is not None:
            row.on_evidence(evidence, self.patience_s, node_id)

    def _await_redials(self, until: float, reason: Reason = Reason.REDIALLING) -> None:
        now = self._clock.now
        if now < until:
            self.doubts.add(Doubt(Key(reason), now, until, keep_until=inf, moot_at=until))

    def _keep_log(self, reason: Reason, *, for_s: float = inf) -> None:
        now = self._clock.now
        self.doubts.add(Doubt(Key(reason), now, -inf, self._log_until, now + for_s, Wait.OVERDUE))

    def _update_rows_of_seeds(self) -> None:
        seeds = self.seeds
        conditions = {
            Reason.NO_SEED_ANSWER: seeds.lack_an_answer,
            Reason.STARTING_SEED: seeds.best is Answer.INCOMPLETE
            and not seeds.all_wait_for_this_node,
            Reason.RESTARTED_SEED: self._may_have_lost_cluster(),
        }
        for reason, applies in conditions.items():
            if applies:
                self._keep_log(reason)
            else:
                self.doubts.resolve(Key(reason))

    def _may_have_lost_cluster(self) -> bool:
        now = self._clock.now
        if not self.may_be_restarted_seed or now >= self._first_peer_at + SEED_START_S:
            return False
        return now < self.started_at + SEED_START_S or self.published() < SEED_MESSAGES_MAX

    def _review(self) -> None:
        self._update_rows_of_seeds()
        self.doubts.review(self.seeds.min_evidence)

    def tick(self) -> None:
        if self.doubts.keeps_log or self.doubts.has_log_lapsed:
            self._review()

    # ---------------------------------------------------------------- dials

    def on_dialled(self, endpoints: Iterable[str], *, resolving: bool) -> None:
        """Expect answers of seeds or local nodes. With `resolving`, a lookup may add more."""
        for endpoint in endpoints:
            is_local_node = endpoint not in self.seeds.configured
            self._add_unanswered(dial_of(endpoint), self._clock.now, is_on_this_host=is_local_node)
        if resolving:
            self._expect(Key(Reason.LOOKUP), Evidence.LISTENS)
        else:
            self.doubts.resolve(Key(Reason.LOOKUP))

    def on_named(self, endpoint: str, node_id: NodeId | None = None) -> None:
        self.seeds.on_process_found(endpoint)
        self._expect(dial_of(endpoint), Evidence.NAMED, node_id)

    def on_connected(self, endpoint: str) -> None:
        self.seeds.on_process_found(endpoint)
        if (row := self.doubts.get(dial_of(endpoint))) is not None:
            row.on_connected(self.patience_s)

    def on_step(self, endpoint: str) -> None:
        row = self.doubts.get(dial_of(endpoint))
        if row is None or row.is_hidden:
            return
        self.doubts.renew(row, self.patience_s)
        if not row.is_brief:
            self.stepped_at = self._clock.monotonic

    def on_refused(self, endpoint: str) -> None:
        self.end_dial(endpoint)
        self.seeds.on_refused(endpoint)
        self.given_up.pop(endpoint, None)

    def on_undialable(self, endpoint: str) -> None:
        row = self.doubts.get(dial_of(endpoint))
        has_process = row is not None and row.has_process
        if endpoint in self.seeds.configured and not has_process:
            self.end_dial(endpoint)
            self.seeds.on_undialable(endpoint)

    def on_expired(self, row: Doubt) -> None:
        if row.key.reason is Reason.DIAL and row.has_process:
            self.on_given_up(row.name)
        if self.doubts.is_missing(row):
            self.seeds.on_timed_out(row.name)

    def on_given_up(self, endpoint: str) -> None:
        put_bounded(self.given_up, endpoint, None, GIVEN_UP_MAX)

    def report_unmet_once(self, dials: Iterable[str]) -> list[str]:
        """Return those of these dials of which `met` has not warned before."""
        new = sorted(set(dials) - self._reported_unmet.keys())
        for dial in new:
            put_bounded(self._reported_unmet, dial, None, self._config.peers_max)
        return new

    def on_given_up_by_peer(self, endpoint: str) -> None:
        row = self.doubts.get(dial_of(endpoint))
        if row is not None and row.evidence is not Evidence.NAMED:
            self.doubts.on_hidden(endpoint)
            self.on_given_up(endpoint)

    def end_dial(self, endpoint: str) -> None:
        self.doubts.resolve(dial_of(endpoint))

    def on_admitted(self, peer: KnownPeer) -> None:
        self._first_peer_at = min(self._first_peer_at, self._clock.now)
        if not self._has_seen_reconnect:  # this is the ordinary start of a cluster
            self._accept_empty_roll()
        if not is_same_host(peer.endpoint, self._own_endpoint):  # it names the rest of its cluster
            self._end_wait_for_distant_nodes()
        self.end_dial(peer.endpoint)
        self.given_up.pop(peer.endpoint, None)

    # ---------------------------------------------------------------- seeds

    def set_seeds(self, seeds: Iterable[str], own_endpoint: str) -> None:
        self._own_endpoint = own_endpoint
        self.seeds.on_configured(seeds)
        self.on_found_self(own_endpoint)

    @property
    def awaits_addresses(self) -> bool:
        """Whether the addresses that a lookup adds become rows."""
        awaits_name = any(self.doubts.get(dial_of(seed)) for seed in self.seeds.unresolved)
        return awaits_name or self.doubts.is_open(Reason.LOOKUP)

    def on_lookups(self, unresolved: Collection[str], found: Collection[str] = ()) -> None:
        """A failed lookup is no refusal: the name server may be down while the seed runs."""
        for seed in sorted(self.seeds.unresolved.difference(unresolved)):
            self.end_dial(seed)
        self.seeds.on_lookups(unresolved, found)
        if self.seeds.best is not Answer.COMPLETE:
            for seed in unresolved:
                self._add_unanswered(dial_of(seed), self.started_at)

    def on_found_self(self, endpoint: str) -> None:
        self.end_dial(endpoint)
        self.seeds.on_found_self(endpoint)
        if (self._has_siblings or self.seeds.own) and not self._knows_if_seed_restarted:
            self._await_redials(self.started_at + SEED_REDIAL_S)
            if self._may_have_distant_nodes and not is_local(self._own_endpoint):
                until = self.started_at + SEED_REDIAL_FROM_AFAR_S
                self._await_redials(until, Reason.REDIALLING_FROM_AFAR)
        self._review()

    def _end_wait_for_distant_nodes(self) -> None:
        self._may_have_distant_nodes = False
        self.doubts.resolve(Key(Reason.REDIALLING_FROM_AFAR))

    def expect_list_of(self, seed: NodeId) -> None:
        self._expect(Key(Reason.SEED_LIST, seed), Evidence.NAMED, seed)

    def end_list_of(self, seed: NodeId) -> None:
        self.doubts.resolve(Key(Reason.SEED_LIST, seed))

    def on_seed_welcome(self, welcome: Welcome, *, at_first_dial: bool) -> None:
        flags = welcome.flags
        seed = welcome.info.node
        if flags & VIEW_RETURNING:
            if seed not in self.seeds.starting and self.doubts.keeps_log_as_precaution:
                self._knows_if_seed_restarted = True
                self._await_redials(self._clock.now + SEED_REDIAL_S)
        else:
            self._knows_if_seed_restarted = True
            self.doubts.resolve(Key(Reason.REDIALLING))
        self._update_rows_of_seeds()
        if flags & VIEW_INCOMPLETE and self.doubts.is_open(*PRECAUTIONS):
            self.seeds.on_starting(seed)
        answer = Answer.INCOMPLETE if flags & VIEW_INCOMPLETE else Answer.COMPLETE
        if answer is Answer.COMPLETE:  # not so for a later VIEW, which may follow a mere timeout
            for peer in self.peers_behind_seeds():
                self.end_seeds_of(peer)
        self.on_answer(answer, at_first_dial=at_first_dial)

    def expect_seeds_of(self, peer: NodeId, handshake_s: float) -> None:
        """Wait for the seeds of a peer, which may be as far from it as it is from this node."""
        key = Key(Reason.BEHIND_SEED, peer)
        now = self._clock.now
        row = Doubt(
            key,
            now,
            now + self._connect_s + handshake_s,
            now + self._keep_s,
            evidence=Evidence.NAMED,
            label=Reason.BEHIND_SEED.value,
        )
        if self.doubts.unanswered_count < self._config.peers_max:
            self.doubts.add(row)

    def on_seeds_of(self, peer: NodeId, unanswered: list[str]) -> None:
        if not unanswered:
            self.end_seeds_of(peer)
        elif (row := self.doubts.get(Key(Reason.BEHIND_SEED, peer))) is not None:
            row.on_seeds_reported(unanswered)

    def end_seeds_of(self, peer: NodeId) -> None:
        self.doubts.resolve(Key(Reason.BEHIND_SEED, peer))

    def peers_behind_seeds(self) -> list[NodeId]:
        keys = [row.key for row in self.doubts.unanswered()]
        return [NodeId(key.subject) for key in keys if key.reason is Reason.BEHIND_SEED]

    def missing_seeds(self) -> list[str]:
        """Return the dials of this node behind which there may be a cluster that it cannot name."""
        if self.seeds.best is Answer.COMPLETE:
            return []
        return [row.name for row in self.doubts.unanswered() if self._may_hide_cluster(row)]

    def _may_hide_cluster(self, row: Doubt) -> bool:
        configured = self.seeds.configured
        is_unnamed_seed = row.key.reason is Reason.LOOKUP
        if row.name in configured or (configured and is_unnamed_seed):
            return self.doubts.is_missing(row)
        # For a restarted seed, the nodes that redial take the place of seeds. A fixed address alone
        # is too little evidence: all nodes of a forming cluster would report to each other.
        may_be_redialling = row.key.reason is Reason.DIAL and row.is_awaited and not row.is_brief
        has_no_other_seed = self._has_fixed_address and self.seeds.best is Answer.NONE
        return may_be_redialling and (has_no_other_seed or bool(self.seeds.own))

    def on_polled_by(self, seed: NodeId) -> None:
        self.seeds.on_polled_by(seed)
        self._review()

    def on_answer(self, answer: Answer, *, at_first_dial: bool = True) -> None:
        """Record that a seed or a broker has named the nodes that it knows."""
        if self.seeds.best is Answer.NONE and not at_first_dial:
            if self.doubts.keeps_log_as_precaution:
                self._log_until = max(self._log_until, self._clock.now + REJOIN_S)
            self._keep_log(Reason.LATE_SEED, for_s=REJOIN_S)
        self.seeds.on_answer(answer)
        if answer is Answer.COMPLETE:
            self._end_wait_for_distant_nodes()
            for spare in sorted(self.seeds.unresolved):
                self.end_dial(spare)
        self._review()

    def flags(self) -> int:
        """Return the `VIEW_` bits that describe this node's view in a WELCOME."""
        if not self.doubts.keeps_log:
            return 0
        flags = VIEW_INCOMPLETE
        if self._clock.now < self.started_at + SEED_REDIAL_S and self.may_be_restarted_seed:
            flags |= VIEW_RETURNING
        return flags

    @property
    def may_be_restarted_seed(self) -> bool:
        return self._may_be_seed and self.seeds.best is not Answer.COMPLETE

    @property
    def _may_be_seed(self) -> bool:
        return self._has_fixed_address or bool(self.seeds.own)

    # ---------------------------------------------------------------- the broker

    def expect_roll(self, broker: str) -> None:
        self._expect(Key(Reason.ROLL, broker), Evidence.LISTENS)

    def on_broker_lost(self, broker: str, *, knows_no_cluster: bool) -> None:
        self.doubts.stop_waiting(Key(Reason.ROLL, broker))
        if knows_no_cluster:
            key = Key(Reason.UNREACHED_BROKER, broker)
            self.doubts.add(Doubt(key, self._clock.now, -inf, -inf, wait=Wait.OVERDUE))

    def on_clock_halted(self) -> None:
        """End all waits, since none would time out."""
        self._accept_empty_roll()
        for row in self.doubts.unanswered():
            self.doubts.stop_waiting(row.key)

    def on_broker_back(self, broker: str) -> None:
        roll = Key(Reason.ROLL, broker)
        self.doubts.resume_waiting()
        if self.doubts.unreached_broker or self.doubts.get(roll):
            self.doubts.resolve(Key(Reason.UNREACHED_BROKER, broker))
            self.doubts.resolve(roll)
            self.expect_roll(broker)

    def on_roll(self, broker: str, *, is_empty: bool, after_outage: bool, listens: bool) -> None:
        self.doubts.resolve(Key(Reason.ROLL, broker))
        if listens and is_empty:
            return  # this node may have seeds too, so it need not be alone
        reconnect_s = self.reconnect_times.longest_s
        if after_outage and not listens:
            self._knows_if_seed_restarted = True
            self._await_redials(self._clock.now + BROKER_RECONNECT_S + reconnect_s)
        if is_empty:
            self._keep_log(Reason.EMPTY_ROLL, for_s=ALONE_S + reconnect_s)
        self.on_answer(Answer.COMPLETE, at_first_dial=not after_outage)

    def on_reconnected_node(self) -> None:
        self._has_seen_reconnect = True

    def _accept_empty_roll(self) -> None:
        if self.doubts.get(Key(Reason.EMPTY_ROLL)):
            self.doubts.resolve(Key(Reason.EMPTY_ROLL))
            self._review()

    # ---------------------------------------------------------------- what a new peer gets

    def replay_since(self, peer: KnownPeer) -> float:
        """Return the monotonic time from which a new peer gets the log: its start, or earlier.

        The result is infinite if there is no log.
        """
        return self._earliest_start(peer) if self.doubts.keeps_log else inf

    def _earliest_start(self, peer: KnownPeer) -> float:
        # A peer whose endpoint has refused this node has started after this node.
        return self.start_times.earliest_start(peer, refused=peer.endpoint in self.seeds.refused)

    @property
    def has_outlasted_log(self) -> bool:
        """Whether this node has published, and has given up its log without finding its cluster."""
        return self.doubts.has_log_lapsed and self.published() > 0

    def was_missed(self, peer: KnownPeer) -> bool:
        """Return whether a new peer ran before this node, but is found too late to get the log."""
        if self.doubts.has_log_lapsed:
            # This node still expected older peers, so it is enough that the peer may be older.
            return self._earliest_start(peer) <= self.start_times.started_at + ROUNDING_S
        # A complete view expects none, so the peer must be older by more than any clock skew.
        return not self.doubts.keeps_log and self.start_times.ran_long_before(peer)

    @property
    def is_new_seed(self) -> bool:
        """Whether this node may be a seed, and the time for its log is not over yet.

        A node that redials it in that time should get the log. If it does not, `Gaps` reports
        the messages as lost.
        """
        return self._may_be_seed and self._clock.now < self._log_until
