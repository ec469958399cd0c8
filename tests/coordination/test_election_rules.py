"""The rules of an election in seeded random clusters, on simulated time.

Each candidate has its own, late view of the others' ballots. Processes start, exit, die, lose their
host, pause and block their loops; jobs fail; the network is split and healed. Candidates have equal
or different grace periods.
"""

import inspect
from dataclasses import dataclass, field
from random import Random
from types import ModuleType
from typing import Any, Final

import pytest

from crdtpubsub.coordination import election_rules
from tests.conftest import NIGHTLY, scaled

TICK_S: Final = 0.1
PAUSE_MAX_S: Final = 2.0
HIDDEN_AFTER_S: Final = 2.15
MEET_MAX_S: Final = 4.0
SETTLE_MAX_S: Final = 60.0
GRACES: Final = [[0.0], [0.0], [8.0], [8.0], [8.0, 8.0, 4.0, 0.0], [8.0, 8.0, 8.0, 0.0]]


@dataclass(eq=False, repr=False)  # a repr would follow every path through `known`
class Process:
    name: str
    side: int
    candidate: Any
    grace_s: float
    ballots: list[Any] = field(default_factory=list)  # all that it has published
    known: dict[Process, int] = field(default_factory=dict)  # an index into their `ballots`
    silent_s: dict[Process, float] = field(default_factory=dict)
    meeting: tuple[float, dict[Process, int]] | None = None  # its deadline, and what it must learn
    stepped_at: float = 0.0
    paused_until: float = 0.0
    blocked_until: float = 0.0
    job: Any = None  # the term in which its running job began
    paused_in: Any = None  # the term of its last pause
    excused: Any = None  # a term that had a reason to end
    replaced: Any = None  # a term whose job may outlast the next election
    stalled: bool = False  # its I/O thread hangs
    failed: bool = False
    leaving: bool = False
    gone: bool = False


class World:
    def __init__(self, seed: int, rules: ModuleType) -> None:
        self.rng, self.rules, self.now = Random(seed), rules, 0.0
        self.quorum = self.rng.choice([1, 1, 2, 3])
        self.graces = GRACES[seed % len(GRACES)]
        self.processes: list[Process] = []
        self.vanished: list[Process] = []  # silent for ever
        self.sides = 1
        self.connected = True  # and has been since there was one leader
        self.terms, self.changed_at = 0, 0.0

    def run(self) -> None:
        for _ in range(self.rng.randint(1, 5)):
            self.start()
        self.settle()
        for _ in range(3):
            if self.rng.random() < 0.3:
                self.split_and_heal()
            else:
                self.disturb()
            self.connected = True

    def disturb(self) -> None:
        for _ in range(6):
            self.fault()
            self.advance(self.rng.choice([0.1, 0.2, 0.5, 2.5]))
        self.settle()

    def split_and_heal(self) -> None:
        self.sides, self.connected = 2, False
        for process in self.processes:
            process.side = self.rng.randrange(2)
        self.disturb()
        self.sides = 1
        for process in self.processes:
            process.side = 0
        self.connected = len(self.leaders()) == 1  # the other side's outdated view must do no harm
        self.settle()

    def patience_s(self) -> float:
        """Return how long the candidates may wait for a silent one, without any new ballot."""
        return max(self.graces) * 1.25 if self.vanished or self.sides > 1 else 0.0

    def settle(self) -> None:
        until, self.changed_at = self.now + SETTLE_MAX_S, self.now
        while self.now < self.changed_at + HIDDEN_AFTER_S + 0.5 + self.patience_s():
            assert self.now < until, "the election does not come to rest"
            for p in self.processes:
                if p.meeting or p.paused_until > self.now or (p.job and not self.leads(p)):
                    self.changed_at = self.now
                near = [x for x in self.processes if x.side == p.side and x is not p]
                if any(p.known.get(x) != len(x.ballots) - 1 for x in near):
                    self.changed_at = self.now
            self.advance(0.5)
        for side in range(self.sides):
            here = [p for p in self.processes if p.side == side]
            able = [p for p in here if p.blocked_until < self.now - 1]
            leaders = [p for p in self.leaders() if p.side == side]
            if len(here) < self.quorum:
                assert not leaders, "a leader below the quorum"
            elif able or leaders:
                assert len(leaders) == 1, f"{len(leaders)} leaders at rest"
                assert not leaders[0].failed or all(p.failed for p in able), "a leader has no job"

    # ---------------------------------------------------------------- faults

    def start(self, grace_s: float | None = None) -> Process:
        grace_s = self.rng.choice(self.graces) if grace_s is None else grace_s
        candidate = self.rules.Candidate(self.quorum, PAUSE_MAX_S)
        name, side = f"{self.rng.getrandbits(32):08x}", self.rng.randrange(self.sides)
        self.processes.append(Process(name, side, candidate, grace_s))
        for other in self.processes:
            if grace_s < other.grace_s and other.paused_in is other.candidate.term:
                other.excused = other.replaced = other.paused_in
        return self.processes[-1]

    def fault(self) -> None:
        kinds = ["start", "start", "kill", "vanish", "exit", "pause", "stop", "stutter", "block"]
        kind = self.rng.choice([*kinds, "fail", "retry"])
        if kind == "start" or not self.processes:
            self.start()
            return
        process = self.rng.choice(self.rng.choice([self.leaders(), []]) or self.processes)
        if kind == "kill":
            self.end(process)
        elif kind == "vanish":
            self.vanish(process)
        elif kind == "exit":
            process.leaving = True
        elif kind == "block" and process not in self.leaders():
            process.blocked_until = self.now + 30
        elif kind in ("pause", "stop") and process.paused_until + 1 < self.now:
            self.pause(process, self.rng.choice([1.5, 1.95] if kind == "pause" else [2.5, 7, 14]))
        elif kind == "stutter" and process.paused_until + 1 < self.now:
            self.stutter(process)
        elif kind == "fail" and process.job is not None:
            self.fail(process)
        elif kind == "retry":
            process.failed = process.candidate.failed = False

    def pause(self, process: Process, pause_s: float) -> None:
        process.paused_until, term = self.now + pause_s, process.candidate.term
        grace_s = min(x.grace_s for x in (process, *self.processes, *process.known))
        is_recent = process.paused_in is term and process.candidate.ballot.vote.startswith("?")
        if pause_s > max(1.5, grace_s) or is_recent:
            process.excused = term
        if pause_s > max(HIDDEN_AFTER_S, grace_s) or (is_recent and grace_s):
            process.replaced = term
        if pause_s > 1.5:
            process.paused_in = term
        for other in self.processes:  # a paused standby does not answer the call of its leader
            if other is not process and other.paused_in is other.candidate.term:
                other.excused = other.paused_in

    def stutter(self, process: Process) -> None:
        """Pause again and again, and run too briefly in between to be heard for sure."""
        for _ in range(5):
            self.pause(process, 3.0)
            self.advance(3.0 + TICK_S)

    def fail(self, process: Process) -> None:
        process.failed, process.job, process.excused = True, None, process.candidate.term
        process.candidate.fail()

    def vanish(self, process: Process) -> None:
        self.processes.remove(process)
        self.vanished.append(process)
        self.changed_at = self.now
        for other in self.processes:
            if other.paused_in is other.candidate.term:
                other.excused = other.paused_in

    def end(self, process: Process) -> None:
        process.gone, self.changed_at = True, self.now
        self.processes.remove(process)

    # ---------------------------------------------------------------- time

    def leads(self, process: Process) -> bool:
        term = process.candidate.term
        return not (process.leaving or term.ended) and self.now < term.until

    def leaders(self) -> list[Process]:
        return [*filter(self.leads, self.processes)]

    def advance(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            running = [p for p in self.processes if p.paused_until <= self.now]
            for process in self.rng.sample(running, len(running)):
                self.receive(process)
                if self.rng.random() < 0.6 or self.now > process.stepped_at + 0.25:
                    self.step(process)
            assert not self.connected or len(self.leaders()) <= 1, "two leaders"

    def receive(self, process: Process) -> None:
        known, silent_s = process.known, process.silent_s
        for other in [x for x in known if x.gone and self.rng.random() < 0.5]:
            del known[other]
        for other in (*self.processes, *self.vanished):
            if other is process or not other.ballots:
                continue
            is_unlinked = other.paused_until > self.now or other in self.vanished
            if other.side != process.side or is_unlinked:
                silent_s[other] = silent_s.get(other, 0.0) + TICK_S
                continue
            if silent_s.get(other, 0.0) >= HIDDEN_AFTER_S and self.rng.random() >= 0.4:
                continue
            silent_s[other] = 0.0  # a hidden one is back with its old ballot
            latest = len(other.ballots) - 1
            if known.get(other) != latest and self.rng.random() < 0.5:
                known[other] = self.rng.randint(known.get(other, latest), latest)

    def step(self, process: Process) -> None:
        candidate, process.stepped_at = process.candidate, self.now
        if process.job is not None and not self.leads(process) and self.rng.random() < 0.1:
            process.job = None
        if process.leaving and process.job is None:
            self.end(process)
            return
        visible = [x for x in process.known if process.silent_s.get(x, 0.0) < HIDDEN_AFTER_S]
        near = [x for x in self.processes if x.side == process.side and x is not process]
        presence, term, led = candidate.presence, candidate.term, candidate.ballot.role == "leading"
        self.decide(process, visible, near)
        if led and candidate.ballot.role != "leading" and self.connected:
            assert term is process.excused or len(visible) + 1 < self.quorum, "needlessly deposed"
        if candidate.term is not term:
            self.begin_term(process, visible)
        if candidate.presence is not presence:
            wanted = {x: len(x.ballots) - 1 for x in near if x.ballots}
            process.meeting = self.now + MEET_MAX_S, wanted
        if process.meeting is not None:
            until, wanted = process.meeting
            met = all(x.gone or (x in visible and process.known[x] >= wanted[x]) for x in wanted)
            if met or self.now > until:
                candidate.has_met, process.meeting = True, None

    def decide(self, process: Process, visible: list[Process], near: list[Process]) -> None:
        """Run the rules of a process on its view, and publish its ballot."""
        rules, candidate = self.rules, process.candidate

        def read(owner: Process, index: int) -> Any:
            role, vote = owner.ballots[index]
            fields = (owner.name, owner.name), f"{owner.name}-{index}", rules.Role(role), vote
            return rules.Contender(*fields, owner.grace_s)

        me = read(process, len(process.ballots) - 1) if process.ballots else None
        others = sorted(read(x, process.known[x]) for x in visible)
        options = {"idle": process.job is None, "able": process.blocked_until < self.now}
        hidden = [read(x, at) for x, at in process.known.items() if x not in visible]
        incomplete = any(x.ballots and x not in process.known for x in near)
        view = rules.Contenders(me, others, hidden, incomplete, process.stalled)
        candidate.step(self.now, view, **options)
        if me is None or (me.role, me.vote) != candidate.ballot:
            self.changed_at = self.now
            process.ballots.append(candidate.ballot)

    def begin_term(self, process: Process, voters: list[Process]) -> None:
        assert process.blocked_until < self.now, "elected with a blocked loop"
        for old in self.processes:
            if old.paused_in is old.candidate.term and self.now < old.paused_in.until:
                witnesses = [x for x in voters if old in x.known]
                if old.grace_s and all(x.grace_s < old.grace_s for x in (process, *witnesses)):
                    self.connected = False  # these have started during its pause, with less grace
        busy = [x for x in self.processes if x.job is not None and x.job is not x.replaced]
        assert not (self.connected and busy), "two jobs"
        if process.failed:
            process.excused = process.candidate.term
        else:
            process.job = process.candidate.term
        self.terms += 1


def load(source: str) -> ModuleType:
    rules = ModuleType(election_rules.__name__)
    exec(source, vars(rules))
    return rules


@pytest.mark.slow
def test_random_clusters_have_one_leader():
    terms = 0
    for seed in range(worlds := scaled(100) if NIGHTLY else 18):
        world = World(seed, election_rules)
        try:
            world.run()
        except AssertionError as error:
            pytest.fail(f"seed {seed}, at {world.now:.1f} s: {error}")
        terms += world.terms
    assert terms > 2 * worlds


@pytest.fixture
def world():
    return World(0, election_rules)


def elect_the_first(world, *graces):
    world.quorum = 1
    leader = world.start(graces[0])
    world.settle()
    for grace_s in graces[1:]:
        world.start(grace_s)
    world.settle()
    assert world.leaders() == [leader]
    return leader


@pytest.mark.parametrize(
    ("graces", "agreed_s"),
    [
        ((0, 0), 0),
        ((20, 20, 20), 20),
        ((20, 10), 10),
        ((10, 20), 10),
        ((20, 20, 10), 10),
        ((20, 0), 0),
        ((20, 20, 0), 0),
        ((0, 20), 0),
    ],
    ids=str,
)
def test_smallest_grace_period_applies_to_both_sides(graces, agreed_s, world):
    leader = elect_the_first(world, *graces)
    term = leader.candidate.term
    world.pause(leader, max(agreed_s, 1.5))
    world.settle()
    assert world.leads(leader)
    assert leader.candidate.term is term
    world.pause(leader, 100)
    world.advance(max(agreed_s + 0.5, PAUSE_MAX_S) + TICK_S)
    assert (world.leaders(), world.terms) == ([], 1)
    world.advance(HIDDEN_AFTER_S + 2.5)
    assert world.terms == 2


@pytest.mark.parametrize(("grace_s", "kept_s"), [(0, 0), (10, 10)])
def test_stalled_node_counts_as_paused(grace_s, kept_s, world):
    leader = elect_the_first(world, grace_s)
    leader.stalled, leader.excused = True, leader.candidate.term
    world.advance(kept_s)
    assert world.leads(leader)
    world.advance(3 if grace_s else 0.3)
    assert not world.leads(leader)


@pytest.mark.parametrize("graces", [(0, 0), (0, 0, 0)], ids=str)
def test_failed_leader_yields_even_if_it_retries_at_once(graces, world):
    leader = elect_the_first(world, *graces)
    for _ in range(6):  # whatever its rank
        world.fail(leader)
        leader.failed = leader.candidate.failed = False
        world.settle()
        (successor,) = world.leaders()
        assert successor is not leader
        leader = successor


def test_candidates_that_have_all_failed_come_to_rest(world):
    elect_the_first(world, 0, 0, 0)
    for _ in range(3):
        world.fail(*world.leaders())
        world.settle()
    assert world.terms == 3


@pytest.mark.parametrize(
    ("graces", "newcomer_s"),
    [((20,), 20), ((20,), 30), ((20, 20), 0)],
    ids=str,
)
def test_candidate_that_starts_during_the_pause_waits(graces, newcomer_s, world):
    leader = elect_the_first(world, *graces)
    world.pause(leader, 20)
    world.advance(1)
    world.start(newcomer_s)
    world.advance(18.9)
    assert world.terms == 1
    world.settle()
    assert (world.terms == 1) is (newcomer_s >= 20)


@pytest.mark.parametrize("seed", range(4))  # either rank
def test_lone_leader_gives_way_to_a_winner_without_grace(seed, world):
    world.rng.seed(seed)
    leader = elect_the_first(world, 20)
    world.pause(leader, 10)
    newcomer = world.start(0)
    world.settle()
    assert (world.leaders(), world.terms) == ([newcomer], 2)
    assert (leader.candidate.loss.name, round(leader.candidate.pause_s)) == ("PAUSED", 10)


PLANTED = {
    "a claim needs no votes": ("all(other.vote == me.ref for other in others)", "True"),
    "one vote is enough": ("all(other.vote == me.ref for", "not others or any(other.vote for"),
    "a newcomer claims at once": ("able and self.has_met", "able"),
    "a blocked loop claims": ("able and self.has_met", "self.has_met"),
    "a pause is not noticed": ("if now >= self.until:", "if self.until == -inf:"),
    "an old ballot deposes": ("rival.vote == me.ref for", "rival < me for"),
    "no leader yields": ("if outranked or ", "if "),
    "a leader ignores the quorum": (" or not self._has_quorum(view)", ""),
    "the job is not waited for": ("was is not Role.RESIGNING or idle", "True"),
    "no claim is withdrawn": ("all(me < claim for claim in claims)", "True"),
    "a failed leader stays": ("(self.failed and self._sees_standby)", "False"),
    "a failed candidate stands": ("self.failed or self._yielding", "self._yielding"),
    "grace is not kept": ("max(self._pause_max_s, _with_margin(self.grace_s))", "2.0"),
    "grace is not agreed": ("self.grace_s = limiter.grace_s", "self.grace_s = me.grace_s"),
    "a hidden leader is not awaited": (" or self._awaits_hidden_leader(now, me, view)", ""),
    "a hidden leader is awaited for ever": ("self._hidden_since.get(x.ref, now)", "now"),
    "a newcomer ignores a hidden node": ("view.incomplete or ", ""),
    "pauses never add up": ("min(now, hidden_at)", "now"),
    "a call is not answered": ("Ballot(waiting, calls[0])", "Ballot(waiting)"),
}


FIRST_SEED = {
    "the job is not waited for": 75,
    "pauses never add up": 95,
    "a newcomer claims at once": 90,
}
"""Where to start looking for the rare ones. This only saves time."""


@pytest.mark.slow
@pytest.mark.parametrize("bug", PLANTED)
def test_planted_bug_is_found(bug):
    right, wrong = PLANTED[bug]
    source = inspect.getsource(election_rules)
    assert source.count(right) == 1
    rules = load(source.replace(right, wrong))
    with pytest.raises(AssertionError):  # noqa: PT012
        test_candidates_that_have_all_failed_come_to_rest(World(0, rules))
        test_candidate_that_starts_during_the_pause_waits((20,), 20, World(0, rules))
        test_smallest_grace_period_applies_to_both_sides((20, 10), 10, World(0, rules))
        for seed in range(FIRST_SEED.get(bug, 0), 500):
            World(seed, rules).run()
