"""Requests to a single member: request/reply, and joining a remote client to a channel.

A request is handled at most once. So another member is asked only if the last one certainly did not
read it. Each attempt has a `PendingRequest`, which names the chosen member in `client` and `owner`.
When that is `ready`, these attributes say how the attempt has ended:

    reply       the member's answer, or None
    outcome     whether the member's node accepted or refused the request; None if unknown
    discarded   that node has reported that there will be no reply
    read        with `discarded`: the member had read the request
    gone        that node is hidden, or has left
    ended       this node has closed

A request that has waited in vain for a free member has none of these, but `was_withdrawn`.

A request with a *key* has no choice of members: it goes to the one that the key is assigned to.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from crdtpubsub._api.addressing import addressed, excluded
from crdtpubsub._api.client import Client
from crdtpubsub._api.ordered_calls import OrderedCalls
from crdtpubsub._api.suspending import run_steps
from crdtpubsub._api.types import Address, Member
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.waits.remote_join import RemoteJoin
from crdtpubsub._protocol.wire.failure import read_failure
from crdtpubsub._protocol.wire.messages import FAILED, OTHER_VISIBILITY
from crdtpubsub._runtime.clients.message import Message
from crdtpubsub._runtime.operations.publisher import next_ring_of
from crdtpubsub._runtime.operations.requests import Outcome
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import (
    ClosedError,
    ConfigError,
    NoMembersError,
    NotSeenError,
    QueueFullError,
    RemoteError,
    UnreachableError,
    short_repr,
)
from crdtpubsub.names import NodeId

INVITE_S: Final = 10.0
"""The timeout of an *invitation*, which asks another node to add its client to a channel."""

_GOODBYE_S: Final = 1.0
"""A closing node first discards its unread requests. It announces its end within this time."""

_MAYBE_HANDLED: Final = "the request may have been carried out"


class _UnansweredError(UnreachableError, TimeoutError):
    """Also a `TimeoutError`, which callers expect from a member that ignores a request."""


class Requester:
    """Sends requests and invitations: the work behind `Node.request` and `Node.join`."""

    def __init__(self, runtime: Runtime, scope: str, wait: OrderedCalls) -> None:
        self._runtime = runtime
        self._scope = scope
        self._wait = wait
        self._make_message = runtime.requests.make_message

    async def request(
        self,
        to: str | Member | Address,
        message: Outgoing,
        exclude: Client | Member | None,
        timeout: float,
    ) -> Message:
        """Send a request, and return the reply.

        If `to` is a str, it names a channel, whose members are asked in turn. Otherwise it is the
        only client to ask.
        """
        if not isinstance(to, str):
            message = addressed(to, message, allowed="a Member, a channel name or an Address")
        requests = self._runtime.requests
        limit_ms = message.max_age_ms  # 0: no age limit
        until = monotonic() + timeout
        refusals: dict[tuple[str, NodeId], str] = {}  # (client id, owner) -> the reason
        skip = set() if exclude is None else self._excluded(to, exclude)
        # A new node or a sharded scope may not know the members yet, so wait for a recipient. For a
        # request with a key, `Node.request` has done that already.
        if message.key is None and self._wait.key_or_request_may_wait(message):
            await self._wait.for_request(message, skip, timeout)
        while (left_s := until - monotonic()) > 0:
            pending = PendingRequest()
            try:
                # `ask` sends the request to a member that is not in `skip`, and returns None. If it
                # finds none to ask, it returns how many are listed but unreachable.
                if (unreachable := requests.ask(pending, message, skip, left_s)) is not None:
                    raise self._no_member_error(message, unreachable, refusals, exclude)
                while not pending.ready:
                    await next_ring_of(pending)
            finally:
                requests.forget(pending)
            if pending.was_withdrawn:
                self._raise_unless_members_left(pending, timeout)
                if limit_ms:
                    message = _with_time_left(message, limit_ms, began_at=until - timeout)
                continue
            if (reply := self.reply_of(pending, timeout)) is not None:
                return reply

            # The member has not read the request. Record why, and try another one.
            reason = pending.outcome.reason if pending.outcome else ""
            unsent = pending.outcome is Outcome.REFUSED_NO_LINK  # the request never left this node
            # A member whose node was gone before anything was sent counts as no member of the
            # channel. Without other members, the error is then `NoMembersError`.
            counts_as_no_member = unsent and pending.gone and isinstance(to, str)
            if not counts_as_no_member:
                refusals[pending.client, pending.owner] = reason or "discarded unread"
            if unsent and monotonic() >= until:
                # The time ran out without a link. Report that cause instead of a `TimeoutError`.
                unreachable = 0
                raise self._no_member_error(message, unreachable, refusals, exclude)
            if limit_ms:
                message = _with_time_left(message, limit_ms, began_at=until - timeout)
            skip.add((pending.client, pending.owner))
            if not (isinstance(to, str) and await self._may_ask_another(message, pending, until)):
                raise UnreachableError(self._describe_refusals(refusals))
        raise TimeoutError(f"no answer within {timeout:g} s; {self._describe_refusals(refusals)}")

    def _raise_unless_members_left(self, pending: PendingRequest, timeout: float) -> None:
        message = pending.message
        if self._runtime.status.closing:
            raise ClosedError("this node was closed while the request waited; no member got it")
        if pending.outcome is Outcome.REFUSED_FULL:
            is_too_old = 0 < message.max_age_ms < 1000 * timeout
            limit = "its max_age_s" if is_too_old else f"{timeout:g} s"
            raise TimeoutError(
                f"no member of {message.channel!r} became free within {limit}; none got the request"
            )

    async def _may_ask_another(
        self, message: Outgoing, pending: PendingRequest, until: float
    ) -> bool:
        """Return whether another member may get the request that the last one did not read.

        A key stays with its member until that membership has ended, or its node is hidden.
        """
        if message.key is None:
            return True
        is_recipient_gone = partial(self._runtime.requests.is_recipient_gone, self._scope, pending)
        if pending.discarded:  # its node may be closing: wait a moment to find out
            with suppress(TimeoutError):
                goodbye_s = self._runtime.lookups.with_round_trips(_GOODBYE_S)
                wait_s = min(goodbye_s, until - monotonic())
                await wait_until(self._runtime.bell, is_recipient_gone, timeout_s=wait_s)
        return is_recipient_gone()

    def _excluded(self, to: object, exclude: Client | Member | None) -> set[tuple[str, NodeId]]:
        """Return `exclude` as a set of (client id, owner)."""
        skip = excluded(exclude)
        if skip is None:
            return set()
        if not isinstance(to, str):
            raise ConfigError(
                f"exclude requires a channel as the first argument, got {short_repr(to)}"
            )
        owner, client = skip
        return {(client, owner)}

    def _no_member_error(
        self,
        message: Outgoing,
        total: int,
        refusals: Mapping[tuple[str, NodeId], str],
        exclude: object,
    ) -> NoMembersError | UnreachableError:
        """Return the error if no member is left to ask. `total` counts the unreachable members."""
        if refusals:
            return UnreachableError(self._describe_refusals(refusals))
        channel = message.channel
        if not total:
            other = "no member" if exclude is None else "no other member"
            return NoMembersError(f"{channel!r} has {other} on a reachable node; nothing was sent")
        if message.key is not None:
            whom = f"the node of the member of {channel!r} that owns this key"
        elif total == 1:
            whom = f"the node of the only member of {channel!r} that could answer"
        else:
            whom = f"the nodes of the {total} members of {channel!r}"
        return UnreachableError(f"no connection to {whom}; nothing was sent")

    def _name_of(self, node_id: NodeId) -> str:
        return self._runtime.lookups.names_of([node_id])[0]

    def _describe_refusals(self, refusals: Mapping[tuple[str, NodeId], str]) -> str:
        refused = [
            f"{client!r} on {self._name_of(owner)}: {why}"
            for (client, owner), why in refusals.items()
        ]
        if not refused:
            return "no member was asked"
        more = f" and {len(refused) - 8} more" if len(refused) > 8 else ""
        return f"no member accepted the request: {'; '.join(refused[:8])}{more}"

    def reply_of(self, pending: PendingRequest, timeout: float) -> Message | None:
        """Return the reply, or None if the member certainly did not read the request; or raise."""
        failure = None
        if pending.reply is not None:
            _, payload, headers, _, value = pending.reply
            if value != FAILED:
                return self._make_message(pending.message.channel, payload, pending.owner, headers)
            failure = read_failure(payload)
        who = f"{pending.client!r} on {self._name_of(pending.owner)}"
        if failure is not None:
            raise RemoteError(who=who, text=failure)
        if pending.node_closed:
            raise ClosedError(f"this node was closed before {who} answered; {_MAYBE_HANDLED}")
        if pending.read:
            reason = "read the request, but no reply will arrive"  # it may have been dropped
            raise _UnansweredError(f"{who} {reason}; {_MAYBE_HANDLED}")
        if pending.discarded or (pending.outcome is not None and pending.outcome.refused):
            return None
        if pending.gone:
            raise UnreachableError(f"{who} went down or left before it answered; {_MAYBE_HANDLED}")
        took = "received it" if pending.outcome is Outcome.DELIVERED else "may have received it"
        raise TimeoutError(f"no answer within {timeout:g} s from {who}, which {took}")

    async def invite(
        self,
        channel: str,
        member: Member,
        meta: bytes | None,
        group: str,
        timeout: float | None,
        *,
        visible: bool = True,
        for_integration: bool = False,
    ) -> float | None:
        """Ask a client's node to add it to `channel`, and wait until that membership arrives here.

        Return what is left of `timeout`. A join `for_integration`, such as Django's `group_add`,
        stops waiting once that node is hidden, and renews a membership that exists already.
        """
        runtime = self._runtime
        status = self._runtime.status
        status.check()
        if status.sealed:  # the node drains or closes, and accepts no new messages
            raise status.refusal()
        wait_s = INVITE_S if timeout is None else timeout
        until = monotonic() + wait_s
        to = Outgoing(self._scope, channel, meta or b"", owner=member.node, client=member.id)
        join = RemoteJoin(
            runtime.dispatcher, to, meta, group, visible=visible, for_integration=for_integration
        )
        try:
            await run_steps(runtime, join.steps(wait_s))
        except ClosedError:
            was_queued = join.pending.number != 0  # the invitation gets a number when it is queued
            if not (status.closing and was_queued):
                raise
            raise ClosedError(
                f"this node was closed meanwhile; {member.id!r} may have joined"
            ) from None
        finally:
            runtime.requests.forget(join.pending)
        if not join.is_known_here:  # the client has not joined, or its join has not arrived
            self._raise_unless_joined(
                join.pending, f"{member.id!r} of {self._name_of(member.node)}"
            )
            missing = {str(status.id): (status.name, "the new membership has not arrived here yet")}
            raise NotSeenError(missing=missing, waited_s=wait_s)
        return None if timeout is None else max(0.0, until - monotonic())

    def _raise_unless_joined(self, pending: PendingRequest, who: str) -> None:
        match pending.outcome:
            case Outcome.DELIVERED:
                return
            case Outcome.REFUSED_NOBODY:
                raise ClosedError(f"{who} is not an open client of this scope; nothing was changed")
            case Outcome.REFUSED_FULL if pending.refusals == OTHER_VISIBILITY:
                raise ConfigError(
                    f"{who} has joined {pending.message.channel!r} with another value of visible=, "
                    "or has it as a pattern; leave the channel first"
                )
            case Outcome.REFUSED_FULL:
                raise QueueFullError(
                    f"{who}: its node accepts no more members now; nothing was changed"
                )
            case Outcome() as outcome if outcome.refused:
                raise UnreachableError(f"{who}: {outcome.reason}; nothing was changed")
            case _:
                raise UnreachableError(
                    f"{who}: its node did not answer; the client may have joined"
                )


def _with_time_left(message: Outgoing, limit_ms: int, began_at: float) -> Outgoing:
    """Return the request for another attempt, with what is left of its age limit."""
    if (left_ms := int(limit_ms - 1000 * (monotonic() - began_at))) <= 0:
        raise _UnansweredError(
            f"no member read the request within max_age_s={limit_ms / 1000:g}; "
            "it was not carried out"
        )
    return replace(message, max_age_ms=left_ms)
