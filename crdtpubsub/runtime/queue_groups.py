"""Sends an unconfirmed publication to one member of each queue group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crdtpubsub.crdt.delta import Delta
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.queue_groups import InGroup
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.delivery import deliver_one
from crdtpubsub.runtime.receipts import Receipt, receipt_of
from crdtpubsub.wire.messages import Addressed

if TYPE_CHECKING:
    from crdtpubsub.crdt.memberset import MemberSet
    from crdtpubsub.runtime.core import Core

__all__ = ["pick", "ungrouped_exclude"]


def pick(
    core: Core,
    route: Route,
    publication: Addressed,
    ahead: tuple[Delta, ...],
    refused: dict[NodeId, Outcome],
    full: list[str],
) -> Receipt:
    """Queue `publication` for one member of each queue group; return the receipt for all members.

    The caller holds the lock, and has already queued the publication for the ungrouped members,
    except those of the owners in `refused`. The deltas in `ahead` are sent before the publication.
    Links above their high-water mark are appended to `full`.
    """
    owners: dict[NodeId, Outcome] = {}
    taken = 0
    if route.counts:
        excluded = publication.exclude and ungrouped_exclude(
            core.engine.set_of(publication.scope), publication
        )
        ungrouped = receipt_of(core.engine.me, route, refused, excluded)
        owners, taken = dict(ungrouped.owners), ungrouped.members
    groups: dict[str, Outcome] = {}
    for group, candidates in route.groups:
        exclude = publication.exclude
        if exclude and all((owner, client) == exclude for client, owner in candidates):
            continue
        owner, outcome = _Picker(core, publication, ahead, full).deliver(group, candidates, refused)
        groups[group] = outcome
        if outcome is Outcome.REFUSED_NOBODY:  # a local client, closed because its queue overflowed
            owners.setdefault(owner, outcome)
        elif outcome.refused:
            refused.setdefault(owner, outcome)
            owners.setdefault(owner, outcome)
        else:
            taken += 1
            owners[owner] = outcome
    return Receipt(taken, owners, groups=groups)


def ungrouped_exclude(members: MemberSet, publication: Addressed) -> tuple[NodeId, str] | None:
    """Return `publication.exclude` if it names an ungrouped recipient, else None."""
    if publication.exclude is None:
        return None
    owner, client = publication.exclude
    is_recipient = members.receives(owner, publication.channel, client)
    grouped = client in members.grouped(owner, publication.channel)
    return publication.exclude if is_recipient and not grouped else None


class _Picker:
    """Chooses the member of a queue group that gets one publication."""

    __slots__ = ("_ahead", "_core", "_full", "_publication")

    def __init__(
        self, core: Core, publication: Addressed, ahead: tuple[Delta, ...], full: list[str]
    ) -> None:
        self._core = core
        self._publication = publication
        self._ahead = ahead
        self._full = full

    def deliver(
        self, group: str, candidates: tuple[InGroup, ...], refused: dict[NodeId, Outcome]
    ) -> tuple[NodeId, Outcome]:
        """Try the candidates in turn; return the owner that accepted, and the outcome.

        If all candidates refuse, return the first candidate's owner and the last refusal.
        """
        me, channel = self._core.engine.me, self._publication.channel
        turns = self._core.engine.confirmed_groups.turns(self._publication.scope)
        outcome = Outcome.REFUSED_NO_LINK
        for member in turns.order(channel, group, candidates, slow=self._is_slow):
            client, owner = member
            if (owner, client) == self._publication.exclude:
                continue
            if owner == me:
                message = self._core.message(
                    channel, self._publication.payload, me, self._publication.headers
                )
                if self._publication.max_age_ms:
                    self._core.set_age(message, self._publication.max_age_ms)
                done = deliver_one(self._core, message, member[:1])
            else:
                done = owner not in refused and self._send(group, member)
            if done:
                turns.took(channel, group, member)
                return owner, Outcome.DELIVERED if owner == me else Outcome.QUEUED
            outcome = Outcome.REFUSED_NOBODY if owner == me else Outcome.REFUSED_LAGGING
        first = next(
            owner for client, owner in candidates if (owner, client) != self._publication.exclude
        )
        return first, outcome

    def _is_slow(self, member: InGroup) -> bool:
        core, (client, owner) = self._core, member
        if owner == core.engine.me:
            mailbox = core.mailbox_of(client)
            return mailbox is None or not mailbox.has_room(len(self._publication.payload))
        line = core.sender.line(core.engine.link_of(owner) or "")
        if line is None:
            return True
        queued_bytes, mark_bytes = line.outbox.queued_bytes, core.config.outbox_high_water_bytes
        return queued_bytes > 0 and queued_bytes > line.outbox.mark_bytes(mark_bytes)

    def _send(self, group: str, member: InGroup) -> bool:
        core = self._core
        record = core.sender.encoder.picked(self._publication, group, member[0], self._ahead)
        endpoint = core.engine.link_of(member[1]) or ""
        return core.sender.publish(endpoint, record, self._full, self._publication.max_age_ms)
