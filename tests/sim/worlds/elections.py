"""A candidate on a simulated node. It runs the real rules, as `ElectionThread` does."""

from typing import Final

from crdtpubsub.coordination.election_rules import Candidate, Contender, Contenders, Meeting, Role
from crdtpubsub.coordination.election_thread import REDIAL_S, STEP_S
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

CHANNEL: Final = "election"
CLIENT: Final = "candidate"


class SimulatedCandidate:
    """It never has a job, and each meeting takes as long as `Meeting` allows."""

    def __init__(self, world: World, process: Process, scope: str, grace_s: float) -> None:
        self._world = world
        self._process = process
        self._scope = scope
        self._grace_s = grace_s
        self._pause_max_s = process.config.suspicion_min_s(1)
        self._rules = Candidate(1, self._pause_max_s)
        self._meeting: Meeting | None = None
        self._step()

    @property
    def leads(self) -> bool:
        return self._rules.term.holds(self._process.clock())

    def _step(self) -> None:
        process, rules, now = self._process, self._rules, self._process.clock()
        process.feed(lambda writer: writer.follow(self._scope, CHANNEL))
        before, presence = rules.ballot, rules.presence
        view = self._view()
        rules.step(now, view, idle=True, able=True)
        if view.me is None or rules.ballot != before:
            meta = " ".join(rules.ballot).encode()
            process.feed(lambda writer: writer.join(self._scope, CHANNEL, CLIENT, "", meta))
        if self._meeting is None or rules.presence is not presence:
            self._meeting = Meeting(now, self._pause_max_s + REDIAL_S, process.config.resume_s)
        progress = process.engine.discovery_progress(self._scope, CHANNEL)
        rules.has_met |= now >= self._meeting.ends_at(now, progress)
        self._world.later(STEP_S / 5, self._step)

    def _view(self) -> Contenders:
        engine = self._process.engine
        members = engine.member_set(self._scope)
        me, others, silent = None, [], []
        for owner, client, seq in engine.members(self._scope, CHANNEL, include_down=True):
            extra = members.attributes(owner, seq)
            role, vote = extra.meta.decode().split(" ")
            ref = f"{owner}:{seq}:{extra.version}"
            entry = Contender((owner, client), ref, Role(role), vote, self._grace_s)
            if owner == engine.me:
                me = entry
            elif engine.is_visible(owner):
                others.append(entry)
            elif self._grace_s:
                silent.append(entry)
        incomplete = engine.may_miss_members(self._scope, CHANNEL)
        is_cut_off = bool(engine.cluster.broker) and not engine.brokered.connected
        return Contenders(me, sorted(others), silent, incomplete, stalled=is_cut_off)
