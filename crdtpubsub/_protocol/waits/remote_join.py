"""`join` of another node's client: an invitation, its answer, and the membership's arrival here.

1. Wait until the client's owner is known, if this node has just started.
2. Send the owner an *invitation*, which asks it to add the client, and wait for its answer.
3. Wait until this node's member set has the membership.

Step 3 usually ends at once, because the owner pushes the membership ahead of its answer. If it is
missing, that push was lost or the client has left again, and the owner's digest shows which.

Each wait is a generator (`Steps`) that yields the latest time at which to resume it. Its caller
resumes it under the lock, at that time or after any event that may end the wait.

A join `for_integration`, such as Django's `group_add`, has no metadata, and differs in three ways:

- It waits for a hidden owner only until `HIDDEN_S` after the join began.
- After the answer, it waits at most `SILENT_S` and a round trip for the membership.
- It *renews* an existing membership: the owner replaces it by a new one. A removal of the old
  membership may still be in flight, and then does not end the new one.
"""

from math import inf
from typing import Final

from crdtpubsub._protocol.delivery.dispatcher import Dispatcher
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.members import CLIENT, MemberWait
from crdtpubsub._protocol.waits.steps import Steps
from crdtpubsub._protocol.wire.messages import JOIN, JOIN_INVISIBLE, JOIN_WITH_META, RENEW

HIDDEN_S: Final = 0.05
"""A join `for_integration` waits this long for a hidden owner: enough to send the invitation."""


class RemoteJoin:
    """One `join` of another node's client.

    `pending` tracks the invitation. In the end, the caller must pass it to `Questions.give_up`.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        to: Outgoing,
        meta: bytes | None,
        group: str,
        *,
        visible: bool,
        for_integration: bool,
    ) -> None:
        """`to` names the client and the channel, and has `meta` as its payload."""
        assert to.owner is not None
        self._dispatcher = dispatcher
        self._engine = dispatcher.engine
        self._to = to
        self._owner = to.owner
        self._meta = meta
        self._group = group
        self._visible = visible
        self._renews = for_integration
        self._awaits_hidden_until = dispatcher.clock() + HIDDEN_S if for_integration else inf
        self._arrival_max_s = SILENT_S if for_integration else inf
        self.pending = PendingRequest()
        self.is_known_here = False  # the membership has arrived, or was removed again
        self._version_before: tuple[int, int] | None = None  # `_version` before the invitation

    def steps(self, timeout_s: float) -> Steps:
        dispatcher = self._dispatcher
        until = dispatcher.clock() + timeout_s
        # Step 1. With the rule `CLIENT`, it ends once the owner is reachable or no node is unknown.
        owner_wait = MemberWait(dispatcher, CLIENT, self._to.scope, owner=self._owner)
        yield from self._unless_hidden(owner_wait.steps(timeout_s / 2))
        self._version_before = self._version()
        # Step 2.
        dispatcher.requests.invite(self.pending, self._to, self._group, self._value(), timeout_s)
        yield from self._unless_hidden(self._wait_for_answer())
        if self.pending.outcome is Outcome.DELIVERED:  # step 3: the owner has added the client
            round_trip_s = self._engine.cluster.round_trips.to(self._owner)
            until = min(until, dispatcher.clock() + self._arrival_max_s + round_trip_s)
            yield from self._unless_hidden(self._wait_for_membership(until))

    def _value(self) -> int:
        """Return the invitation's value, which says what it asks for."""
        if self._renews:
            return RENEW
        if not self._visible:
            return JOIN_INVISIBLE
        return JOIN if self._meta is None else JOIN_WITH_META

    def _unless_hidden(self, steps: Steps) -> Steps:
        """Run these steps, but stop if the owner is hidden after `_awaits_hidden_until`."""
        for resume_at in steps:
            if self._dispatcher.clock() < self._awaits_hidden_until:
                yield min(resume_at, self._awaits_hidden_until)
            elif self._engine.is_visible(self._owner):
                yield resume_at
            else:
                return

    def _wait_for_answer(self) -> Steps:
        while not self.pending.ready:
            yield inf  # the invitation has its own timeout

    def _wait_for_membership(self, until: float) -> Steps:
        """Wait until the join is applied here, or the owner's digest shows its removal."""
        scope = self._to.scope
        owner = self._owner
        # `catch_up` asks for the owner's digest, and waits until this node has all that it shows.
        catch_up = CatchUp(self._dispatcher)
        digest_steps = catch_up.steps(until, [scope], owner)
        while not self._is_applied_here():
            resume_at = next(digest_steps, None)
            if resume_at is None:  # the wait for the digest is over
                # If this node has all that the digest shows, the client has left again. If the
                # owner's process has ended, the membership is gone too.
                if catch_up.check_answer(scope, owner) or not self._engine.cluster.may_run(owner):
                    break
                if self._dispatcher.clock() >= until:
                    return
                # The owner has no link. Ask again after the next event.
                digest_steps = catch_up.steps(until, [scope], owner)
                resume_at = until
            yield resume_at
        self.is_known_here = True

    def _version(self) -> tuple[int, int] | None:
        """Return the membership's sequence number and version; None if the client is no member."""
        members = self._engine.member_set(self._to.scope)
        seq = members.clients(self._owner, self._to.channel).get(self._to.client)
        if seq is None:
            return None
        return seq, members.attributes(self._owner, seq).version

    def _is_applied_here(self) -> bool:
        """Return whether this node's member set shows the result of the join."""
        current = self._version()
        if current is None:
            # The join may still arrive. Stop waiting for it only if a `leave` on this node has
            # *revoked* the invitation, which makes the owner end the membership again.
            invitation = self.pending.invitation
            return invitation is not None and invitation.is_revoked
        if current != self._version_before:  # this join has arrived, or a later change
            return True
        # The member is unchanged, so the join is done only if it asked for no change.
        seq, _ = current
        extra = self._engine.member_set(self._to.scope).attributes(self._owner, seq)
        if self._group and self._group != extra.group:
            return False
        if extra.traits.visible != self._visible:  # the owner has ended this older membership
            return False
        return self._meta is None or self._meta == extra.meta
