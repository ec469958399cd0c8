"""A random workload of queue groups, confirmed jobs and requests, with its checks.

The workload picks members as the real driver does, records each job and request, and compares them
with the deliveries. It has its own random generator, so that it does not shift the random choices
of the main script.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Final

from crdtpubsub.engine.membership.peers import PeerState
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.wire.messages import Addressed, Reply, Request

if TYPE_CHECKING:
    from crdtpubsub.sim.process import Process
    from crdtpubsub.sim.world import World


_CHANNEL: Final = "work"
_GROUP_OF: Final = {"p0": "pack", "p1": "pack", "s0": "ship"}
"""Clients never change groups: a client that did could get one message from both groups."""

_REPLY_S: Final = 5.0
_SLACK_S: Final = 0.5


@dataclass(slots=True)
class _Job:
    """A confirmed publication to one member of a queue group."""

    asker: Process
    group: str
    payload: bytes
    number: int  # the key in `Process.settled`
    deadline: float  # on the world's clock
    last: bool  # sent after the faults stopped, to a group with a reachable member


@dataclass(slots=True)
class _Question:
    """A request and the members that it was sent to."""

    asker: Process
    request: Request
    deadline: float
    last: bool
    member: GroupMember = ("", NodeId(""))  # the latest recipient
    counter: int = 0
    refused: list[GroupMember] = field(default_factory=list)
    outcome: Outcome | None = None
    over: bool = False


class Work:
    """The queue group and request workload of one simulation."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = Random(f"work {seed}")
        self._payload_count = 0
        self._jobs: list[_Job] = []
        self._questions: list[_Question] = []
        self._open: list[_Question] = []
        self._answered: dict[NodeId, int] = {}  # number of requests that each node has answered

    # ---------------------------------------------------------------- what users do

    def operate(self) -> None:
        """Sometimes perform a random operation on a random node, then let the workers answer."""
        rng = self._rng
        if rng.random() < 0.65:
            return
        active = [process for process in self._world.running() if not process.paused]
        if not active:
            return
        process = rng.choice(active)
        suspects = any(p.state is PeerState.SUSPECT for p in process.engine.peers())
        roll = 1.0 if suspects else rng.random()  # suspicions are brief: send a request now
        if roll < 0.35:
            self._change_worker(process)
        elif roll < 0.45:
            self._world.publish(process.index, _CHANNEL, self._payload())
        elif roll < 0.75:
            self._ask_groups(process, rng.choice((0.2, 1.0, 3.0)))
        else:
            self._request(process, rng.choice((0.3, 1.0, 4.0)))
        self._advance(active, 0.6)

    def _payload(self) -> bytes:
        self._payload_count += 1
        return b"work %d" % self._payload_count

    def _change_worker(self, process: Process) -> None:
        """Let a worker join or leave, or change which workers have full queues."""
        world, rng, i = self._world, self._rng, process.index
        client = rng.choice(tuple(_GROUP_OF))
        match rng.randrange(8):
            case 0 | 1 | 2 | 3:
                world.join(i, _CHANNEL, client, group=_GROUP_OF[client])
            case 4:
                world.join(i, _CHANNEL, "plain")
            case 5:
                world.leave(i, _CHANNEL, client)
            case 6:
                process.full = set(rng.sample(tuple(_GROUP_OF), rng.randint(1, 3)))
            case _:
                process.full = set()

    def _ask_groups(self, process: Process, wait_s: float, *, last: bool = False) -> None:
        payload = self._payload()
        process.push_pending_changes(DEFAULT_SCOPE)
        for group, members in process.engine.route(DEFAULT_SCOPE, _CHANNEL).groups:
            message = Addressed(0, DEFAULT_SCOPE, _CHANNEL, "", payload, group=group)
            number = process.ask_one(message, wait_s)
            reached = last and bool(self._in_reach(process, members))
            deadline = self._world.now + wait_s
            self._jobs.append(_Job(process, group, payload, number, deadline, reached))

    def _request(self, process: Process, wait_s: float, *, last: bool = False) -> None:
        payload = self._payload()
        request = Request(
            0,
            DEFAULT_SCOPE,
            _CHANNEL,
            "",
            payload,
            id=self._payload_count,
            within_ms=int(wait_s * 1000),
        )
        question = _Question(process, request, self._world.now + wait_s, last)
        self._questions.append(question)
        self._open.append(question)
        self._dispatch(question)

    def _dispatch(self, question: _Question) -> None:
        """Send the request to the next member in turn, as `Node.request` does."""
        process, request = question.asker, question.request
        engine = process.engine
        process.push_pending_changes(DEFAULT_SCOPE)
        all_members = engine.router(DEFAULT_SCOPE).all_members(_CHANNEL)
        round_robin = engine.router(DEFAULT_SCOPE).round_robin
        for member in round_robin.order(_CHANNEL, NO_GROUP, all_members):
            if member in question.refused:
                continue
            self._check_pick(process, member, all_members, question.refused)
            round_robin.took(_CHANNEL, NO_GROUP, member)
            question.member = member
            client, owner = member
            attempt = Request(
                0,
                DEFAULT_SCOPE,
                _CHANNEL,
                client,
                request.payload,
                id=request.id,
                within_ms=request.within_ms,
            )
            if owner == process.node:
                question.outcome = process.ask_own(attempt)
            else:
                left_s = question.deadline - self._world.now
                question.counter = process.ask(attempt, (owner,), left_s)
            return
        question.over = True
        if not all_members and process.engine.members(DEFAULT_SCOPE, _CHANNEL):
            self._world.checks.fail(f"node {process.index} says that nobody is there to ask")

    def _check_pick(
        self,
        process: Process,
        member: GroupMember,
        all_members: tuple[GroupMember, ...],
        refused: list[GroupMember],
    ) -> None:
        """Fail if a suspect or lagging member was picked while a healthy one is reachable."""
        peers = {peer.node: peer for peer in process.engine.peers()}
        doubtful = [
            other
            for other in all_members
            if (peer := peers.get(other[1])) is not None
            and peer.linked
            and (peer.lagging or peer.state is not PeerState.ALIVE)
        ]
        good = [
            other
            for other in all_members
            if other not in doubtful
            and other not in refused
            and (other[1] == process.node or process.engine.link_of(other[1]) is not None)
        ]
        if member in doubtful and good:
            self._world.checks.fail(f"node {process.index} asks {member}, a suspect, not {good[0]}")
        self._world.rare["suspect_passed"] += bool(doubtful and good)

    # ---------------------------------------------------------------- replies and retries

    def _advance(self, active: Iterable[Process], answering: float) -> None:
        """Let workers reply with probability `answering`, then poll the open requests."""
        for process in active:
            done = self._answered.get(process.node, 0)
            while done < len(process.asked) and self._rng.random() < answering:
                asker, request = process.asked[done]
                done += 1
                reply = Reply(0, request.id, b"re " + request.payload)
                if asker == process.node:
                    process.replies.append((asker, reply))
                elif process.engine.is_visible(asker):
                    process.ask(reply, (asker,), _REPLY_S)
            self._answered[process.node] = done
        for question in self._open:
            self._poll(question)
        self._open = [question for question in self._open if not question.over]

    def _poll(self, question: _Question) -> None:
        process, (_, owner) = question.asker, question.member
        if process.paused or not process.running:
            question.over = not process.running
            return
        if question.counter:
            outcomes = process.settled[question.counter].get(owner)
            question.outcome = None if outcomes is None else outcomes[0]
        if question.outcome is not None and question.outcome.refused:
            question.refused.append(question.member)
            question.outcome, question.counter = None, 0
            question.over = self._world.now >= question.deadline
            if not question.over:
                self._world.rare["asked_again"] += 1
                self._dispatch(question)
        elif any(reply.id == question.request.id for _, reply in process.replies):
            question.over = True
        elif owner != process.node and not process.engine.is_visible(owner):
            question.over = True  # the lost member may have handled the request: do not retry
            self._world.rare["asked_gone"] += 1
        elif self._world.now >= question.deadline:
            question.over = True

    # ---------------------------------------------------------------- when the faults stopped

    def last_round(self) -> None:
        """Send jobs and requests that must succeed after convergence, then check all results."""
        world = self._world
        running = world.running()
        for process in running:
            process.full = set()
        self._advance(running, 1.0)
        for process in self._rng.sample(running, min(2, len(running))):
            self._ask_groups(process, 3.0, last=True)
            self._request(process, 3.0, last=True)
        fair = self._publish_fairly(self._rng.choice(running))
        world.run_for(1.0)
        self._advance(running, 1.0)
        world.run_for(1.0)
        self._advance(running, 1.0)
        self._judge(fair)

    def _in_reach(self, process: Process, members: Iterable[GroupMember]) -> list[GroupMember]:
        passes, number = self._world.network.passes, self._world.number
        i = process.index
        return [
            (client, owner)
            for client, owner in members
            if owner == process.node
            or (
                process.engine.link_of(owner) is not None
                and passes(i, number(owner))
                and passes(number(owner), i)
            )
        ]

    def _publish_fairly(self, process: Process) -> dict[str, tuple[set[bytes], int]]:
        """Publish at least two rounds; return the payloads and size of each healthy group."""
        engine = process.engine
        groups = dict(engine.route(DEFAULT_SCOPE, _CHANNEL).groups)
        good = {peer.node for peer in engine.peers() if peer.state is PeerState.ALIVE}
        fair = {
            group: len(members)
            for group, members in groups.items()
            if self._in_reach(process, members) == list(members)
            and all(owner == process.node or owner in good for _, owner in members)
        }
        payloads = {self._payload() for _ in range(2 * max(fair.values(), default=0))}
        for payload in sorted(payloads):
            self._world.publish(process.index, _CHANNEL, payload)
        return {group: (payloads, size) for group, size in fair.items()}

    def _judge(self, fair: dict[str, tuple[set[bytes], int]]) -> None:
        fail = self._world.checks.fail
        took = Counter[tuple[str, bytes]]()
        for process in self._world.processes:
            for group, client, payload in process.worked:
                took[group, payload] += 1
                if _GROUP_OF[client] != group:
                    fail(f"{client} of node {process.index} got {payload!r}, which was for {group}")
        if twice := sorted(job for job, times in took.items() if times > 1):
            fail(f"a group got it twice: {twice[:3]}")
        for job in self._jobs:
            self._judge_job(job, took[job.group, job.payload])
        for question in self._questions:
            self._judge_question(question)
        for process in self._world.processes:
            replies = Counter(reply.id for _, reply in process.replies)
            if twice_replied := [number for number, times in replies.items() if times > 1]:
                fail(f"node {process.index}: two answers to {twice_replied[:3]}")
        for group, (payloads, size) in sorted(fair.items()):
            each = Counter(
                (process.node, client)
                for process in self._world.processes
                for of, client, payload in process.worked
                if of == group and payload in payloads
            )
            if (
                sorted(each.values()) != [len(payloads) // size] * size
                and len(payloads) % size == 0
            ):
                fail(f"of {size} in {group} each got {sorted(each.values())} of {len(payloads)}")
            if sum(each.values()) != len(payloads):
                fail(f"{group} got {sum(each.values())} of {len(payloads)}, and all was well")

    def _judge_job(self, job: _Job, times: int) -> None:
        if not job.asker.running:
            return  # a stopped publisher gets no receipt
        fail, outcomes = self._world.checks.fail, job.asker.settled[job.number]
        what = f"{job.payload!r} of node {job.asker.index} to {job.group}"
        if not outcomes:
            if self._world.now > job.deadline + _SLACK_S:
                fail(f"{what}: never settled")
            return
        ((owner, (outcome, clients)),) = outcomes.items()
        if outcome is Outcome.DELIVERED and (times, clients) != (1, 1):
            fail(f"{what}: said to be delivered to {clients}, came {times} times")
        if outcome.refused and times:
            fail(f"{what}: {outcome}, and delivered")
        if job.last and outcome is not Outcome.DELIVERED and not self._forgot(owner, outcome):
            fail(f"{what}: {outcome}, though all was well")

    def _forgot(self, owner: NodeId, outcome: Outcome | None) -> bool:
        """Return whether a purge at the owner explains an UNKNOWN outcome.

        The publisher learns only now that it was purged: its message referred to a table of answers
        that the owner has dropped (seed 847).
        """
        processes = [process for process in self._world.processes if process.node == owner]
        return outcome is Outcome.UNKNOWN and processes[0].engine.counters["purged"] > 0

    def _judge_question(self, question: _Question) -> None:
        fail, process = self._world.checks.fail, question.asker
        payload = question.request.payload
        what = f"request {payload!r} of node {process.index}"
        got = [
            (request.client, process.node)
            for process in self._world.processes
            for _, request in process.asked
            if request.payload == payload
        ]
        if len(got) > 1:
            fail(f"{what} was handled {len(got)} times: {got}")
        if lied := [member for member in got if member in question.refused]:
            fail(f"{what}: {lied} refused it, and has it")
        replies = [r for r in process.replies if r[1].id == question.request.id]
        for sender, reply in replies:
            if sender != question.member[1] or got != [question.member]:
                fail(f"{what}: {sender[:6]} answered, {question.member} was asked")
            if reply.payload != b"re " + payload:
                fail(f"{what}: answered {reply.payload!r}")
        if not process.running:
            return
        if question.outcome is Outcome.DELIVERED and got != [question.member]:
            fail(f"{what}: {question.member} is said to have it")
        if question.last and not replies and question.member[0]:
            reached = bool(self._in_reach(process, [question.member]))
            if reached and not self._forgot(question.member[1], question.outcome):
                fail(f"{what}: no answer of {question.member}, though all was well")
