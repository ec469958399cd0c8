"""Sends requests, invitations and replies, and passes replies to their callers. For both drivers.

The rule: a request is sent to one client, and ends once: with a reply, a discard, a refusal, or
without an answer. After that, only its caller can decide to ask another member.

    an invitation   asks another node to `join` one of its clients to a channel
    an answer       comes from the receiving node, and says whether the client has got the message
    a reply         comes from the client, and has the result of a request
    a discard       replaces a reply that will never come

A request usually takes these steps. `Questions` tracks it meanwhile, and *settles* it: it gives the
request its final outcome, also at the deadline, or when the recipient's node cannot answer.

    ask          chooses the recipient, and sends the request
    on_reply     stores the reply in the `PendingRequest`, and has `Questions` settle that
    on_outcome   sets `ready`, and wakes the caller

A request to a channel goes to the member with the lowest *load*, its number of open requests. A
member that has let a request time out counts as fully loaded for a while: see `OverdueMembers`.
So does a busy worker of this node, which may be the caller itself. If a member has a prefetch, the
request first waits in `jobs/` for a free one, and has no question meanwhile.

A row is `(envelope, payload, headers, number, value)`. The number pairs a response with its
request. The value of a request is its timeout in milliseconds, that of a reply is whether it is a
failure, and that of a discard is whether the request was read.
"""

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from crdtpubsub._protocol.delivery.buffers.admission import Admission, Blockers
from crdtpubsub._protocol.delivery.buffers.batch import discard
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.driver import Waiter
from crdtpubsub._protocol.delivery.jobs.driver import JobDriver
from crdtpubsub._protocol.delivery.jobs.queue import OwnedJob
from crdtpubsub._protocol.delivery.jobs.service import Jobs
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.questions import Question, Questions
from crdtpubsub._protocol.delivery.responses.revocations import Invitation, Revocations
from crdtpubsub._protocol.engine.effects import Answered, Report
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.outcome import Outcome, outcome_of
from crdtpubsub._protocol.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub._protocol.wire.limits import U32_MAX
from crdtpubsub._protocol.wire.messages import (
    DISCARD,
    INVITE,
    REQUEST,
    QueueName,
    Row,
)
from crdtpubsub._util.bounded import put_bounded
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId

RECONNECT_S: Final = 2.0
"""A request waits this long for a broken connection to a visible peer; longer if it is far."""

REPLY_RETRY_MIN_S: Final = 1.0
"""A reply is kept for at least this long, even if its request is about to expire."""

AVOID_FACTOR: Final = 4
AVOID_MAX_S: Final = 60.0
"""An overdue member is avoided for this multiple of the time that its caller has waited in vain. So
a caller with a tiny timeout hardly affects the others. Each trial doubles that, up to the limit."""

OVERDUE_MAX: Final = 4096
"""The most overdue members, and the most of their requests, that a node remembers."""

_BUSY_LOAD: Final = 2**31  # more than any number of open requests
_OVERDUE_LOAD: Final = 2**32
_WITHIN_MAX_S: Final = U32_MAX // 1000  # the longest timeout that a request can carry

_ANSWERS: Final = (Outcome.DELIVERED, Outcome.REFUSED_NOBODY)
"""The outcomes which prove that the receiver has handled an invitation: only it causes them."""


class PendingRequest(Question, Waiter):
    """A request or an invitation to one client. Its caller decides whether to ask another.

    From its bases it has `owner`, the client's node, and `ready`, which ends the caller's wait.
    `Questions` calls the methods.
    """

    blocks_flush = False
    kind = REQUEST
    client = ""
    member: GroupMember  # `client` and `owner`
    sent_at: float
    outcome: Outcome | None = None  # of the delivery
    reply: Row | None = None
    discarded = False  # the recipient's node has reported that there will be no reply
    read = False  # if discarded: whether the recipient had read the request
    gone = False  # the recipient's node is hidden, or has left
    node_closed = False  # the caller's own
    excluded: Collection[GroupMember] = ()  # the members that the caller does not want asked
    invitation: Invitation | None = None  # lets a removal revoke it while it is unanswered
    job: OwnedJob | None = None  # set once it has waited for a free member
    was_withdrawn = False  # no member has got it, because none became free
    message: Outgoing
    requests: Requests
    refused_by: set[GroupMember] = set()  # noqa: RUF012  (for `jobs/`, which pushes no request)

    def note_answer(self, outcome: Outcome) -> bool:
        self.outcome = outcome
        return outcome.refused or self.kind == INVITE  # a delivered request awaits its reply

    def on_outcome(self, outcome: Outcome, clients: int) -> None:
        del clients
        self.requests.on_outcome(self, outcome)

    def is_reported(self) -> bool:
        return self.ready

    def should_move(self) -> bool:
        return self.requests.should_move(self)

    def waits_while_hidden(self) -> bool:
        return self.requests.is_paused(self.owner)

    def on_member_free(self, member: GroupMember, since: float) -> None:
        self.requests.send_waiting(self, member, since)

    def on_settled(self, outcome: Outcome, node_id: NodeId) -> None:
        del node_id
        self.requests.on_withdrawn(self, outcome)


@dataclass(slots=True)
class _Backoff:
    length_s: float
    ends_at: float


class OverdueMembers:
    """The members that have let a request time out, and have not replied since.

    Such a member's handler may hang while its node is healthy. During its *backoff*, it is asked
    only if all others are overdue too, or refuse. Afterwards it gets one request, a *trial*, which
    begins the next backoff. Any reply ends that, also a late one. With a timeout of 1 s:

        0 s    a request to A
        1 s    it times out; the backoff is 4 s
        5 s    a trial; the backoff is 8 s, so concurrent callers ask the others
        6 s    the trial times out, and the 8 s begin again

    A cancelled request counts as timed out, because `asyncio.timeout` cancels.
    """

    def __init__(self, open_requests: dict[GroupMember, int], clock: Callable[[], float]) -> None:
        self.backoffs: dict[GroupMember, _Backoff] = {}
        self._open_requests = open_requests
        self._clock = clock
        # The member of each request that has timed out. A reply names only its node and number.
        self._members_by_request: dict[tuple[NodeId, int], GroupMember] = {}
        self._prune_at = 0.0

    def load_of(self, member: GroupMember) -> int:
        load = self._open_requests.get(member, 0)
        backoff = self.backoffs.get(member)
        if backoff is not None and self._clock() < backoff.ends_at:
            return load + _OVERDUE_LOAD
        return load

    def on_asked(self, member: GroupMember) -> None:
        now = self._clock()
        backoff = self.backoffs.get(member)
        if backoff is not None and now >= backoff.ends_at:  # a trial
            backoff.length_s = min(2 * backoff.length_s, AVOID_MAX_S)
            backoff.ends_at = now + backoff.length_s
        if now >= self._prune_at:
            self._prune(now)

    def on_timeout(self, pending: PendingRequest) -> None:
        now = self._clock()
        member = pending.member
        length_s = min(AVOID_FACTOR * (now - pending.sent_at), AVOID_MAX_S)
        if (earlier := self.backoffs.get(member)) is not None:
            length_s = max(length_s, earlier.length_s)
        put_bounded(self.backoffs, member, _Backoff(length_s, now + length_s), OVERDUE_MAX)
        put_bounded(self._members_by_request, (pending.owner, pending.number), member, OVERDUE_MAX)

    def on_reply(self, member: GroupMember) -> None:
        self.backoffs.pop(member, None)

    def on_late_reply(self, owner: NodeId, number: int) -> None:
        if (member := self._members_by_request.pop((owner, number), None)) is not None:
            self.on_reply(member)

    def _prune(self, now: float) -> None:
        """Forget the members that have had no trial for long. They have probably left."""
        self._prune_at = now + AVOID_MAX_S
        self.backoffs = {
            member: backoff
            for member, backoff in self.backoffs.items()
            if now < backoff.ends_at + AVOID_MAX_S
        }


class Order(Protocol):
    """The part of `Dispatcher` that queues the changes and messages that a call must follow."""

    perform: Callable[[], object]  # performs the engine's pending effects

    def advance_jobs(self) -> None: ...

    def queue_preceding(self, message: Outgoing) -> None: ...

    def queue_preceding_for(self, node_id: NodeId, scope: str) -> None: ...


class Requests:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        admission: Admission,
        *,
        questions: Questions,
        jobs: Jobs,
        driver: JobDriver,
        order: Order,
    ) -> None:
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._sender = sender
        self._admission = admission
        self._questions = questions
        self._jobs = jobs
        self._driver = driver
        self._order = order
        self.is_paused = engine.cluster.is_paused
        self.revocations = Revocations(engine, sender, admission, next_number=questions.next_number)
        self._load: dict[GroupMember, int] = {}  # the number of open requests to each member
        self._load_of = self._load.get
        self._overdue = OverdueMembers(self._load, sender.clock)

    def ask(
        self,
        pending: PendingRequest,
        message: Outgoing,
        excluded: Collection[GroupMember],
        timeout_s: float,
    ) -> int | None:
        """Send a request to one client, to the key's owner, or to the least busy member.

        Returns:
            None if there is a recipient, which `pending` names. Otherwise the number of visible
            members outside `excluded`, none of which is reachable.

        Raises:
            QueueFullError: no eligible member's node accepts more, or too many requests wait for a
                free member; nothing was sent.
        """
        self._order.queue_preceding(message)
        pending.requests = self
        pending.message = message
        pending.excluded = excluded
        # The same as `_within_ms`, without a call.
        within_ms = int(timeout_s * 1000) + 1 if timeout_s < _WITHIN_MAX_S else U32_MAX
        if message.owner is not None:  # it is addressed to one client, and not to a channel
            self._send_to_client(pending, message.owner, NO_GROUP, within_ms, timeout_s)
            return None
        router = self._scopes[message.scope].router
        channel = message.channel
        route = router.routes.get(channel) or router.route(channel)
        may_wait = route.has_prefetch is not False and message.key is None  # usually saves a call
        if (
            may_wait
            and router.has_prefetch(channel)
            and {*router.responders(channel)} - {*excluded}
        ):
            self._wait_for_member(pending, timeout_s)
            return None
        unreachable = 0
        full_error = None
        overdue = self._overdue
        # A shortcut: while no member is overdue, looking up a load runs no Python code.
        load_of: Callable[[GroupMember], int | None]
        load_of = overdue.load_of if overdue.backoffs else self._load_of
        if route.local_workers:
            load_of = partial(self._load_beside_local_workers, route.local_workers)
        members = router.eligible_members(channel, NO_GROUP, message.key, excluded, load_of)
        if lines := self._sender.lines:  # a full send buffer would let the request wait
            members = iter(sorted(members, key=lambda member: member[1] in lines))
        for member in members:
            _, owner = member
            if not self._can_ask(owner):
                if self._engine.is_visible(owner):
                    unreachable += 1
                continue
            try:
                self._send(pending, member, NO_GROUP, within_ms, timeout_s)
            except QueueFullError as error:
                full_error = error
                continue
            if message.key is None:
                router.round_robin.advance_past(channel, NO_GROUP, member)
                if overdue.backoffs:
                    overdue.on_asked(member)
            return None
        if full_error is not None:
            raise full_error
        return unreachable

    def _load_beside_local_workers(self, workers: Collection[str], member: GroupMember) -> int:
        client, owner = member
        is_local = owner == self._engine.me and client in workers
        desk = self._driver.desk_of(client) if is_local else None
        is_busy = desk is not None and not desk.is_idle()
        return self._overdue.load_of(member) + (_BUSY_LOAD if is_busy else 0)

    def _wait_for_member(self, pending: PendingRequest, timeout_s: float) -> None:
        message = pending.message
        queue = self._jobs.table.queue(QueueName(message.scope, message.channel, NO_GROUP))
        if queue.size_bytes > self._sender.outbox_bytes_max:
            self._engine.counters["requests_full"] += 1
            raise QueueFullError(
                f"the buffer of the requests that wait for a free member of "
                f"{message.channel!r} is full; nothing was sent"
            )
        pending.number = self._questions.next_number()
        pending.deadline = self._sender.clock() + timeout_s
        pending.job = self._jobs.submit(
            message, NO_GROUP, caller=pending, excluded=pending.excluded
        )
        self._order.advance_jobs()

    def send_waiting(self, pending: PendingRequest, member: GroupMember, since: float) -> None:
        """The receiver subtracts the age from the timeout, so that counts from the call too."""
        pending.job = None
        within_ms = _within_ms(pending.deadline - since)
        left_s = pending.deadline - self._sender.clock()
        try:
            self._send(pending, member, NO_GROUP, within_ms, left_s, since)
        except QueueFullError:
            pending.outcome = Outcome.REFUSED_LAGGING
            self._driver.wake(pending)

    def on_withdrawn(self, pending: PendingRequest, outcome: Outcome) -> None:
        if not pending.ready:
            pending.was_withdrawn = outcome.refused
            pending.outcome = outcome
            self._driver.wake(pending)

    def give_up(self, pending: PendingRequest) -> None:
        """End a request whose caller has stopped waiting. Take it back if it is unsent."""
        self._questions.give_up(pending)
        if pending.job is not None and not pending.ready:
            self._jobs.table.withdraw(pending.job)

    def invite(
        self, pending: PendingRequest, to: Outgoing, group: str, value: int, timeout_s: float
    ) -> None:
        """Ask the owner of a client to join it to a channel.

        `value` is `JOIN`, or one of the other values that are described there.
        """
        assert to.owner is not None
        self._order.queue_preceding(to)
        pending.requests = self
        pending.message = to
        pending.kind = INVITE
        self._send_to_client(pending, to.owner, group, value, timeout_s)
        if pending.outcome is None:  # it is on its way
            pending.invitation = self.revocations.track(to.owner, to, pending.number)
        self._order.perform()

    def _send_to_client(
        self, pending: PendingRequest, owner: NodeId, group: str, value: int, timeout_s: float
    ) -> None:
        if self._can_ask(owner):
            self._send(pending, (pending.message.client, owner), group, value, timeout_s)
        else:
            if pending.kind == REQUEST:
                self._engine.counters["requests"] += 1
            pending.client = pending.message.client
            pending.owner = owner
            pending.outcome = Outcome.REFUSED_NO_LINK
            pending.ready = True

    def _send(
        self,
        pending: PendingRequest,
        member: GroupMember,
        group: str,
        value: int,
        timeout_s: float,
        since: float | None = None,
    ) -> None:
        """Send to one member. `since` is for a request that has waited."""
        engine = self._engine
        questions = self._questions
        message = pending.message
        client, owner = member
        pending.client = client
        pending.owner = owner
        pending.member = member
        if pending.kind == REQUEST:
            engine.counters["requests"] += 1
        number = questions.next_number()
        pending.sent_at = self._sender.clock()
        deadline = pending.sent_at + timeout_s
        envelope = message.envelope(pending.kind, client, group)
        row = envelope, message.payload, message.headers, number, value
        self._load[member] = self._load.get(member, 0) + 1
        if owner == engine.me:  # a local client: offer it the request, and answer at once
            questions.track(pending, number, deadline)
            clients = engine.router(message.scope).clients_for(envelope)
            age_ms = 0 if since is None else int(1000 * (pending.sent_at - since))
            took, full = self._driver.offer_request(owner, row, clients, age_ms)
            questions.on_answer(owner, number, outcome_of(took, full), clients=0)
            return
        try:
            questions.send(row, (pending,), number, deadline, since)
        except QueueFullError:
            self._unload(member)
            engine.counters["requests_full"] += 1
            self._driver.report(Report("requests_full", owner))
            raise

    def _can_ask(self, owner: NodeId) -> bool:
        """Return whether a node is linked, is paused, or is expected to reconnect."""
        cluster = self._engine.cluster
        if (peer := cluster.peers.get(owner)) is None:
            return owner == self._engine.me
        if peer.linked:
            return True
        # Without a link, the request would have to wait among the peer's held messages.
        if not cluster.is_held(owner):
            return False
        if not peer.up:
            return cluster.is_paused(owner)
        # The peer or this node has lost the broker. The peer soon reconnects, or is hidden.
        if peer.off_broker:
            return True
        reconnects_by = peer.unlinked_at + RECONNECT_S + cluster.round_trips.reconnect_s(owner)
        was_just_linked = not peer.is_first_meeting and cluster.clock.now < reconnects_by
        return was_just_linked and not cluster.has_refused(owner)

    def should_move(self, pending: PendingRequest) -> bool:
        """Return whether to withdraw a held request, so that its caller can ask another member.

        That is so if its node is not expected back, or another member of its channel is reachable.
        """
        message = pending.message
        state = self._engine.replication.scopes.get(message.scope)
        if not self._can_ask(pending.owner):
            return True
        if message.owner is not None or state is None:
            return False
        return state.router.has_available(message.channel, NO_GROUP, message.key, pending.excluded)

    def on_outcome(self, pending: PendingRequest, outcome: Outcome) -> None:
        """Finish a request or an invitation that `Questions` has settled, and wake its caller."""
        self._unload(pending.member)
        if pending.outcome is None:  # an earlier answer about the delivery stays valid
            pending.outcome = outcome
        if pending.reply is None:
            pending.gone = not self._engine.is_visible(pending.owner)
            if pending.invitation is not None and outcome in _ANSWERS:
                self.revocations.forget(pending.invitation)  # only unanswered ones are revoked
            if _makes_member_overdue(pending, outcome):
                self._overdue.on_timeout(pending)
        if self._overdue.backoffs and (pending.reply is not None or pending.read):
            self._overdue.on_reply(pending.member)
        self._driver.wake(pending)
        if pending.kind == INVITE:
            # Its caller is a generator in `_protocol/waits/`, which progress resumes.
            self._driver.on_progress(Answered(pending.message.scope, pending.owner))

    def _unload(self, member: GroupMember) -> None:
        load = self._load.pop(member, 0)
        if load > 1:
            self._load[member] = load - 1

    def recover(self) -> None:
        pending = [x for x in self._questions.open.values() if isinstance(x, PendingRequest)]
        self._load.clear()
        self._load.update(Counter([x.member for x in pending]))

    # ---------------------------------------------------------------- replies

    def on_reply(self, sender: NodeId, row: Row) -> bool:
        """Pass a reply or a discard to the caller that waits for it; return False if none does."""
        envelope, _, _, number, value = row
        pending = self._questions.open.get((sender, number))
        if not isinstance(pending, PendingRequest) or pending.kind != REQUEST:
            self._engine.counters["replies_late"] += 1
            was_read = envelope.kind != DISCARD or value
            if was_read:  # otherwise only the member's node has acted
                self._overdue.on_late_reply(sender, number)
            return False
        if envelope.kind == DISCARD:
            pending.read = bool(value)
            pending.discarded = True
        else:
            pending.reply = row
            self._engine.counters["replies"] += 1
        self._questions.settle(pending, Outcome.DELIVERED)
        return True

    def reply(self, scope: str, caller: NodeId, row: Row, until: float, blockers: Blockers) -> bool:
        """Queue a reply or a discard for a caller that waits until `until`; False if refused.

        If the send buffer is full, `blockers` gets what the replying client should wait for.
        """
        engine = self._engine
        sender = self._sender
        envelope, _, _, number, _ = row
        self._order.queue_preceding_for(caller, scope)
        if caller == engine.me:
            return self.on_reply(caller, row)
        if envelope.kind == DISCARD:
            sender.put_answers(caller, [row])
        elif not sender.put(frozenset((caller,)), row):
            # If the reply finds no room, the caller gets a discard, which may exceed the buffer.
            notify = partial(sender.put_answers, caller, [discard(number, read=True)])
            entry = sender.entry(row)
            until = max(until, sender.clock() + REPLY_RETRY_MIN_S)
            if not self._admission.put(caller, entry, blockers, deadline=until, on_refused=notify):
                self._admission.report_refusal(caller, sender.refusal(caller))
                notify()
                return False
        return True


def _within_ms(timeout_s: float) -> int:
    """Return a timeout as the receiver gets it: in milliseconds, rounded up."""
    return max(int(timeout_s * 1000), 0) + 1 if timeout_s < _WITHIN_MAX_S else U32_MAX


def _makes_member_overdue(pending: PendingRequest, outcome: Outcome) -> bool:
    """Return whether a request without a reply shows that `ask` has chosen its member badly."""
    message = pending.message
    was_chosen = message.owner is None and message.key is None
    if not was_chosen or outcome.refused or pending.gone:
        return False
    # A request that expires in the queue of a hung member is discarded unread, before its timeout.
    return not pending.read
