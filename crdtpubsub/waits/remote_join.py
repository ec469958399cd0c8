"""`join` of another node's client: an invitation, its answer, and the membership's arrival here.

The owner sends the join ahead of its answer. If the answer arrives without the membership, the join
was lost or the client has left again, and the owner's digest shows which.
"""

from __future__ import annotations

from math import inf
from typing import Final

from crdtpubsub.crdt.delta import UNLISTED
from crdtpubsub.delivery.dispatcher import Dispatcher
from crdtpubsub.delivery.outgoing import Outgoing
from crdtpubsub.delivery.responses.requests import PendingRequest
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.replication.join_acks import SILENT_S
from crdtpubsub.waits.digests import CatchUp
from crdtpubsub.waits.members import CLIENT, MemberWait
from crdtpubsub.waits.steps import Steps
from crdtpubsub.wire.messages import RENEW

HIDDEN_S: Final = 0.05
"""A brief call waits this long for a hidden node: enough for the invitation to leave."""


class RemoteJoin:
    """One `join` of another node's client. The caller must give up `pending` in the end."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        to: Outgoing,
        meta: bytes | None,
        group: str,
        *,
        is_brief: bool,
    ) -> None:
        """`to` names the client and the channel, and has `meta` as its payload.

        A call that `is_brief` is an integration's, and has no `meta`. It does not wait for a hidden
        node, and also wins over a removal that has not reached the client's node yet.
        """
        assert to.owner is not None
        self.pending = PendingRequest()
        self.is_known_here = False  # the membership has arrived, or has ended again
        self._dispatcher, self._engine = dispatcher, dispatcher.engine
        self._to, self._owner, self._meta, self._group = to, to.owner, meta, group
        self._is_brief = is_brief
        self._patient_until = dispatcher.clock() + HIDDEN_S if is_brief else inf
        self._before: tuple[int, int] | None = None  # the membership's number and version

    def steps(self, timeout_s: float) -> Steps:
        dispatcher, to, pending = self._dispatcher, self._to, self.pending
        until = dispatcher.clock() + timeout_s
        link = MemberWait(dispatcher, CLIENT, to.scope, owner=self._owner)
        yield from self._unless_hidden(link.steps(timeout_s / 2))
        self._before = self._version()
        value = RENEW if self._is_brief else int(self._meta is not None)
        dispatcher.requests.invite(pending, to, self._group, value, timeout_s)
        yield from self._unless_hidden(self._answered())
        if pending.outcome is Outcome.DELIVERED:
            limit_s = SILENT_S if self._is_brief else inf
            yield from self._unless_hidden(self._arrived(min(until, dispatcher.clock() + limit_s)))

    def _unless_hidden(self, steps: Steps) -> Steps:
        for resume_at in steps:
            if self._dispatcher.clock() < self._patient_until:
                yield min(resume_at, self._patient_until)
            elif self._engine.is_visible(self._owner):
                yield resume_at
            else:
                return

    def _answered(self) -> Steps:
        while not self.pending.ready:
            yield inf

    def _arrived(self, until: float) -> Steps:
        """Wait until the membership is known here, or the owner's digest shows its end."""
        engine, scope, owner = self._engine, self._to.scope, self._owner
        catch_up = CatchUp(self._dispatcher)
        digests = catch_up.steps(until, [scope], owner)
        while not self._has_arrived():
            if (resume_at := next(digests, None)) is None:  # answered, unlinked, or too late
                if catch_up.has_answered(scope, owner) or not engine.cluster.may_run(owner):
                    break
                if self._dispatcher.clock() >= until:
                    return
                digests, resume_at = catch_up.steps(until, [scope], owner), until
            yield resume_at
        self.is_known_here = True

    def _version(self) -> tuple[int, int] | None:
        members = self._engine.member_set(self._to.scope)
        seq = members.clients(self._owner, self._to.channel).get(self._to.client)
        return None if seq is None else (seq, members.attributes(self._owner, seq)[0])

    def _has_arrived(self) -> bool:
        if (now := self._version()) is None:
            return self.pending.invitation is not None and self.pending.invitation.is_revoked
        _, group, meta = self._engine.member_set(self._to.scope).attributes(self._owner, now[0])
        is_fixed = not UNLISTED.isdisjoint((self._meta, meta))  # a second join keeps the visibility
        is_as_asked = self._group in ("", group) and (is_fixed or self._meta in (None, meta))
        return is_as_asked or now != self._before  # or a later change has replaced this one
