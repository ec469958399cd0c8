"""The rules of an election in seeded random clusters, on simulated time.

Each candidate has its own, late view of the others' ballots. Processes start, exit, die, pause and
block their loops; the network is split and healed.
"""

from __future__ import annotations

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
SETTLE_MAX_S: Final = 20.0


@dataclass(eq=False, repr=False)  # a repr would follow every path through `known`
class Process:
    name: str
    side: int
    candidate: Any
    ballots: list[Any] = field(default_factory=list)  # all that it has published
    known: dict[Process, int] = field(default_factory=dict)  # an index into their `ballots`
    silent_s: dict[Process, float] = field(default_factory=dict)
    meeting: tuple[float, dict[Process, int]] | None = None  # its deadline, and what it must learn
    stepped_at: float = 0.0
    paused_until: float = 0.0
    blocked_until: float = 0.0
    job: Any = None  # the term in which its running job began
    excused: Any = None  # a term that had a reason to end
    replaced: Any = None  # a term whose job may outlast the next election
    leaving: bool = False
    gone: bool = False


class World:
    def __init__(self, seed: int, rules: ModuleType) -> None:
        self.rng, self.rules, self.now = Random(seed), rules, 0.0
        self.quorum = self.rng.choice([1, 1, 2, 3])
        self.processes: list[Process] = []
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
        self.connected = True

    def settle(self) -> None:
        until, self.changed_at = self.now + SETTLE_MAX_S, self.now
        while self.now < self.changed_at + HIDDEN_AFTER_S + 0.5:
            assert self.now < until, "the election does not come to rest"
            for p in self.processes:
                if p.meeting or p.paused_until > self.now or (p.job and not self.leads(p)):
                    self.changed_at = self.now
            self.advance(0.5)
        for side in range(self.sides):
            here = [p for p in self.processes if p.side == side]
            able = any(p.blocked_until < self.now - 1 for p in here)
            leaders = [p for p in self.leaders() if p.side == side]
            if len(here) < self.quorum:
                assert not leaders, "a leader below the quorum"
            elif able or leaders:
                assert len(leaders) == 1, f"{len(leaders)} leaders at rest"

    # ---------------------------------------------------------------- faults

    def start(self) -> None:
        candidate = self.rules.Candidate(self.quorum, PAUSE_MAX_S)
        name = f"{self.rng.getrandbits(32):08x}"
        self.processes.append(Process(name, self.rng.randrange(self.sides), candidate))

    def fault(self) -> None:
        kind = self.rng.choice(["start", "start", "kill", "exit", "pause", "stop", "block"])
        if kind == "start" or not self.processes:
            self.start()
            return
        process = self.rng.choice(self.rng.choice([self.leaders(), []]) or self.processes)
        if kind == "kill":
            self.end(process)
        elif kind == "exit":
            process.leaving = True
        elif kind == "block" and process not in self.leaders():
            process.blocked_until = self.now + 30
        elif kind in ("pause", "stop") and process.paused_until + 1 < self.now:
            pause_s = self.rng.choice([1.5, 1.95] if kind == "pause" else [2.5, 6.0])
            process.paused_until = self.now + pause_s
            if pause_s > 1.5:
                process.excused = process.candidate.term
            if pause_s > HIDDEN_AFTER_S:
                process.replaced = process.candidate.term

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
        for other in self.processes:
            if other is process or not other.ballots:
                continue
            if other.side != process.side or other.paused_until > self.now:
                silent_s[other] = silent_s.get(other, 0.0) + TICK_S
                continue
            if silent_s.get(other, 0.0) < HIDDEN_AFTER_S or self.rng.random() < 0.3:
                silent_s[other] = 0.0  # a hidden one is back with its old ballot
            latest = len(other.ballots) - 1
            if known.get(other) != latest and self.rng.random() < 0.5:
                known[other] = self.rng.randint(known.get(other, latest), latest)

    def step(self, process: Process) -> None:
        candidate, process.stepped_at = process.candidate, self.now
        if process.job is not None and not self.leads(process) and self.rng.random() < 0.2:
            process.job = None
        if process.leaving and process.job is None:
            self.end(process)
            return
        visible = [x for x in process.known if process.silent_s.get(x, 0.0) < HIDDEN_AFTER_S]
        others = sorted(x.ballots[process.known[x]] for x in visible)
        me = process.ballots[-1] if process.ballots else None
        presence, term = candidate.presence, candidate.term
        led, able = candidate.ballot.role == "leading", process.blocked_until < self.now
        candidate.step(self.now, me, others, idle=process.job is None, able=able)
        if me is None or (me.role, me.vote) != candidate.ballot:
            ref, self.changed_at = f"{process.name}-{len(process.ballots)}", self.now
            process.ballots.append(self.rules.Entry((process.name, ""), ref, *candidate.ballot))
        if led and candidate.ballot.role != "leading" and self.connected:
            assert term is process.excused or len(others) + 1 < self.quorum, "needlessly deposed"
        if candidate.term is not term:
            self.begin_term(process)
        if candidate.presence is not presence:
            near = [x for x in self.processes if x.side == process.side and x is not process]
            wanted = {x: len(x.ballots) - 1 for x in near if x.ballots}
            process.meeting = self.now + MEET_MAX_S, wanted
        if process.meeting is not None:
            until, wanted = process.meeting
            met = all(x.gone or (x in visible and process.known[x] >= wanted[x]) for x in wanted)
            if met or self.now > until:
                candidate.has_met, process.meeting = True, None

    def begin_term(self, process: Process) -> None:
        assert process.blocked_until < self.now, "elected with a blocked loop"
        busy = [x for x in self.processes if x.job is not None and x.job is not x.replaced]
        assert not (self.connected and busy), "two jobs"
        process.job = process.candidate.term
        self.terms += 1


def test_random_clusters_have_one_leader() -> None:
    terms = 0
    for seed in range(worlds := scaled(200) if NIGHTLY else 12):
        world = World(seed, election_rules)
        try:
            world.run()
        except AssertionError as error:
            pytest.fail(f"seed {seed}, at {world.now:.1f} s: {error}")
        terms += world.terms
    assert terms > 2 * worlds


PLANTED: Final = {
    "a claim needs no votes": ("all(other.vote == me.ref for other in others)", "True"),
    "one vote is enough": ("all(other.vote == me.ref for", "not others or any(other.vote for"),
    "a newcomer claims at once": ("able and self.has_met", "able"),
    "a blocked loop claims": ("able and self.has_met", "self.has_met"),
    "a pause is not noticed": ("if now >= self.until:", "if self.until == -inf:"),
    "an old ballot deposes": ("rival.vote == me.ref for", "rival < me for"),
    "no leader yields": ("if outranked or ", "if "),
    "a leader ignores the quorum": (" or not self._has_quorum(others)", ""),
    "the job is not waited for": ("was is not Role.RESIGNING or idle", "True"),
    "no claim is withdrawn": ("all(me < claim for claim in claims)", "True"),
}


@pytest.mark.parametrize("bug", PLANTED)
def test_planted_bug_is_found(bug: str) -> None:
    right, wrong = PLANTED[bug]
    source, rules = inspect.getsource(election_rules), ModuleType(election_rules.__name__)
    assert source.count(right) == 1
    exec(source.replace(right, wrong), vars(rules))
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(400):
            World(seed, rules).run()
