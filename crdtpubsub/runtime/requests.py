"""What was asked and not answered: requests, and clients of others that shall join."""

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
from crdtpubsub.runtime.question import PendingRequest
from crdtpubsub.runtime.recipient import To, own_client
from crdtpubsub.runtime.ticket import Ticket
from crdtpubsub.wire.headers import check_headers
from crdtpubsub.wire.limits import U32_MAX
from crdtpubsub.wire.messages import Invite, Reply, Request
from crdtpubsub.wire.payload import ObjectHook, pack

__all__ = ["OpenRequest", "Question", "Requests"]

REQUESTS_MAX: Final = 16_384
"""Requests of this node that are open at a time."""

REPLY_TRIED_S: Final = 1.0
"""A reply is tried for at least so long, also when the time for it is nearly over."""


class OpenRequest:
    """A request that a client of this node may answer once, by its message or a copy of that.

    In another process nobody can answer it: a copy that is taken there refuses to.
    """

    __slots__ = ("_requests", "id", "replied", "scope", "sender", "until")

    def __init__(
        self, id: int, scope: str, sender: NodeId, until: float, requests: Requests | None
    ) -> None:
        """`until`: when nobody waits any more, on this host's clock."""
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
    """A request, as the client that was asked gets it."""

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
    """The table of what is open, the requests that come, and the replies to them.

    Made before its node runs; `serve` tells it the core. What has no other word is under the lock.
    """

    def __init__(self, runtime: RunningNode) -> None:
        """For that runtime."""
        self._runtime = runtime
        self._core: Core
        self._open: dict[int, PendingRequest] = {}
        self._by_counter: dict[int, PendingRequest] = {}
        self._last = 0

    def serve(self, core: Core) -> None:
        """From now on it runs."""
        self._core = core
        core.at_end.append(self.give_up)
        core.engine.inviting.has_client = self.has_client
        core.engine.inviting.takes_messages = lambda client: core.reader(client) is not None

    def has_client(self, scope: str, client: str) -> bool:
        """Whether others may have that client join."""
        mailbox = self._core.mailboxes.get(client)
        if mailbox is None or mailbox.closed or self._core.lost_in_drain is not None:
            return False
        return mailbox.scope == scope

    # ---------------------------------------------------------------- asking; for callers

    def ask(
        self,
        asked: PendingRequest,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> None:
        """Ask that client for a reply. `forget` it, whatever comes.

        Raises:
            QueueFullError: too much is open; nothing was sent.
        """
        self._runtime.locked(lambda: self._ask(asked, to, payload, headers, timeout_s))

    def ask_one(
        self,
        asked: PendingRequest,
        to: To,
        but: Container[InGroup],
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> int | None:
        """Ask the member of that channel whose turn it is, but for those; then as `ask`.

        Returns:
            None: `asked` says who it is. Else how many members there are, but for those: none of
            them can be reached.

        Raises:
            QueueFullError: too much is open, here or at each that can be asked; nothing was sent.
        """
        return self._runtime.locked(
            lambda: self._ask_one(asked, to, but, payload, headers, timeout_s)
        )

    def _ask_one(
        self,
        asked: PendingRequest,
        to: To,
        but: Container[InGroup],
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> int | None:
        picking, full = self._core.engine.picking, None
        turns, everybody = picking.turns(to.scope), picking.everybody(to.scope, to.channel)
        for member in turns.order(to.channel, NO_GROUP, everybody):
            if member in but:
                continue
            one = to._replace(client=member[0], owner=member[1])
            try:
                self._ask(asked, one, payload, headers, timeout_s)
            except QueueFullError as error:
                if len(self._open) >= REQUESTS_MAX:
                    raise
                full = error
                continue
            turns.took(to.channel, NO_GROUP, member)
            return None
        if full is not None:
            raise full
        return sum([member not in but for member in everybody])

    def _ask(
        self,
        asked: PendingRequest,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        timeout_s: float,
    ) -> None:
        core = self._core
        asked.to(to)
        if len(self._open) >= REQUESTS_MAX:
            core.counters["requests_full"] += 1
            core.limit("requests_full", "", 1)
            raise QueueFullError(
                f"{REQUESTS_MAX} requests of this node are open, the limit; nothing was sent: wait "
                "for answers"
            )
        core.flush(to.scope)
        within_ms = int(min(timeout_s * 1000 + 1, U32_MAX))
        number = self._last = self._last + 1  # first: what is broken into has used it up
        said = Request(
            0, to.scope, to.channel, to.client, payload, headers, id=number, within_ms=within_ms
        )
        if asked.owner == self._runtime.id:
            took, full = offer(core, self._question(said, asked.owner), own_client(core.engine, to))
            none = Outcome.REFUSED_FULL if full else Outcome.REFUSED_NOBODY
            asked.outcome = Outcome.DELIVERED if took else none
        elif core.engine.link_of(asked.owner) is None:
            asked.outcome = Outcome.REFUSED_NO_LINK
        else:
            now = monotonic()
            asked.counter = core.engine.ask(said, (asked.owner,), now + timeout_s, now)
            self._by_counter[asked.counter] = asked
        asked.id = number
        self._open[number] = asked
        core.counters["requests"] += 1
        core.perform()

    def invite(
        self, asked: PendingRequest, to: To, meta: bytes | None, group: str, timeout_s: float
    ) -> None:
        """Have that client, of whichever node, join. `forget` it, whatever comes.

        Raises:
            QueueFullError: too much is open; nothing was sent.
        """
        self._runtime.locked(lambda: self._invite(asked, to, meta, group, timeout_s))

    def _invite(
        self, asked: PendingRequest, to: To, meta: bytes | None, group: str, timeout_s: float
    ) -> None:
        core, now = self._core, monotonic()
        asked.to(to)
        core.flush(to.scope)
        if core.engine.link_of(asked.owner) is None:
            asked.outcome = Outcome.REFUSED_NO_LINK
            return
        said = Invite(0, to.scope, to.channel, to.client, meta, group)
        asked.counter = core.engine.ask(said, (asked.owner,), now + timeout_s, now)
        self._by_counter[asked.counter] = asked
        core.perform()

    def forget(self, asked: PendingRequest) -> None:
        """Nobody waits for it any more: a reply that comes now is late. Not under the lock."""
        if not asked.id and not asked.counter:
            return  # it was refused: in the child of a fork nobody may let go of that lock
        with self._core.lock:
            self._open.pop(asked.id, None)
            self._by_counter.pop(asked.counter, None)

    def name_of(self, node_id: NodeId) -> str:
        """What an error calls that node."""
        [name] = self.names_of([node_id])
        return name

    def names_of(self, node_ids: Iterable[NodeId]) -> list[str]:
        """The same for several."""
        with self._core.lock:
            names = {peer.node: f"node {peer.name!r}" for peer in self._core.engine.peers()}
        names[self._runtime.id] = f"{self._runtime.name!r} (this node)"
        return [names.get(node_id, f"node {node_id[:8]!r}") for node_id in node_ids]

    def membership(self, to: To) -> tuple[int, int, str, bytes] | None:
        """Birth, version, group and metadata of a membership, as this node knows it."""
        assert to.owner is not None
        with self._core.lock:
            members = self._core.engine.set_of(to.scope)
            seq = members.clients(to.owner, to.channel).get(to.client)
            if seq is None:
                return None
            return seq, *members.extra(to.owner, seq)  # noqa: S610  (no Django)

    # ---------------------------------------------------------------- what becomes of it

    def settled(self, effect: ef.Settled) -> None:
        """What became of the question itself; who was asked may have more to say."""
        asked = self._by_counter.pop(effect.counter, None)
        if asked is None:
            return
        asked.outcome = effect.outcome
        if not asked.id or effect.outcome.refused:
            self._core.tell(asked)
        elif effect.outcome is Outcome.UNKNOWN and not self._core.engine.listed(asked.owner):
            asked.gone = True
            self._core.tell(asked)

    def moved(self, peer: ef.PeerChanged) -> None:
        """A node came, or went: who waits for one that went need not wait longer."""
        if peer.state not in (PeerState.DOWN, PeerState.LEFT):
            return
        for asked in {**self._open, **{-n: a for n, a in self._by_counter.items()}}.values():
            if asked.owner == peer.node and asked.reply is None:
                asked.gone = True
                self._core.tell(asked)

    def on_reply(self, effect: ef.Replied) -> None:
        """A reply came over the wire."""
        took = self._take(effect.sender, effect.reply)
        self._core.engine.answered(effect.sender, effect.reply.counter, took=int(took), full=0)

    def _take(self, sender: NodeId, reply: Reply) -> bool:
        asked = self._open.get(reply.id)
        if asked is None or asked.owner != sender or asked.reply is not None:
            self._core.counters["replies_late"] += 1
            return False
        asked.reply = self._core.message(asked.channel, reply.payload, sender, reply.headers)
        self._core.counters["replies"] += 1
        self._core.tell(asked)
        return True

    def give_up(self) -> None:
        """This node ends: nobody will answer."""
        for asked in {*self._open.values(), *self._by_counter.values()}:
            asked.ended = True
            self._core.tell(asked)

    # ---------------------------------------------------------------- answering

    def question(self, said: Request, sender: NodeId) -> Message:
        """A request came from another node: what the client gets."""
        self._core.counters["requests_received"] += 1
        return self._question(said, sender)

    def _question(self, said: Request, sender: NodeId) -> Question:
        until = monotonic() + said.within_ms / 1000
        request = OpenRequest(said.id, said.scope, sender, until, self)
        codec = self._runtime.codec
        hook = None if codec is None else codec.object_hook
        return Question(hook, said.channel, said.payload, sender, said.headers, request)

    def reply(
        self, request: OpenRequest, data: object, headers: Mapping[str, str] | None
    ) -> Replied:
        """See `Message.reply`. For callers."""
        runtime = self._runtime
        default = None if runtime.codec is None else runtime.codec.default
        payload = pack(data, runtime.config.payload_bytes_max, default=default)
        said = check_headers(headers) if headers else {}
        sent = self._runtime.locked(
            lambda: self._reply(request, payload, said),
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
        until = max(request.until, now + REPLY_TRIED_S)
        counter = core.engine.ask(reply, (owner,), until, now)
        ticket = core.tickets[counter] = Ticket()
        ticket.ask((owner,), counter)
        request.replied = True
        core.perform()
        core.counters["replies_sent"] += 1
        return True
