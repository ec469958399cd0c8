"""Lets a removal end a membership that this node has asked for, and has not seen yet.

The caller of a join can give up while the client's node is paused. The invitation takes effect
later, so a removal that follows must name the client, and travel behind the invitation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from crdtpubsub.engine.engine import Engine
from crdtpubsub.links.admission import Admission
from crdtpubsub.links.entry import MESSAGES, Entry
from crdtpubsub.links.outgoing import Outgoing
from crdtpubsub.links.queues import Queues
from crdtpubsub.names import NodeId
from crdtpubsub.wire.envelope import NO_HEADERS, envelope_of
from crdtpubsub.wire.messages import INVITE, KNOWS_REVOKE, REVOKE

Membership = tuple[str, str, str]
"""A scope, a channel and a client."""


class Revocations:
    """All methods require the lock."""

    def __init__(
        self, engine: Engine, queues: Queues, admission: Admission, next_number: Callable[[], int]
    ) -> None:
        self.unanswered: dict[NodeId, dict[Membership, int]] = {}  # with their numbers
        self._last: dict[NodeId, int] = {}  # the highest of these
        self._engine = engine
        self._queues = queues
        self._admission = admission
        self._next_number = next_number

    def track(self, owner: NodeId, invitation: Outgoing, number: int) -> None:
        """Remember an invitation that was sent, and that no caller waits for any more."""
        self._prune()
        if self._engine.knows(owner, KNOWS_REVOKE):
            membership = invitation.scope, invitation.channel, invitation.client
            self.unanswered.setdefault(owner, {})[membership] = number
            self._last[owner] = max(number, self._last.get(owner, 0))

    def _prune(self) -> None:
        for owner, last in [*self._last.items()]:
            if owner not in self._engine.cluster.peers or self._is_answered(owner, last):
                self.unanswered.pop(owner, None)
                del self._last[owner]

    def _is_answered(self, owner: NodeId, number: int) -> bool:
        """The owner sends the join ahead of its answer, so an ordinary removal ends it then."""
        return number <= self._queues.sent.stream(owner).answered

    def revoke(self, scope: str, rows: Iterable[tuple[NodeId, str, str]]) -> None:
        """Undo the unanswered invitations among these `(owner, channel, client)`."""
        self._prune()
        for owner, channel, client in rows:
            number = self.unanswered.get(owner, {}).pop((scope, channel, client), 0)
            if number and not self._is_answered(owner, number):
                envelope = envelope_of(INVITE, scope, channel, client)
                record = self._queues.encoder.row(
                    (envelope, b"", NO_HEADERS, self._next_number(), REVOKE)
                )
                entry = Entry(record, MESSAGES, self._queues.clock(), 0, 1, 1)  # a loss is reported
                self._admission.put_unlimited(owner, entry)

    def of_channel(self, scope: str, channel: str) -> list[tuple[NodeId, str, str]]:
        return [
            (owner, channel, membership[2])
            for owner, theirs in self.unanswered.items()
            for membership in theirs
            if membership[:2] == (scope, channel)
        ]
