"""The decisions of one candidate, without I/O and without a clock.

Each candidate is a member of one channel, and its metadata hold its `Ballot`: a role and a vote. In
this module, a *job* is the application's work that only the leader may run. The roles are:

    JOINING    it only votes: it may not know all candidates, lacks the quorum, its event loop is
               blocked, or its job has failed
    STANDBY    it could lead. If nobody leads or claims, the standby of the best rank claims.
    CLAIMING   it leads once every other visible candidate has voted for this very claim
    LEADING    it stays until it is paused, removed, below the quorum, or outranked by another
               leader when a partition heals; or until its job has failed and it sees a standby
    RESIGNING  it does not lead, but its job still runs, so it does not vote

A *term* is one leadership. A *ref* identifies one ballot of one candidate, and a vote is the ref of
the ballot that it supports. A candidate is *hidden* while its node is down but may still run.
For example, A and B start, and A has the better rank:

    A                          B
    STANDBY                    STANDBY
    CLAIMING, with the ref r   STANDBY
    CLAIMING                   STANDBY, votes for r
    LEADING                    STANDBY

Two candidates never lead at once if either sees the other: a vote for a claim proves that the voter
sees the claimant, and was not leading. To lead, the voter then needs the claimant's vote, which a
leader does not give. A vote travels with the voter's role, so an outdated view delays an election,
and never decides it. Nor does any clock of another node.

A leader holds a *lease*, which each step renews. It ends if the process pauses for `pause_max_s`,
the earliest time at which the others can hide its node. Candidates can set a *grace period*, which
lets the term survive a longer pause. If theirs differ, the smallest applies. The steps are:

    1. The leader pauses. Its lease lasts for the grace period.
    2. The others hide it, and count down the grace period. Meanwhile they neither claim nor vote,
       so a newcomer cannot win either.
    3. The leader resumes in time, and *calls* for new votes. Until it has them, the others may
       still be counting down, so it cannot renew its lease beyond the end of that count.
    4. All have voted for the call, which proves that they see the leader. It renews as usual.

A second lease, `Candidate.presence`, detects the pauses of any candidate. A new presence begins at
the start, and after each pause, stall or removal. The candidate cannot claim until it has *met* the
others in that presence: it has fetched their members, or its `Meeting` has timed out. In step 3, a
leader's `_seen_at` is older than `_present_since`: it has no proof yet that the others see it.
"""

from collections.abc import Sequence
from enum import Enum, StrEnum, auto
from math import inf
from typing import Final, NamedTuple

GRACE_MARGIN_S: Final = 0.5
"""Added to each grace period, so that a pause of exactly that length does not end the term.

A pause begins up to a step after the last renewal, and the next renewal takes a moment.
"""

CALL: Final = "?"
"""The prefix of the vote with which a leader calls for votes. No ref or client id has it."""


class Role(StrEnum):
    """The values are part of the metadata that other nodes read."""

    JOINING = "joining"
    STANDBY = "standby"
    CLAIMING = "claiming"
    LEADING = "leading"
    RESIGNING = "resigning"


class Loss(Enum):
    """Why a term has ended."""

    REMOVED = auto()
    PAUSED = auto()
    YIELDED = auto()
    OUTVOTED = auto()


class Ballot(NamedTuple):
    """What a candidate publishes. Its metadata are these fields, and then its grace period.

    They form a list, because the `object_hook` of a codec may convert dicts.
    """

    role: Role
    vote: str = ""
    """The `Contender.ref` of the claim or the call that it supports.

    A leader does not vote, and uses this field for the first of these that applies:

        the ref of another leader   that rival must resign
        `CALL` and a time           the leader calls for votes after a pause
        a client id                 that candidate's shorter grace period limits the leader's
    """


class Contender(NamedTuple):
    """A candidate as the channel lists it. Contenders sort by rank, the best first."""

    rank: tuple[str, str]
    """Its node id and its client id."""
    ref: str
    """Changes with each new ballot, so a vote never counts for a later claim."""
    role: Role
    vote: str
    grace_s: float = 0.0

    @property
    def node_id(self) -> str:
        """The id of its node."""
        node_id, _client_id = self.rank
        return node_id

    @property
    def client_id(self) -> str:
        """The id of its client."""
        _node_id, client_id = self.rank
        return client_id


class Contenders(NamedTuple):
    """What a node knows of the candidates at one moment."""

    me: Contender | None
    """This candidate; None if the channel does not have its last ballot."""
    others: Sequence[Contender]
    """The other visible candidates, sorted."""
    hidden: Sequence[Contender] = ()
    """The hidden candidates that are not known to be dead."""
    incomplete: bool = False
    """Whether a node runs that has not sent its members."""
    stalled: bool = False
    """Whether this node's I/O thread hangs or has yet to resume, or it has lost its broker."""


class Lease:
    """A period that ends for good if it is not renewed in time. Any thread may check it."""

    def __init__(self, until: float = -inf) -> None:
        self.until = until
        self.ended = False

    def holds(self, now: float) -> bool:
        """Return whether the period has lasted until now. If not, it stays ended."""
        if now >= self.until:
            self.ended = True  # a renewal that is under way must not bring it back
        return not self.ended


class Meeting:
    """How long a candidate tries to fetch the others' members, if some node does not answer.

    Behind a slow broker, each step of discovery takes seconds. So the wait ends only `patience_s`
    after the last progress, or after `limit_s` in all.
    """

    def __init__(self, now: float, patience_s: float, limit_s: float) -> None:
        self._patience_s = patience_s
        self._limit_at = now + max(patience_s, limit_s)
        self._progress = -inf
        self._progress_at = now

    def ends_at(self, now: float, progress: int) -> float:
        """Return when the wait ends. `progress` grows with each new peer and member list."""
        if progress > self._progress:
            self._progress = progress
            self._progress_at = now
        return min(self._progress_at + self._patience_s, self._limit_at)


class Candidate:
    """The state of this process's candidate. Call `step` after each change, and regularly."""

    def __init__(self, quorum: int, pause_max_s: float) -> None:
        self.ballot = Ballot(Role.JOINING)
        self.term = Lease()
        """Holds while this candidate leads. Each leadership has a new one."""
        self.presence = Lease()
        """Holds while the others cannot have lost sight of this candidate. A pause ends it."""
        self.has_met = False
        """The caller sets this once it has fetched the others' members, in this `presence`."""
        self.failed = False
        """Set by `fail`. The caller clears it when it has a job again."""
        self.loss = Loss.PAUSED
        """Why the last term has ended."""
        self.grace_s = 0.0
        """The grace period of the current or last term."""
        self.pause_s = 0.0
        """For how long the others did not hear this leader, at its last pause."""
        self._quorum = quorum
        self._pause_max_s = pause_max_s
        self._present_since = -inf  # when the current `presence` began
        self._called_at = -inf  # when this leader last called for votes
        self._seen_at = -inf  # when the others were last known to see this leader
        self._saw_leader = False  # during the current `presence`
        self._hidden_since: dict[str, float] = {}  # by `Contender.ref`
        self._sees_standby = False
        # Its job has failed, and it lets a standby take over. This outlasts `failed`: it ends only
        # when another candidate leads, or no standby is left.
        self._yielding = False

    def fail(self) -> None:
        """Yield to a standby, at once if there is one. Any thread may call this."""
        self.failed = True
        if self._sees_standby:
            self._yielding = self.term.ended = True

    def step(self, now: float, view: Contenders, *, idle: bool, able: bool) -> None:
        """Decide the next ballot, which the caller publishes before the next step.

        Args:
            now: the time, read before the view.
            view: the candidates.
            idle: whether no job runs.
            able: whether a job could start.
        """
        was = self.ballot.role
        me = view.me
        self._sees_standby = any(other.role is Role.STANDBY for other in view.others)
        self._hidden_since = {x.ref: self._hidden_since.get(x.ref, now) for x in view.hidden}
        out_of_sight = me is None or view.stalled or not self.presence.holds(now)
        if out_of_sight:  # the others may have lost sight of this candidate, so start anew
            self.presence = Lease()
            self._present_since = now
            self.has_met = self._saw_leader = False
        if was is Role.LEADING:
            self.ballot = self._resign(Loss.REMOVED) if me is None else self._lead(now, me, view)
        elif me is None or out_of_sight:
            self.ballot = Ballot(was if was is Role.RESIGNING else Role.JOINING)
        elif was is not Role.RESIGNING or idle:  # a resigning candidate first waits for its job
            self.ballot = self._stand(now, me, view, ready=able and self.has_met)
        self.presence.until = now + self._pause_max_s

    # ---------------------------------------------------------------- leading

    def _begin_term(self, now: float, me: Contender, view: Contenders) -> Ballot:
        self._seen_at = now
        limiter_id = self._agree_on_grace(me, view)
        self.term = Lease(self._lease_end(now))
        return Ballot(Role.LEADING, limiter_id)

    def _lead(self, now: float, me: Contender, view: Contenders) -> Ballot:
        if self._yielding or (self.failed and self._sees_standby):
            self._yielding = True
            return self._resign(Loss.YIELDED)
        if self._seen_at < self._present_since:  # the others have not seen it since its pause
            self.pause_s = now - self._seen_at
        # The others may hide a stalled node, and only a grace period keeps them from electing
        # another leader then.
        if not self.term.holds(now) or (view.stalled and not self.grace_s):
            return self._resign(Loss.PAUSED)
        # A rival is another leader. This one resigns only if a rival has named its current ballot.
        # So the outdated ballot of a leader that was paused deposes nobody.
        rivals = [other for other in view.others if other.role is Role.LEADING]
        outranked = any(rival.vote == me.ref for rival in rivals)
        limiter_id = self._agree_on_grace(me, view)
        call = self._call_after_pause(now, me, view)
        self.term.until = self._lease_end(now)
        # Until `has_met`, this leader has only just resumed. A candidate with a shorter grace
        # period may have started and won during the pause.
        replaced = not self.has_met and any(rival.grace_s < me.grace_s for rival in rivals)
        if replaced or not self.term.holds(now):  # the new end of the lease may be in the past
            return self._resign(Loss.PAUSED)
        if outranked or not self._has_quorum(view):
            return self._resign(Loss.OUTVOTED)
        if rivals and me < rivals[-1]:  # name the rival of the worst rank, which must resign
            return Ballot(Role.LEADING, rivals[-1].ref)
        return Ballot(Role.LEADING, call or limiter_id)

    def _resign(self, loss: Loss) -> Ballot:
        self.term.ended = True
        self.loss = loss
        return Ballot(Role.RESIGNING)  # even if no job runs, since one may be about to start

    def _agree_on_grace(self, me: Contender, view: Contenders) -> str:
        """Adopt the shortest grace period; return the client id that has it, unless it is ours."""
        limiter = min([me, *view.others, *view.hidden], key=lambda entry: entry.grace_s)
        self.grace_s = limiter.grace_s
        return "" if limiter is me else limiter.client_id

    def _call_after_pause(self, now: float, me: Contender, view: Contenders) -> str:
        """Do steps 3 and 4; return the call that the others have yet to answer, or "".

        This also advances `_seen_at`, on which the end of the lease depends.
        """
        voters = [x for x in view.others if x.role not in (Role.LEADING, Role.RESIGNING)]
        if me.vote.startswith(CALL):  # a call is under way
            if view.stalled or any(voter.vote != me.ref for voter in voters):
                return me.vote
            self._seen_at = self._called_at  # all have answered, so they saw it at that time
        is_seen_since_pause = self._seen_at >= self._present_since
        has_nobody_to_ask = not voters and not view.stalled
        if is_seen_since_pause or has_nobody_to_ask:
            self._seen_at = now
            return ""
        self._called_at = now
        return f"{CALL}{now}"

    def _lease_end(self, now: float) -> float:
        """Return when the lease ends. It lasts `lease_s` from `now`, except in step 3.

        In that step, it counts from the time at which the others may have hidden this leader.
        """
        lease_s = max(self._pause_max_s, _with_margin(self.grace_s))
        # This is the earliest time at which the others hide this leader, and begin to count down.
        hidden_at = self._seen_at + self._pause_max_s
        return min(now, hidden_at) + lease_s

    # ---------------------------------------------------------------- waiting

    def _stand(self, now: float, me: Contender, view: Contenders, *, ready: bool) -> Ballot:
        """Return the ballot of a candidate that does not lead.

        `ready`: it has fetched the members of the others, and could start a job.
        """
        others = view.others
        leaders = [other for other in others if other.role is Role.LEADING]
        if leaders and self.has_met:
            self._saw_leader = True
        if leaders or not self._sees_standby:  # another has taken over, or none is left to do so
            self._yielding = False
        is_last_resort = self.failed or self._yielding
        eligible = ready and self._has_quorum(view) and not self._may_miss_leader(now, me, view)
        # The others wait for the claim of a standby, so only a candidate that will claim is one.
        waiting = Role.STANDBY if eligible and not is_last_resort else Role.JOINING
        if calls := [leader.ref for leader in leaders if leader.vote.startswith(CALL)]:
            return Ballot(waiting, calls[0])  # answer the call of a leader that was paused
        resigning = any(other.role is Role.RESIGNING for other in others)
        if leaders or resigning or self._awaits_hidden_leader(now, me, view):
            return Ballot(waiting, me.vote)  # clearing the vote would cost another broadcast
        return self._vote(now, me, view, waiting, eligible=eligible)

    def _vote(
        self, now: float, me: Contender, view: Contenders, waiting: Role, *, eligible: bool
    ) -> Ballot:
        """Claim the leadership or support a claim, while no candidate leads.

        `waiting` is the role to take unless it claims, and `eligible` is whether it may claim.
        """
        others = view.others
        claims = [other for other in others if other.role is Role.CLAIMING]
        # Keep the own claim, unless a candidate of better rank claims too.
        if eligible and me.role is Role.CLAIMING and all(me < claim for claim in claims):
            elected = all(other.vote == me.ref for other in others)
            return self._begin_term(now, me, view) if elected else Ballot(Role.CLAIMING)
        # Vote for the best claim, unless the current vote is for a claim that still stands.
        if claims and all(claim.ref != me.vote for claim in claims):
            return Ballot(waiting, claims[0].ref)
        standbys = [other for other in others if other.role is Role.STANDBY]
        if waiting is Role.STANDBY:
            is_next = all(me < standby for standby in standbys)
        else:  # a candidate whose job has failed claims only as the last resort
            is_next = not standbys
        if eligible and is_next and not claims:
            return Ballot(Role.CLAIMING)
        return Ballot(waiting, me.vote)

    def _awaits_hidden_leader(self, now: float, me: Contender, view: Contenders) -> bool:
        """Return whether a hidden candidate may be a leader within its grace period.

        A hidden claimant counts too: it may have won, and paused before its next ballot was sent.
        The shorter grace period of a third candidate counts only if the leader has named that
        candidate. Otherwise it may have joined during the pause, unknown to the leader.
        """
        for leader in view.hidden:
            if leader.role not in (Role.JOINING, Role.STANDBY):
                named = [x for x in (*view.others, *view.hidden) if x.client_id == leader.vote]
                grace_s = min(entry.grace_s for entry in (me, leader, *named))
                if now < self._hidden_since[leader.ref] + _with_margin(grace_s):
                    return True
        return False

    def _may_miss_leader(self, now: float, me: Contender, view: Contenders) -> bool:
        """Return whether a paused leader may exist that this candidate does not know of.

        A candidate that has just started or resumed cannot know whether a node that does not answer
        is a leader within its grace period. So it waits that long, unless it sees a leader.
        """
        in_doubt = view.incomplete or any(other.grace_s for other in view.hidden)
        until = self._present_since + self._pause_max_s + _with_margin(me.grace_s)
        # The smallest grace period applies. So if this candidate has none, it waits for no leader.
        return in_doubt and me.grace_s > 0 and not self._saw_leader and now < until

    def _has_quorum(self, view: Contenders) -> bool:
        return len(view.others) + 1 >= self._quorum


def _with_margin(grace_s: float) -> float:
    return grace_s + GRACE_MARGIN_S if grace_s else 0.0
