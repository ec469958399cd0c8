"""Confirmed publications to queue groups, at the publisher.

Only a refused message goes to another member. An unanswered one may have arrived, so its outcome
stays unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from crdtpubsub.engine.effects import Deliver, Settled
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.messaging.confirmed_sender import ConfirmedSender
from crdtpubsub.engine.messaging.outcome import Outcome, outcome_of
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import Addressed

if TYPE_CHECKING:
    from crdtpubsub.engine.replication.scopes import ScopeState


NEVER: Final = float("inf")


@dataclass(slots=True)
class _Pick:
    """One confirmed publication to one member of a group."""

    number: int
    message: Addressed
    deadline: float
    tried: set[NodeId] = field(default_factory=set)  # each owner is tried once


class ConfirmedGroups:
    """Sends confirmed publications to queue groups, trying another owner after a refusal."""

    def __init__(
        self, cluster: Cluster, scopes: Mapping[str, ScopeState], limits_bytes: tuple[int, int]
    ) -> None:
        self._cluster = cluster
        self.sender = ConfirmedSender(cluster, *limits_bytes, self._settled)
        self._scopes = scopes
        self._asked: dict[int, _Pick] = {}  # by the counter of the current attempt
        self._mine: dict[int, _Pick] = {}  # by number: handed to a local client

    def ask(self, message: Addressed, deadline: float, now: float) -> int:
        """Send to one member of `message.group`; return the number that `Settled` will carry.

        Raises:
            QueueFullError: the windows of all eligible owners are full; nothing was sent.
        """
        pick = _Pick(self.sender.next_counter(), message, deadline)
        full = self._try_next_owner(pick, now)
        if full is not None:
            raise full
        return pick.number

    def _try_next_owner(self, pick: _Pick, now: float) -> QueueFullError | None:
        """Try the next owner; return the error if the windows of all remaining owners are full."""
        message, full = pick.message, None
        state, me = self._scopes[message.scope], self._cluster.me.node
        members = dict(state.router.route(message.channel).groups).get(message.group, ())
        round_robin, channel, group = state.router.round_robin, message.channel, message.group
        for member in round_robin.order(channel, group, members, unlinked=True):
            client, owner = member
            if owner in pick.tried or (owner, client) == message.exclude:
                continue
            pick.tried.add(owner)
            addressed = replace(message, client=client)
            if owner == me:
                addressed = replace(addressed, counter=pick.number)
                self._mine[pick.number] = pick
                self._cluster.out.append(Deliver(me, addressed, state.clients_for(addressed)))
            else:
                try:
                    counter = self.sender.ask(addressed, (owner,), pick.deadline, now)
                except QueueFullError as error:
                    full = error
                    continue
                self._asked[counter] = pick
            round_robin.took(channel, group, member)
            return None
        if full is None:
            self._report(pick, me, Outcome.REFUSED_NOBODY)
        return full

    def _report(self, pick: _Pick, owner: NodeId, outcome: Outcome, clients: int = 0) -> None:
        self._cluster.out.append(Settled(pick.number, owner, outcome, clients))

    def _settled(self, settled: Settled) -> bool:
        """Handle the outcome of a pick; return False if `settled` belongs to no pick."""
        pick = self._asked.pop(settled.counter, None)
        if pick is not None:
            self._answer(pick, settled.node, settled.outcome, settled.clients)
        return pick is not None

    def answered(self, number: int, *, took: int, full: int) -> None:
        """Record the result of a delivery to a local client."""
        pick = self._mine.pop(number, None)
        if pick is not None:
            self._answer(pick, self._cluster.me.node, outcome_of(took, full), took)

    def _answer(self, pick: _Pick, owner: NodeId, outcome: Outcome, clients: int) -> None:
        now = self._cluster.clock.monotonic
        if outcome.refused and now < pick.deadline and self._has_untried(pick):
            self._cluster.count("picked_again")
            if self._try_next_owner(pick, now) is None:
                return
        self._report(pick, owner, outcome, clients)

    def _has_untried(self, pick: _Pick) -> bool:
        state = self._scopes.get(pick.message.scope)
        if state is None:
            return False
        groups = dict(state.router.route(pick.message.channel).groups)
        return any(
            owner not in pick.tried and (owner, client) != pick.message.exclude
            for client, owner in groups.get(pick.message.group, ())
        )

    def next_deadline(self) -> float:
        if not self._mine:  # the usual case; this method runs after every event
            return NEVER
        return min([pick.deadline for pick in self._mine.values()])

    def tick(self, now: float) -> None:
        """Expire local deliveries whose answer was lost to an interrupt."""
        for number, pick in list(self._mine.items()):
            if pick.deadline <= now:
                del self._mine[number]
                self._report(pick, self._cluster.me.node, Outcome.UNKNOWN)

    # ---------------------------------------------------------------- interrupt recovery

    def is_open(self, number: int) -> bool:
        """Return whether a confirmed message, to a group or not, is still unsettled."""
        if number in self._mine or self.sender.is_open(number):
            return True
        return any(pick.number == number for pick in self._asked.values())

    def recover(self, now: float) -> None:
        """Settle interrupted local deliveries as unknown, then recover the `ConfirmedSender`."""
        for number in list(self._mine):
            self._report(self._mine.pop(number), self._cluster.me.node, Outcome.UNKNOWN)
        self.sender.recover(now)
