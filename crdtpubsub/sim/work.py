"""A random workload of every kind of message, and the checks of their order and outcomes.

The real `Dispatcher` routes them. The workload has its own random generator, so that it does not
shift the random choices of the main script.

Any node may have the clients in `_GROUP_OF`, which join one channel. Each message has a unique
payload and a `_Call`, which keeps what its caller has learned. After the faults have stopped,
`last_round` compares each call with the clients that *got* its payload. For example:

    the call        publish b"work 7"; its receipt accepts it for node 2, and for the group "pack"
    it is owed to   the ungrouped members on node 2, and one member of "pack" on any node
    it passes if    some ungrouped member on node 2 and one of "pack" got it; or the publisher has
                    reported the loss, or still holds the message

`world.slots` has the newest `Process` of each simulated node, at the index `world.number(node id)`.
`world.processes` also has the earlier runs of nodes that were restarted.

A method named `_wrong_...` describes a violation, or returns None. `world.rare` counts the rare
situations that a simulation has reached. The checks read these attributes of each `Process`:

    delivered   (client, channel, payload) for each message that a client got
    worked      (group, client, payload) for those that it got as a member of a queue group
    routed      (envelope, payload, clients) for each unconfirmed message that came from a peer
    asked       (caller, row) for each request that a client got
    replies     (the length of `delivered` at that time, payload) for each reply that arrived
    losses      the receiving node of each message that this process has reported as lost
    returned    the warnings of messages that had no client, as publisher or as receiver
    guessed     (peer, scope) for each peer that ended about when this process learned its members
                there. Until then it got every broadcast, and their loss is not reported
"""

from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Final

from msgspec.structs import replace

from crdtpubsub._crdt.delta import PATTERN
from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.queues import Turn
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.errors import NoMembersError, QueueFullError, UnreachableError
from crdtpubsub.names import NodeId
from crdtpubsub.sim.order import ArrivalOrder
from crdtpubsub.sim.process import Process, payload_of
from crdtpubsub.sim.receipts import wrong_verdict
from crdtpubsub.sim.world import World

_SCOPE: Final = "work"
_CHANNEL: Final = "work"
_GROUP_OF: Final = {"p0": "pack", "p1": "pack", "s0": "ship", "plain": ""}
"""The queue group of each client, or ''. Clients never change groups: a client that did could get
one message from both groups."""

_SOLE_MEMBER: Final = "sole"
"""Each node has this client as the only member of a channel that is named after the node."""
_REPLY_PREFIX: Final = b"re "

_Got = list[tuple[str, NodeId]]
"""The clients that got one payload, each with its node."""


@dataclass(slots=True)
class _Call:
    """A message, and what its caller learned."""

    process: Process
    message: Outgoing  # with an `owner`, it is addressed to one client on that node
    learning: bool  # the node may not know all members yet
    after_faults: bool  # sent after the faults stopped
    at: float
    losses_before: int  # the length of `process.losses` at the call
    listed: dict[NodeId, int]  # the number of ungrouped members that the caller knew, by node
    finds_jobs_waiting: bool = False  # after the call; its own may be among them
    receipt: Receipt | None = None  # of an unconfirmed message
    owed: list[tuple[NodeId | None, str]] = field(default_factory=list)  # see `_owed`
    ticket: Ticket | None = None  # of a confirmed message
    attempts: list[PendingRequest] = field(default_factory=list)  # of a request
    # What a real caller would wait for: the nearly full buffers, and a `Turn` for each full one.
    blockers: Blockers = field(default_factory=list)


class Work:
    """The mixed workload of one simulation, in a scope that is full, sharded or mixed."""

    def __init__(self, world: World, seed: int) -> None:
        self._world = world
        self._rng = Random(f"work {seed}")
        self._sharded_share = self._rng.choice((0.0, 0.0, 0.5, 1.0))
        self._calls: dict[bytes, _Call] = {}  # by payload, in call order
        self._requests: list[_Call] = []  # the requests that have no result yet
        self._answered = Counter[NodeId]()  # how many of its `Process.asked` a node has answered
        # For the payload of each call and reply: its sender, and its place in the order of sending.
        self._order: dict[bytes, tuple[Process, int]] = {}
        # For each draining node: the length of its `routed`, and its clients, when it began.
        self._drained: dict[NodeId, tuple[int, set[str]]] = {}

    # ---------------------------------------------------------------- what users do

    def operate(self) -> None:
        """Sometimes perform a random operation on a random node, then let the workers answer."""
        rng = self._rng
        if rng.random() < 0.5:
            return
        active = self._active()
        if not active:
            return
        process = self._open(rng.choice(active))
        if any(peer.state is PeerState.SUSPECT for peer in process.engine.peers()):
            # Suspicions are brief, so use each one to check that requests avoid the suspect.
            self._request(self._new_call(process), wait_s=1.0)
        self._confirm_to_hidden(process)
        if rng.random() < 0.35:
            self._change_worker(process)
        elif rng.random() < 0.02:
            self._flood(process)
        elif rng.random() < 0.7:
            with process.burst():  # the messages share one batch
                self._send_several(process)
        else:
            self._send_several(process)
        self._advance(reply_chance=0.6)

    def _send_several(self, process: Process) -> None:
        for _ in range(self._rng.choice((1, 1, 3, 8))):
            self._send_any(process)
            if self._rng.random() < 0.2:
                self._advance(reply_chance=0.6)  # puts replies into the batch

    def pause_until_hidden(self) -> None:
        """Sometimes keep working while a node is paused for longer than most faults last."""
        if self._rng.random() >= 0.5:
            return
        if active := self._active():
            self._world.pause(self._rng.choice(active).index)
            for _ in range(28):  # 7 s
                self._world.run_for(0.25)
                self.operate()

    def _confirm_to_hidden(self, process: Process) -> None:
        """Send a confirmed message to the `_SOLE_MEMBER` of each hidden peer.

        Skip the peers for which this node has stopped holding messages.
        """
        for peer in process.engine.peers():
            if peer.state is PeerState.DOWN and peer.node in process.sender.held:
                call = self._new_call(process)
                call.message = replace(call.message, channel=peer.node)
                self._confirm(call, wait_s=1.0)

    def _active(self) -> list[Process]:
        return [p for p in self._world.running() if not p.paused and p.node not in self._drained]

    def _open(self, process: Process) -> Process:
        """Open the scope if necessary, and follow the channel.

        `process.feed` calls its argument with the engine's writer, and performs the effects.
        """
        if _SCOPE not in process.engine.scopes():
            sharded = self._rng.random() < self._sharded_share
            process.feed(lambda writer: writer.open_scope(_SCOPE, sharded=sharded))
            process.feed(lambda writer: writer.join(_SCOPE, process.node, _SOLE_MEMBER))
        process.feed(lambda writer: writer.follow(_SCOPE, _CHANNEL))
        return process

    def _change_worker(self, process: Process) -> None:
        rng = self._rng
        client = rng.choice(tuple(_GROUP_OF))
        roll = rng.random()
        if roll < 0.55:
            process.feed(lambda writer: writer.join(_SCOPE, _CHANNEL, client, _GROUP_OF[client]))
        elif roll < 0.62:
            _subscribe_to_pattern(process)
        elif roll < 0.75:
            process.feed(lambda writer: writer.leave(_SCOPE, _CHANNEL, client))
        elif roll < 0.95 or self._drained:  # at most one node drains
            # Choose the clients whose queues are full from now on, so that they refuse messages.
            process.set_full(rng.sample(tuple(_GROUP_OF), rng.choice((0, 0, 1, 3))))
        else:
            self._drain(process)

    def _drain(self, process: Process) -> None:
        """Drain a node while messages are in flight."""
        _subscribe_to_pattern(process)
        publisher = self._open(self._rng.choice(self._active()))
        for _ in range(8):
            self._send_any(publisher)
        memberships = process.engine.member_set(_SCOPE).listing(process.node)
        clients = {client for _channel, client, _seq, _extra in memberships}
        self._drained[process.node] = len(process.routed), clients - {_SOLE_MEMBER}
        self._world.rare["drained"] += 1
        process.drain(_SCOPE)

    def _flood(self, process: Process) -> None:
        """Shrink a node's memory budget, and fill its buffer for a peer that reads nothing."""
        world = self._world
        process.sender.leftover.bytes_max = 2 * world.outbox_bytes_max
        # A random node stops reading from this one for a while.
        reader = self._rng.choice(world.slots)
        world.lag(process.index, reader.index)
        lag_s = self._rng.choice((0.3, 1.5))
        world.later(lag_s, world.unlag)
        for _ in range(30):
            self._send_any(process)
        if lag_s > process.config.publish_stall_s:  # as a caller does that waits at the mark
            process.sender.backpressure.stall(reader.node)

    def _new_call(
        self, process: Process, size_bytes: int = 0, *, after_faults: bool = False
    ) -> _Call:
        """Register a call with a new payload. Nothing is sent yet."""
        payload = (b"work %d" % len(self._calls)).ljust(size_bytes)
        process.merge_pipe()
        route = process.engine.route(_SCOPE, _CHANNEL)
        self._calls[payload] = _Call(
            process=process,
            message=Outgoing(_SCOPE, _CHANNEL, payload),
            learning=route.learning,
            after_faults=after_faults,
            at=self._world.now,
            losses_before=len(process.losses),
            listed=dict(route.counts),
        )
        self._order[payload] = process, len(self._order)
        return self._calls[payload]

    def _send_any(self, process: Process) -> None:
        rng = self._rng
        call = self._new_call(process, size_bytes=rng.choice((0, 0, 0, 900)))
        owner = rng.choice(self._world.slots).node
        client = rng.choice(tuple(_GROUP_OF))
        message = replace(
            call.message,
            headers=rng.choice(({}, {"trace": "1"})),
            max_age_ms=rng.choice((0, 0, 0, 200)),
        )
        # The client "direct" joins no channel. It gets only the messages that are addressed to it.
        direct = replace(message, channel="", owner=owner, client="direct")
        keyed = replace(message, key=rng.randbytes(1))
        excluding = replace(message, exclude=(owner, client))
        call.message = rng.choice((message, message, direct, keyed, excluding))
        roll = rng.random()
        wait_s = rng.choice((0.2, 1.0, 3.0))
        if roll < 0.5:
            blockers = call.blockers if roll < 0.4 else None  # None: the caller cannot wait
            (call.receipt,) = process.publish(call.message, blockers=blockers)
            call.owed = _owed(call, call.receipt)
        elif roll < 0.75:
            self._confirm(call, wait_s)
        else:
            self._request(call, wait_s)
        call.finds_jobs_waiting = process.dispatcher.jobs.count_waiting() > 0

    def _confirm(self, call: _Call, wait_s: float) -> None:
        with suppress(QueueFullError):
            call.ticket = call.process.confirm(call.message, wait_s)

    def _request(self, call: _Call, wait_s: float) -> None:
        """Send a request, and check that it goes to a healthy member if there is one."""
        process = call.process
        message = call.message
        fail = self._world.checks.fail
        # A repeated request skips the members that were asked before, as `(client, node)`.
        excluded = [*message.excluded, *[(x.client, x.owner) for x in call.attempts]]
        peers = [peer for peer in process.engine.peers() if peer.linked]
        # A peer is *lagging* if the send buffer for it has overflowed.
        healthy = {p.node for p in peers if p.state is PeerState.ALIVE and not p.lagging}
        suspects = {p.node for p in peers if p.state is PeerState.SUSPECT}
        members = [
            (client, owner) for owner, client, *_ in process.engine.members(_SCOPE, _CHANNEL)
        ]
        workers = [(client, owner) for client, owner in members if _GROUP_OF.get(client)]
        owners = {owner for client, owner in workers or members if (client, owner) not in excluded}
        full_before = process.engine.counters["requests_full"]
        try:
            pending = process.request(message, wait_s, excluded)
        except QueueFullError:
            return
        # The node counts each member that it skips because of a full send buffer.
        had_room = process.engine.counters["requests_full"] == full_before
        may_ask_anyone = not (message.owner or message.key)
        healthy_owners = owners & {*healthy, process.node}
        if had_room and may_ask_anyone and healthy_owners:
            if owners & suspects:
                self._world.rare["suspect_passed"] += 1
            if pending is None:
                fail(f"node {process.index} says that nobody is there to ask")
            elif pending.owner in suspects:
                fail(f"node {process.index} asks a suspect, and not a healthy member")
        if pending is not None:
            call.attempts.append(pending)
            self._requests.append(call)

    def _advance(self, reply_chance: float) -> None:
        """Let the workers reply, and the callers repeat refused requests."""
        for process in self._world.running():
            for caller, row in process.asked[self._answered[process.node] :]:
                if process.paused or self._rng.random() >= reply_chance:
                    break
                self._answered[process.node] += 1
                reply = _REPLY_PREFIX + payload_of(row)
                self._order[reply] = process, len(self._order)
                with suppress(QueueFullError):
                    process.reply(caller, row, reply)
        requests, self._requests = self._requests, []
        active = self._active()
        for call in requests:
            pending = call.attempts[-1]
            if not pending.ready or call.process not in active:  # no result, or nobody to read it
                self._requests.append(call)
            elif pending.outcome and pending.outcome.refused and not call.message.owner:
                self._world.rare["asked_again"] += 1
                self._request(call, wait_s=1.0)
            elif pending.gone:  # the member's node is hidden, or has left
                self._world.rare["asked_gone"] += 1

    # ---------------------------------------------------------------- when the faults stopped

    def last_round(self) -> None:
        """Send jobs and requests that must succeed after convergence, then check all results."""
        world = self._world
        active = self._active()
        # 1. Make room in all queues, and answer the open requests.
        for process in active:
            self._open(process)
            process.set_full(())
        self._advance(reply_chance=1.0)
        self._requests.clear()
        world.run_for(4.0)
        until = world.now + world.config.resume_s
        while world.now < until and any(x.sender.lines for x in world.running()):
            world.run_for(1.0)  # a full buffer waits for a peer that has been down for a while
        # 2. Send the calls that must succeed.
        for process in self._rng.sample(active, min(2, len(active))):
            self._confirm(self._new_call(process, after_faults=True), wait_s=3.0)
            self._request(self._new_call(process, after_faults=True), wait_s=3.0)
            self._publish_with_key(process, to=active[0] if process is active[-1] else active[-1])
        world.run_for(1.0)
        self._reply_behind_messages(active)
        # 3. Check the queue groups.
        for process in world.processes:
            for group, client, payload in process.worked:
                if _GROUP_OF[client] != group:
                    world.checks.fail(f"{client} got {payload.strip()!r}, which was for {group}")
        self._check_shares(self._rng.choice(active))
        # 4. Compare each call of the whole simulation with what the clients got.
        got = defaultdict[bytes, _Got](list)
        for process in world.processes:
            self._check_drain(process)
            for client, _, payload in process.delivered:
                got[payload].append((client, process.node))
        for payload, call in self._calls.items():
            for check in (
                self._wrong_repeat,
                _wrong_delivery,
                self._wrong_receipt,
                self._wrong_request,
            ):
                if wrong := check(call, got[payload]):
                    world.checks.fail(f"{payload.strip()!r} of node {call.process.index}: {wrong}")
        for process in world.processes:  # last, because a duplicate is also out of order
            self._check_order(process)
        self._check_losses(got)

    def _publish_with_key(self, process: Process, to: Process) -> None:
        """In a channel without workers, that is a direct message, and no job."""
        call = self._new_call(process)
        call.message = replace(call.message, channel=to.node, key=b"key")
        (call.receipt,) = process.publish(call.message)
        call.owed = [(node, "") for node, x in call.receipt.owners.items() if not x.refused]

    def _reply_behind_messages(self, active: list[Process]) -> None:
        """Answer the open requests, each in one batch with an earlier message to its caller."""
        with ExitStack() as bursts:
            for process in active:
                bursts.enter_context(process.burst())
                for caller, _ in process.asked[self._answered[process.node] :]:
                    call = self._new_call(process)
                    call.message = replace(call.message, channel="", owner=caller, client="direct")
                    (call.receipt,) = process.publish(call.message)
            self._advance(reply_chance=1.0)

    def _check_losses(self, got: dict[bytes, _Got]) -> None:
        """Check that each unconfirmed message that its receipt accepted arrives or is reported."""
        # By payload: the nodes and groups where the message found no client, and that is all right.
        found_nobody = defaultdict[bytes, list[tuple[NodeId, str]]](list)
        for process in self._world.processes:
            unwanted = [(to, payload) for to, payload, clients in process.routed if not clients]
            if len(unwanted) > process.engine.counters["publications_nobody"]:
                self._world.checks.fail(f"node {process.index} drops messages without counting")
            has_logged = any(report.kind == "not_returned" for report in process.returned)
            for to, payload in unwanted:
                if to.client and not has_logged:
                    continue  # it was returned, so its publisher must have moved or reported it
                found_nobody[payload].append((process.node, to.group))
        for payload, call in self._calls.items():
            # The nodes and groups for which the fate of this message is known.
            settled = [(node, _GROUP_OF.get(client, "")) for client, node in got[payload]]
            settled += [*_refused_turns(call), *found_nobody[payload]]
            for owner, group in call.owed:
                settled_nodes = [node for node, its_group in settled if its_group == group]
                if owner in settled_nodes or (owner is None and settled_nodes):
                    continue
                if not (
                    self._is_kept(call, group) if owner is None else self._is_explained(call, owner)
                ):
                    name = f"{payload.strip()!r} of node {call.process.index}"
                    self._world.checks.fail(f"{name}: lost without a report")

    def _is_kept(self, call: _Call, group: str) -> bool:
        """Return whether a missing job is still owned, was given up, or may have expired.

        `jobs/ledger.py` also follows the jobs of a publisher that has ended.
        """
        publisher = call.process
        jobs = [*publisher.dispatcher.jobs.table.jobs.values(), *dict(publisher.given_up)]
        is_known = any((x.payload, x.queue.group) == (call.message.payload, group) for x in jobs)
        may_have_expired = call.message.max_age_ms and publisher.engine.counters["expired"]
        return bool(is_known or may_have_expired or not publisher.running)

    def _is_explained(self, call: _Call, owner: NodeId) -> bool:
        """Return whether a message that `owner` lacks was reported, has expired, or is buffered."""
        publisher = call.process
        if not publisher.running:
            return True
        if call.message.max_age_ms and publisher.publications.expired:
            return True  # it may be among the messages that the publisher has counted as expired
        if owner in publisher.sender.replay.addressed:
            return True  # it still waits in the replay log
        if (owner, call.message.scope) in publisher.guessed and not call.message.owner:
            return True  # a broadcast to a node that ended before its members were known
        return owner in publisher.losses[call.losses_before :] or owner in publisher.sender.held

    def _check_drain(self, process: Process) -> None:
        """Check that the clients of a draining node got the messages that were meant for them."""
        if process.node not in self._drained:
            return
        since, members = self._drained[process.node]
        # The envelope `to` names one client, or a queue group, or neither for a broadcast.
        for to, payload, clients in process.routed[since:]:
            call = self._calls.get(payload)
            if not to.client and call is not None and process.node not in call.listed:
                continue  # its publisher knew that the members had left, or never knew them
            if to.client:
                due = members & {to.client}
            else:
                due = {client for client in members if _GROUP_OF.get(client, "") == to.group}
            due = {client for client in due if (process.node, client) != to.exclude}
            missed = sorted(due - {*clients})
            if to.channel == _CHANNEL and missed:
                self._world.checks.fail(f"the draining {missed} did not get {payload.strip()!r}")

    def _in_reach(self, process: Process, owner: NodeId) -> bool:
        """Return whether `owner` is this process, or is linked to it both ways without a cut."""
        if owner == process.node:
            return True
        there = self._world.slots[self._world.number(owner)]
        if not (process.engine.link_of(owner) and there.engine.link_of(process.node)):
            return False
        return self._world.network.connects(process.index, there.index)

    def _must_succeed(self, call: _Call, owner: NodeId) -> bool:
        """Return whether no fault can excuse a failure of this call at `owner`."""
        return call.after_faults and self._in_reach(call.process, owner)

    def _check_shares(self, process: Process) -> None:
        """Publish at least two rounds of jobs, which each healthy group must share equally."""
        doubtful = {p.node for p in process.engine.peers() if p.state is not PeerState.ALIVE}
        sizes = {  # of the groups whose members are all healthy
            group: len(members)
            for group, members in process.engine.route(_SCOPE, _CHANNEL).groups
            if all(self._in_reach(process, node) and node not in doubtful for _, node in members)
        }
        calls = [self._new_call(process) for _ in range(2 * max(sizes.values(), default=0))]
        for call in calls:
            (call.receipt,) = process.publish(call.message, blockers=call.blockers)
        self._world.run_for(2.5)
        payloads = {call.message.payload for call in calls}
        for group, size in sizes.items():
            each = Counter(
                (worker.node, client)
                for worker in self._world.processes
                for its_group, client, payload in worker.worked
                if its_group == group and payload in payloads
            )
            even_shares = [(len(calls) + n) // size for n in range(size)]  # 8 among 3: 2, 3, 3
            if sorted(each.values()) != even_shares:
                self._world.checks.fail(f"of {size} in {group} each got {[*each.values()]}")

    def _check_order(self, receiver: Process) -> None:
        """Check that the messages and replies of each sender arrived in the order of sending."""
        order = ArrivalOrder()
        arrived = [
            (client, payload, receiver.job_runs.get(at))
            for at, (client, _, payload) in enumerate(receiver.delivered)
        ]
        # Merge the replies into the messages, the last first, so that the positions stay valid.
        for position, payload in reversed(receiver.replies):
            arrived.insert(position, ("", payload, None))
        for client, payload, run in arrived:
            if payload not in self._order:
                continue  # a message of another workload
            sender, number = self._order[payload]
            call = self._calls.get(payload)  # None for a reply
            is_repeated = (_GROUP_OF.get(client), payload) in receiver.redelivered
            if is_repeated or (call and _may_have_moved(call, client)):
                continue
            if not order.add(sender, number, client, run):
                pair = f"node {receiver.index}, of node {sender.index}"
                self._world.checks.fail(f"{pair}: {payload.strip()!r} arrived out of order")

    def _wrong_repeat(self, call: _Call, got: _Got) -> str | None:
        runs = Counter(group for client, _ in got if (group := _GROUP_OF.get(client)))
        for group in [group for group, count in runs.items() if count > 1]:
            processes = self._world.processes
            flagged = sum(x.redelivered.count((group, call.message.payload)) for x in processes)
            is_interrupted = any(x.released or not x.running for x in processes)
            if runs[group] - flagged > 1 or not is_interrupted:
                return "a group got it twice"
        return None

    def _wrong_receipt(self, call: _Call, got: _Got) -> str | None:
        ticket = call.ticket
        # The ticket of a confirmed message collects the answers, and is `ready` when the call ends.
        receipt = ticket.receipt(names_of=list) if ticket and ticket.ready else call.receipt
        if receipt is None:
            return None
        # The groups that got the message. '' and None stand for clients without a group.
        groups = {_GROUP_OF.get(client) for client, _ in got}
        if wrong := self._wrong_outcome(call, receipt, got):
            return wrong
        # `wrong_verdict` compares the error of `receipt.check()` with what each node has done.
        if ticket and (wrong := wrong_verdict(self._world, ticket, call.listed)):
            return wrong
        for group, outcome in receipt.groups.items():
            if outcome.refused and group in groups:
                return f"{outcome}, and delivered to {group}"
        if ticket and got and _claims_no_members(receipt):
            return "check() says that nothing was sent"
        return None

    def _wrong_outcome(self, call: _Call, receipt: Receipt, got: _Got) -> str | None:
        """Compare the outcome of each node in `receipt` with the deliveries on that node."""
        deliveries = Counter(node for _, node in got)
        # A job may move to a node that the receipt lists as refused. `_wrong_receipt` checks it.
        delivered_on = {node for client, node in got if not _GROUP_OF.get(client)}
        for owner, outcome in receipt.owners.items():
            if outcome.refused and owner in delivered_on:
                return f"{outcome}, and delivered"
            claimed = receipt.clients.get(owner, 0)
            if deliveries[owner] < claimed:
                return f"said to be delivered to {claimed}, came to {deliveries[owner]}"
            if outcome is not Outcome.DELIVERED and self._must_succeed(call, owner):
                return f"{outcome}, though all was well"
        return None

    def _wrong_request(self, call: _Call, got: _Got) -> str | None:
        if call.attempts and len(got) > 1:
            return f"was handled {len(got)} times"
        for pending in call.attempts:
            has_it = (pending.client, pending.owner) in got
            if pending.outcome and pending.outcome.refused and has_it:
                return f"{pending.outcome}, and delivered"
            if pending.outcome is Outcome.DELIVERED and not has_it:
                return f"{pending.client} is said to have it"
            if pending.reply is not None:
                reply = payload_of(pending.reply)
                if reply != _REPLY_PREFIX + call.message.payload:
                    return f"answered {reply!r}"
            elif self._must_succeed(call, pending.owner):
                return f"no answer of {pending.client}, though all was well"
        return None


def _subscribe_to_pattern(process: Process) -> None:
    process.feed(lambda writer: writer.join(_SCOPE, "wo*", "all", traits=PATTERN))


def _may_have_moved(call: _Call, client: str) -> bool:
    """Return whether the message may have gone to another member first, and so arrive late."""
    if call.attempts:
        return len(call.attempts) > 1
    if not _GROUP_OF.get(client):
        has_moved = call.ticket is not None and call.process.engine.counters["picked_again"] > 0
        return bool(call.message.key) and (has_moved or call.learning)
    # No record says which job has moved, so any move by this publisher excuses all its jobs.
    has_refusals = call.process.engine.counters["jobs_refused"] > 0
    return call.finds_jobs_waiting or call.learning or has_refusals


def _owed(call: _Call, receipt: Receipt) -> list[tuple[NodeId | None, str]]:
    """Return the nodes (None: any one) and queue groups for which a message was just accepted."""
    message = call.message
    route = call.process.engine.route(_SCOPE, _CHANNEL)
    accepted = {node for node, outcome in receipt.owners.items() if not outcome.refused}
    accepted.update(receipt.held)  # the nodes without a link, for which the message is held
    groups = [(None, group) for group, outcome in receipt.groups.items() if not outcome.refused]
    has_workers = route.groups or route.hidden or message.queue
    has_one_receiver = message.owner or (message.key and not has_workers)
    if has_one_receiver:
        return [*[(node, "") for node in sorted(accepted)], *groups]
    # `links` has pairs `(node, endpoint)`, and `held` the unlinked nodes whose messages are held.
    nodes_with_ungrouped_members = {*dict(route.links), *route.held}
    ungrouped = sorted(accepted & nodes_with_ungrouped_members)
    return [*[(node, "") for node in ungrouped], *groups]


def _refused_turns(call: _Call) -> list[tuple[NodeId, str]]:
    """Return the nodes for which the message waited in line, and was then refused."""
    return [(x.node_id, "") for x in call.blockers if isinstance(x, Turn) and x.refused]


def _wrong_delivery(call: _Call, got: _Got) -> str | None:
    if {*got} & {*call.message.excluded}:
        return "the excluded member got it"
    if {(node, _GROUP_OF.get(client, "")) for client, node in got} & {*_refused_turns(call)}:
        return "refused after waiting in line, and delivered"
    if got and not (call.receipt or call.ticket or call.attempts):
        return "the call failed with nothing sent, and it was delivered"
    waiters = [call.ticket, *call.attempts, *[x for x in call.blockers if isinstance(x, Turn)]]
    if call.process.running and not all(x.ready for x in waiters if x):  # a caller would still wait
        return "never settled"
    return None


def _claims_no_members(receipt: Receipt) -> bool:
    try:
        receipt.check()
    except (NoMembersError, UnreachableError) as error:
        return isinstance(error, NoMembersError)
    return False
