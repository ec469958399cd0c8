"""Sends confirmed publications, and messages to a single client."""

from __future__ import annotations

from dataclasses import replace
from time import monotonic

from crdtpubsub.crdt.token import Token
from crdtpubsub.engine.messaging.outcome import Outcome
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.delivery import offer
from crdtpubsub.runtime.node import RunningNode
from crdtpubsub.runtime.queue_groups import pick, ungrouped_exclude
from crdtpubsub.runtime.receipts import Receipt
from crdtpubsub.runtime.recipient import To, own_client
from crdtpubsub.runtime.requests import Requests
from crdtpubsub.runtime.ticket import Ticket
from crdtpubsub.wire.messages import Addressed

__all__ = ["Confirmations"]


class Confirmations:
    """The send operations outside the hot path. They run under the lock, in the calling thread."""

    def __init__(self, runtime: RunningNode) -> None:
        self._runtime = runtime
        self.requests = Requests(runtime)

    def confirmed(
        self,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        exclude: tuple[NodeId, str] | None,
        *,
        confirm_s: float,
        max_age_ms: int = 0,
    ) -> Ticket:
        """Send a message that its receivers must confirm within `confirm_s`; return its ticket.

        Raises:
            QueueFullError: an owner has too many unanswered messages; nothing was sent.
        """
        message = Addressed(
            0,
            to.scope,
            to.channel,
            to.client,
            payload,
            headers,
            exclude,
            since=monotonic(),
            max_age_ms=max_age_ms,
        )
        ticket = Ticket()
        self._runtime.locked(lambda: self._confirmed(to, message, ticket, confirm_s))
        return ticket

    def _confirmed(self, to: To, message: Addressed, ticket: Ticket, confirm_s: float) -> None:
        core, me = self._runtime.core, self._runtime.id
        self._runtime.core.flush(to.scope)
        ticket.listed = self._expected_counts(to, message)
        owners, local_clients = self._targets(to, ticket, message.exclude)
        now = monotonic()
        if owners:
            counter = core.engine.ask(message, owners, now + confirm_s, now)
            ticket.ask(owners, counter)
            core.tickets[counter] = ticket
        if to.owner is None:
            self._ask_groups(core.engine.route(to.scope, to.channel), message, ticket, confirm_s)
        core.perform()
        if local_clients is not None:
            local_message = core.message(to.channel, message.payload, me, message.headers)
            core.set_age(local_message, message.max_age_ms)
            accepted, full = offer(core, local_message, local_clients, to_all=to.owner is None)
            refusal = Outcome.REFUSED_FULL if full else Outcome.REFUSED_NOBODY
            ticket.settle(me, Outcome.DELIVERED if accepted else refusal, accepted)
        core.counters["confirmed"] += 1

    def _expected_counts(self, to: To, message: Addressed) -> dict[NodeId, int]:
        """Return how many clients of each owner should get the message, without queue groups."""
        if to.owner is not None:
            return {to.owner: 1}
        engine = self._runtime.core.engine
        listed = dict(engine.route(to.scope, to.channel).counts)
        excluded = ungrouped_exclude(engine.set_of(to.scope), message)
        if excluded is not None and excluded[0] in listed:
            listed[excluded[0]] -= 1
        return listed

    def _ask_groups(
        self, route: Route, message: Addressed, ticket: Ticket, confirm_s: float
    ) -> None:
        core, now = self._runtime.core, monotonic()
        for group, members in route.groups:
            if all((owner, client) == message.exclude for client, owner in members):
                continue
            group_message = replace(message, group=group)
            try:
                counter = core.engine.confirmed_groups.ask(group_message, now + confirm_s, now)
            except QueueFullError:
                if not (ticket.counter or ticket.picks or route.clients or len(route.groups) > 1):
                    raise  # the only recipient, so nothing was sent
                ticket.groups[group] = Outcome.REFUSED_LAGGING
                ticket.owners.setdefault(members[0][1], Outcome.REFUSED_LAGGING)
                continue
            ticket.picks[counter] = group
            core.tickets[counter] = ticket

    def _targets(
        self, to: To, ticket: Ticket, exclude: tuple[NodeId, str] | None
    ) -> tuple[tuple[NodeId, ...], tuple[str, ...] | None]:
        """Return the peers to send to, and the local recipients (None: this node is no target)."""
        engine, me = self._runtime.core.engine, self._runtime.id
        if to.owner is None:
            route = engine.route(to.scope, to.channel)
            ticket.maybe = route.maybe
            excluded = exclude[1] if exclude is not None and exclude[0] == me else None
            local_clients = tuple(client for client in route.clients if client != excluded)
            owners = (*(owner for owner, _ in route.links), *route.unlinked)
            return owners, local_clients if route.clients else None
        if to.owner == me:
            return (), own_client(engine, to)
        if not engine.listed(to.owner):
            ticket.settle(to.owner, Outcome.REFUSED_NO_LINK, 0)
            return (), None
        return (to.owner,), None

    def pick(
        self,
        route: Route,
        message: Addressed,
        refused: dict[NodeId, Outcome],
        full: list[str],
        after: Token | None,
    ) -> Receipt:
        """Queue `message` for one member of each queue group; see `queue_groups.pick`."""
        ahead = () if after is None else self._runtime.core.engine.seen_tokens.deltas(after)
        receipt = pick(self._runtime.core, route, message, ahead, refused, full)
        if refused:
            self._runtime.tally(refused)
        return receipt

    def send(
        self,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        full: list[str],
        max_age_ms: int = 0,
    ) -> Receipt:
        """Queue an unconfirmed message for one client.

        If the link is above its high-water mark, its endpoint is appended to `full`.
        """
        assert to.owner is not None
        owner = to.owner

        def expected() -> Receipt:
            unlinked = owner != self._runtime.id and not self._runtime.core.engine.link_of(owner)
            outcome = Outcome.REFUSED_NO_LINK if unlinked else Outcome.QUEUED
            return Receipt(int(not unlinked), {owner: outcome})

        return self._runtime.locked(
            lambda: self._send(to, payload, headers, full, max_age_ms), expected=expected
        )

    def _send(
        self,
        to: To,
        payload: bytes,
        headers: dict[str, str],
        full: list[str],
        max_age_ms: int,
    ) -> Receipt:
        core, owner = self._runtime.core, to.owner
        core.outgoing = True
        assert owner is not None
        if owner == self._runtime.id:
            local_clients = tuple(
                [
                    client
                    for client in own_client(core.engine, to)
                    if (mailbox := core.mailbox_of(client)) is not None and not mailbox.closed
                ]
            )
            message = core.message(to.channel, payload, owner, headers)
            core.set_age(message, max_age_ms)
            core.queue(message, local_clients)
            outcome = Outcome.DELIVERED if local_clients else Outcome.REFUSED_NOBODY
            return Receipt(len(local_clients), {owner: outcome})
        self._runtime.core.flush(to.scope)
        endpoint = core.engine.link_of(owner)
        if endpoint is None:
            outcome = Outcome.REFUSED_NO_LINK
        else:
            addressed = Addressed(0, to.scope, to.channel, to.client, payload, headers)
            record = core.sender.encoder.message(addressed)
            queued = core.sender.publish(endpoint, record, full, max_age_ms)
            outcome = Outcome.QUEUED if queued else Outcome.REFUSED_LAGGING
        if outcome is not Outcome.QUEUED:
            self._runtime.tally({owner: outcome})
        return Receipt(int(outcome is Outcome.QUEUED), {owner: outcome})
