"""Requests and replies, and invitations that make a client of another node join a channel."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import replace
from time import monotonic
from typing import Final, Self

from crdtpubsub.engine import effects as ef
from crdtpubsub.engine.membership.peers import PeerState
from crdtpubsub.engine.messaging.outcome import Outcome, outcome_of
from crdtpubsub.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub.errors import ConfigError, QueueFullError
from crdtpubsub.links.dispatcher import Outgoing
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.clients.message import CodedMessage, Replied
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.operations.delivery import offer
from crdtpubsub.runtime.receipts import PendingRequest, Ticket
from crdtpubsub.wire.limits import U32_MAX
from crdtpubsub.wire.messages import Invite, Reply, Request
from crdtpubsub.wire.payload import ObjectHook, check_headers, pack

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
        if self._requests is None:
            raise ConfigError("another process received this request; reply there")
        return self._requests.reply(self, data, headers)


class RequestMessage(CodedMessage):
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
        return RequestMessage, (*arguments, self.request)

    @property
    def wants_reply(self) -> bool:
        return not self.request.replied and monotonic() < self.request.until

    def reply(self, data: object, *, headers: Mapping[str, str] | None = None) -> Replied:
        return self.request.reply(data, headers)


Question = RequestMessage  # its name in pickles of earlier releases


class Requests:
    """Tracks outgoing requests, and handles incoming requests and replies.

    `reply` and the methods under "outgoing requests" take the lock. The others run under it.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._last_id = 0

    # ---------------------------------------------------------------- outgoing requests

    def ask(
        self,
        pending: PendingRequest,
        message: Outgoing,
        excluded: Container[GroupMember],
        timeout_s: float,
    ) -> int | None:
        """Send a request to one client, or to the channel's next member outside `excluded`.

        The caller must call `forget`, whatever the result.

        Returns:
            None if there is a recipient, which `pending` names. Otherwise the number of members
            outside `excluded`, none of which is reachable.

        Raises:
            QueueFullError: too many requests are open, in total or to every candidate; nothing was
                sent.
        """
        if message.owner is not None:
            return self._core.submit(lambda: self._ask(pending, message, timeout_s))
        return self._core.submit(lambda: self._ask_next(pending, message, excluded, timeout_s))

    def has_recipient(self, message: Outgoing, excluded: Container[GroupMember]) -> bool:
        """Return whether `ask` would find a client on this node or on a linked one."""
        engine = self._core.engine
        with self._core.lock:
            if message.owner is not None:
                owners = [message.owner]
            else:
                members = engine.router(message.scope).all_members(message.channel)
                owners = [member[1] for member in members if member not in excluded]
            return any(x == engine.me or engine.link_of(x) is not None for x in owners)

    def _ask_next(
        self,
        pending: PendingRequest,
        message: Outgoing,
        excluded: Container[GroupMember],
        timeout_s: float,
    ) -> int | None:
        router, full = self._core.engine.router(message.scope), None
        members = router.all_members(message.channel)
        for member in router.round_robin.order(message.channel, NO_GROUP, members):
            if member in excluded:
                continue
            try:
                self._ask(pending, replace(message, client=member[0], owner=member[1]), timeout_s)
            except QueueFullError as error:
                if len(self._core.requests) >= REQUESTS_MAX:
                    raise
                full = error
                continue
            router.round_robin.took(message.channel, NO_GROUP, member)
            return None
        if full is not None:
            raise full
        return sum([member not in excluded for member in members])

    def _ask(self, pending: PendingRequest, message: Outgoing, timeout_s: float) -> None:
        core = self._core
        pending.set_recipient(message)
        if len(core.requests) >= REQUESTS_MAX:
            core.report_limit("requests_full", "")
            raise QueueFullError(
                f"{REQUESTS_MAX} requests of this node are open, the limit; nothing was sent: wait "
                "for answers"
            )
        core.dispatcher.push_pending_changes(message.scope)
        within_ms = int(min(timeout_s * 1000 + 1, U32_MAX))
        request_id = self._last_id = self._last_id + 1  # first, so an interrupt cannot reuse the id
        content = message.scope, message.channel, message.client, message.payload, message.headers
        record = Request(0, *content, id=request_id, within_ms=within_ms)
        if pending.owner == core.engine.me:
            local = self.message_for(record, pending.owner)
            pending.outcome = outcome_of(*offer(core, local, core.dispatcher.local_client(message)))
        else:
            self._send(pending, record, timeout_s)
        pending.id = request_id
        core.requests[request_id] = pending
        core.counters["requests"] += 1
        core.perform()

    def _send(self, pending: PendingRequest, record: Request | Invite, timeout_s: float) -> None:
        engine, now = self._core.engine, monotonic()
        if engine.link_of(pending.owner) is None:
            pending.outcome = Outcome.REFUSED_NO_LINK
        else:
            pending.counter = engine.ask(record, (pending.owner,), now + timeout_s, now)
            self._core.pending[pending.counter] = pending

    def invite(
        self,
        pending: PendingRequest,
        to: Outgoing,
        meta: bytes | None,
        group: str,
        timeout_s: float,
    ) -> None:
        """Ask the owner of a client to join it to a channel. The caller must call `forget`.

        Raises:
            QueueFullError: too many requests are open; nothing was sent.
        """

        def action() -> None:
            pending.set_recipient(to)
            self._core.dispatcher.push_pending_changes(to.scope)
            self._send(pending, Invite(0, to.scope, to.channel, to.client, meta, group), timeout_s)
            self._core.perform()

        self._core.submit(action)

    def forget(self, pending: PendingRequest) -> None:
        """Stop tracking `pending`. A reply that arrives afterwards is counted as late."""
        if not pending.id and not pending.counter:
            return  # never registered; skip the lock, which may stay held forever after a fork
        with self._core.lock:
            self._core.requests.pop(pending.id, None)
            self._core.pending.pop(pending.counter, None)

    # ---------------------------------------------------------------- outcomes and replies

    def on_settled(self, pending: PendingRequest, outcome: Outcome) -> None:
        """Record the outcome of a delivery, and wake the caller unless a reply may still come."""
        pending.outcome = outcome
        if not pending.id or outcome.refused:
            self._core.wake_waiter(pending)
        elif outcome is Outcome.UNKNOWN and not self._core.engine.is_visible(pending.owner):
            pending.gone = True
            self._core.wake_waiter(pending)

    def on_peer_changed(self, peer: ef.PeerChanged) -> None:
        """Fail the unanswered requests to a peer that is down or has left."""
        if peer.state not in (PeerState.DOWN, PeerState.LEFT):
            return
        for pending in [*self._core.requests.values(), *self._core.pending.values()]:
            if isinstance(pending, Ticket) or pending.reply is not None:
                continue
            if pending.owner == peer.node:
                pending.gone = True
                self._core.wake_waiter(pending)

    def take_reply(self, sender: NodeId, reply: Reply) -> bool:
        """Pass a reply to the caller that waits for it; return False if none does."""
        core = self._core
        pending = core.requests.get(reply.id)
        if pending is None or pending.owner != sender or pending.reply is not None:
            core.counters["replies_late"] += 1
            return False
        pending.reply = core.make_message(pending.channel, reply.payload, sender, reply.headers)
        core.counters["replies"] += 1
        core.wake_waiter(pending)
        return True

    # ---------------------------------------------------------------- incoming requests

    def message_for(self, record: Request, sender: NodeId) -> RequestMessage:
        until = monotonic() + record.within_ms / 1000
        request = OpenRequest(record.id, record.scope, sender, until, self)
        hook = None if self._core.codec is None else self._core.codec.object_hook
        return RequestMessage(hook, record.channel, record.payload, sender, record.headers, request)

    def reply(
        self, request: OpenRequest, data: object, headers: Mapping[str, str] | None
    ) -> Replied:
        core = self._core
        default = None if core.codec is None else core.codec.default
        payload = pack(data, core.config.payload_bytes_max, default=default)
        checked_headers = check_headers(headers) if headers else {}
        sent = core.submit(
            lambda: self._reply(request, payload, checked_headers),
            lambda: None if request.replied else monotonic() < request.until,
            while_draining=True,
        )
        if sent is None:
            raise ConfigError("this request is already answered; nothing was sent")
        return Replied(sent)

    def _reply(self, request: OpenRequest, payload: bytes, headers: dict[str, str]) -> bool | None:
        core, owner, now = self._core, request.sender, monotonic()
        if request.replied:
            return None
        if now >= request.until or not core.engine.is_visible(owner):
            core.counters["replies_for_nobody"] += 1
            return False
        reply = Reply(0, request.id, payload, headers)
        if owner == core.engine.me:
            request.replied = True
            return self.take_reply(owner, reply)
        if request.scope in core.engine.scopes():
            core.dispatcher.push_pending_changes(request.scope)
        until = max(request.until, now + REPLY_RETRY_MIN_S)
        counter = core.engine.ask(reply, (owner,), until, now)
        ticket = core.pending[counter] = Ticket()
        ticket.ask((owner,), counter)
        request.replied = True
        core.perform()
        core.counters["replies_sent"] += 1
        return True
