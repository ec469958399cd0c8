"""Requests and replies, and invitations that make a client of another node join a channel."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from time import monotonic
from typing import Final, Self

from crdtpubsub.engine import effects as ef
from crdtpubsub.engine.membership.peers import PeerState
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.queue_groups import NO_GROUP, InGroup
from crdtpubsub.errors import ConfigError, QueueFullError
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.delivery import offer
from crdtpubsub.runtime.message import CodedMessage, Message, Replied
from crdtpubsub.runtime.node import RunningNode
from crdtpubsub.runtime.pending_request import PendingRequest
from crdtpubsub.runtime.recipient import To, own_client
from crdtpubsub.runtime.ticket import Ticket
from crdtpubsub.wire.headers import check_headers
from crdtpubsub.wire.limits import U32_MAX
from crdtpubsub.wire.messages import Invite, Reply, Request
from crdtpubsub.wire.payload import ObjectHook, pack

__all__ = ["OpenRequest", "Question", "Requests"]

REQUESTS_MAX: Final = 16_384
"""The maximum number of outgoing requests that are open at a time."""

REPLY_RETRY_MIN_S: Final = 1.0
"""A reply is retried for at least this long, even if its request is about to expire."""


class OpenRequest:
    """A received request. Copies of its message share this object, so only one can reply.

    A pickled copy cannot reply, because it may be in another process.
    """

    __slots__ = ("_requests", "id", "replied", "scope", "sender", "until")

    def __init__(
        self, id: int, scope: str, sender: NodeId, until: float, requests: Requests | None
    ) -> None:
        """Create a request whose sender waits until `until`, on this host's monotonic clock."""
        self.id = id
        self.scope = scope
        self.sender = sender
        self.until = until
        self.replied = False
        self._requests = requests

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    def __reduce__(self) -> tuple[object, ...]:
        return OpenRequest, (self.id, self.scope, self.sender, 0.0, None)

    def reply(self, data: object, headers: Mapping[str, str] | None) -> Replied:
        """See `Message.reply`."""
        if self._requests is None:
            raise ConfigError("another process received this request; reply there")
        return self._requests.reply(self, data, headers)


class Question(CodedMessage):
    """The message that delivers a request to a client."""

    __slots__ = ("request",)

    def __init__(
        self,
        object_hook: ObjectHook | None,
        channel: str,
        payload: bytes,
        sender: NodeId,
        headers: Mapping[str, str],
        request: OpenRequest,
    ) -> None:
        super().__init__(object_hook, channel, payload, sender, headers)
        self.request = request

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        _, arguments = super().__reduce__()
        return Question, (*arguments, self.request)

    @property
    def wants_reply(self) -> bool:
        """See `Message.wants_reply`."""
        return not self.request.replied and monotonic() < self.request.until

    def reply(self, data: object, *, headers: Mapping[str, str] | None = None) -> Replied:
        """See `Message.reply`."""
        return self.request.reply(data, headers)


class Requests:
    """Tracks outgoing requests, and handles incoming requests and replies.

    The object is created before the node runs; `serve` attaches the core. `reply` and the public
    methods under "outgoing requests" take the lock themselves. The others run under the lock.
    """

    def __init__(self, runtime: RunningNode) -> None:
        self._runtime = runtime
        self._core: Core
        self._open: dict[int, PendingRequest] = {}
        self._by_counter: dict[int, PendingRequest] = {}
        self._last_id = 0

    def serve(self, core: Core) -> None:
        """Attach to the core of the starting node."""
        self._core = core
        core.at_end.append(self.give_up)
        core.engine.invitations.has_client = self.has_client
        core.engine.invitations.takes_messages = lambda client: core.mailbox_of(client) is not None

    def has_client(self, scope: str, client: str) -> bool:
        """Return whether peers may invite `client` to a channel of `scope`."""
        mailbox = self._core.mailboxes.get(client)
        if mailbox is None or mailbox.closed or self._core.lost_in_drain is not None:
            return False
        return mailbox.scope == scope

    # ---------------------------------------------------------------- outgoing requests

    def ask(
        self,
        pending: PendingRequest,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> None:
        """Send a request to one client. The caller must call `forget`, whatever the result.

        Raises:
            QueueFullError: too many requests are open; nothing was sent.
        """
        self._runtime.locked(lambda: self._ask(pending, to, payload, headers, timeout_s))

    def ask_one(
        self,
        pending: PendingRequest,
        to: To,
        excluded: Container[InGroup],
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> int | None:
        """Send a request, like `ask`, to the channel's next member outside `excluded`.

        Returns:
            None if a member was chosen; `pending` names that member. Otherwise the number of
            members outside `excluded`, none of which is reachable.

        Raises:
            QueueFullError: too many requests are open, in total or to every candidate; nothing was
                sent.
        """
        return self._runtime.locked(
            lambda: self._ask_one(pending, to, excluded, payload, headers, timeout_s)
        )

    def _ask_one(
        self,
        pending: PendingRequest,
        to: To,
        excluded: Container[InGroup],
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> int | None:
        confirmed_groups, full = self._core.engine.confirmed_groups, None
        turns, members = (
            confirmed_groups.turns(to.scope),
            confirmed_groups.all_members(to.scope, to.channel),
        )
        for member in turns.order(to.channel, NO_GROUP, members):
            if member in excluded:
                continue
            recipient = to._replace(client=member[0], owner=member[1])
            try:
                self._ask(pending, recipient, payload, headers, timeout_s)
            except QueueFullError as error:
                if len(self._open) >= REQUESTS_MAX:
                    raise
                full = error
                continue
            turns.took(to.channel, NO_GROUP, member)
            return None
        if full is not None:
            raise full
        return sum([member not in excluded for member in members])

    def _ask(
        self,
        pending: PendingRequest,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> None:
        core = self._core
        pending.set_recipient(to)
        if len(self._open) >= REQUESTS_MAX:
            core.counters["requests_full"] += 1
            core.report_limit("requests_full", "", 1)
            raise QueueFullError(
                f"{REQUESTS_MAX} requests of this node are open, the limit; nothing was sent: wait "
                "for answers"
            )
        core.flush(to.scope)
        within_ms = int(min(timeout_s * 1000 + 1, U32_MAX))
        request_id = self._last_id = self._last_id + 1  # first, so an interrupt cannot reuse the id
        record = Request(
            0, to.scope, to.channel, to.client, payload, headers, id=request_id, within_ms=within_ms
        )
        if pending.owner == self._runtime.id:
            took, full = offer(
                core, self._question(record, pending.owner), own_client(core.engine, to)
            )
            refusal = Outcome.REFUSED_FULL if full else Outcome.REFUSED_NOBODY
            pending.outcome = Outcome.DELIVERED if took else refusal
        elif core.engine.link_of(pending.owner) is None:
            pending.outcome = Outcome.REFUSED_NO_LINK
        else:
            now = monotonic()
            pending.counter = core.engine.ask(record, (pending.owner,), now + timeout_s, now)
            self._by_counter[pending.counter] = pending
        pending.id = request_id
        self._open[request_id] = pending
        core.counters["requests"] += 1
        core.perform()

    def invite(
        self, pending: PendingRequest, to: To, meta: bytes | None, group: str, timeout_s: float
    ) -> None:
        """Ask the owner of a client to join it to a channel. The caller must call `forget`.

        Raises:
            QueueFullError: too many requests are open; nothing was sent.
        """
        self._runtime.locked(lambda: self._invite(pending, to, meta, group, timeout_s))

    def _invite(
        self, pending: PendingRequest, to: To, meta: bytes | None, group: str, timeout_s: float
    ) -> None:
        core, now = self._core, monotonic()
        pending.set_recipient(to)
        core.flush(to.scope)
        if core.engine.link_of(pending.owner) is None:
            pending.outcome = Outcome.REFUSED_NO_LINK
            return
        record = Invite(0, to.scope, to.channel, to.client, meta, group)
        pending.counter = core.engine.ask(record, (pending.owner,), now + timeout_s, now)
        self._by_counter[pending.counter] = pending
        core.perform()

    def forget(self, pending: PendingRequest) -> None:
        """Stop tracking `pending`. A reply that arrives afterwards is counted as late."""
        if not pending.id and not pending.counter:
            return  # never registered; skip the lock, which may stay held forever after a fork
        with self._core.lock:
            self._open.pop(pending.id, None)
            self._by_counter.pop(pending.counter, None)

    def name_of(self, node_id: NodeId) -> str:
        """Return the name of a node for an error message."""
        [name] = self.names_of([node_id])
        return name

    def names_of(self, node_ids: Iterable[NodeId]) -> list[str]:
        """Return the names of several nodes for an error message."""
        with self._core.lock:
            names = {peer.node: f"node {peer.name!r}" for peer in self._core.engine.peers()}
        names[self._runtime.id] = f"{self._runtime.name!r} (this node)"
        return [names.get(node_id, f"node {node_id[:8]!r}") for node_id in node_ids]

    def membership(self, to: To) -> tuple[int, int, str, bytes] | None:
        """Return a member's sequence number, version, group and metadata; None if unknown here."""
        assert to.owner is not None
        with self._core.lock:
            members = self._core.engine.set_of(to.scope)
            seq = members.clients(to.owner, to.channel).get(to.client)
            if seq is None:
                return None
            return seq, *members.extra(to.owner, seq)  # noqa: S610  (no Django)

    # ---------------------------------------------------------------- outcomes and replies

    def on_settled(self, effect: ef.Settled) -> None:
        """Record the outcome of a delivery, and wake the caller unless a reply may still come."""
        pending = self._by_counter.pop(effect.counter, None)
        if pending is None:
            return
        pending.outcome = effect.outcome
        if not pending.id or effect.outcome.refused:
            self._core.wake_ticket(pending)
        elif effect.outcome is Outcome.UNKNOWN and not self._core.engine.listed(pending.owner):
            pending.gone = True
            self._core.wake_ticket(pending)

    def on_peer_changed(self, peer: ef.PeerChanged) -> None:
        """Fail the unanswered requests to a peer that is down or has left."""
        if peer.state not in (PeerState.DOWN, PeerState.LEFT):
            return
        for pending in {**self._open, **{-n: a for n, a in self._by_counter.items()}}.values():
            if pending.owner == peer.node and pending.reply is None:
                pending.gone = True
                self._core.wake_ticket(pending)

    def on_reply(self, effect: ef.Replied) -> None:
        """Pass a peer's reply to the waiting caller, and confirm it to the peer."""
        took = self._take(effect.sender, effect.reply)
        self._core.engine.answered(effect.sender, effect.reply.counter, took=int(took), full=0)

    def _take(self, sender: NodeId, reply: Reply) -> bool:
        pending = self._open.get(reply.id)
        if pending is None or pending.owner != sender or pending.reply is not None:
            self._core.counters["replies_late"] += 1
            return False
        pending.reply = self._core.message(pending.channel, reply.payload, sender, reply.headers)
        self._core.counters["replies"] += 1
        self._core.wake_ticket(pending)
        return True

    def give_up(self) -> None:
        """Fail all open requests, because this node is closing."""
        for pending in {*self._open.values(), *self._by_counter.values()}:
            pending.ended = True
            self._core.wake_ticket(pending)

    # ---------------------------------------------------------------- incoming requests

    def incoming(self, record: Request, sender: NodeId) -> Message:
        """Count a peer's request, and build the message that the client receives."""
        self._core.counters["requests_received"] += 1
        return self._question(record, sender)

    def _question(self, record: Request, sender: NodeId) -> Question:
        until = monotonic() + record.within_ms / 1000
        request = OpenRequest(record.id, record.scope, sender, until, self)
        codec = self._runtime.codec
        hook = None if codec is None else codec.object_hook
        return Question(hook, record.channel, record.payload, sender, record.headers, request)

    def reply(
        self, request: OpenRequest, data: object, headers: Mapping[str, str] | None
    ) -> Replied:
        """Send the reply to `request`; see `Message.reply`."""
        runtime = self._runtime
        default = None if runtime.codec is None else runtime.codec.default
        payload = pack(data, runtime.config.payload_bytes_max, default=default)
        checked_headers = check_headers(headers) if headers else {}
        sent = self._runtime.locked(
            lambda: self._reply(request, payload, checked_headers),
            draining=True,
            expected=lambda: None if request.replied else monotonic() < request.until,
        )
        if sent is None:
            raise ConfigError("this request is already answered; nothing was sent")
        return Replied(sent)

    def _reply(self, request: OpenRequest, payload: bytes, headers: dict[str, str]) -> bool | None:
        core, owner, now = self._core, request.sender, monotonic()
        if request.replied:
            return None
        if now >= request.until or not core.engine.listed(owner):
            core.counters["replies_for_nobody"] += 1
            return False
        reply = Reply(0, request.id, payload, headers)
        if owner == self._runtime.id:
            request.replied = True
            return self._take(owner, reply)
        if request.scope in core.engine.scopes():
            core.flush(request.scope)
        until = max(request.until, now + REPLY_RETRY_MIN_S)
        counter = core.engine.ask(reply, (owner,), until, now)
        ticket = core.tickets[counter] = Ticket()
        ticket.ask((owner,), counter)
        request.replied = True
        core.perform()
        core.counters["replies_sent"] += 1
        return True
