"""Delivery of publications to the mailboxes of local clients. All functions require the lock."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import repeat

from crdtpubsub.engine.effects import Deliver, DeliverRun
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.mailbox import Mailbox
from crdtpubsub.runtime.message import Message, Run
from crdtpubsub.wire.messages import Addressed, Request

__all__ = ["deliver_one", "deliver_publication", "deliver_run", "offer"]


def deliver_publication(
    core: Core, effect: Deliver, make_request: Callable[[Request, NodeId], Message]
) -> None:
    """Queue a received publication for local clients, and confirm it if the sender asked."""
    publication = effect.publication
    message = core.message(
        publication.channel, publication.payload, effect.sender, publication.headers
    )
    if isinstance(publication, Request):
        message = make_request(publication, effect.sender)
    if (age := effect.age) is not None:
        core.set_age(message, age.max_ms, age.waited_ms)
    elif isinstance(publication, Addressed) and publication.max_age_ms:
        core.set_age(message, publication.max_age_ms)
    if not isinstance(publication, Addressed):
        core.queue(message, effect.clients)
    elif publication.counter:
        if publication.group:
            took, full = _offer_one(core, message, effect.clients)
        else:
            took, full = offer(core, message, effect.clients, to_all=not publication.client)
        core.engine.answered(effect.sender, publication.counter, took=took, full=full)
    elif publication.group:
        deliver_one(core, message, effect.clients)
    else:
        core.queue(message, effect.clients)


def deliver_run(core: Core, effect: DeliverRun) -> None:
    """Queue consecutive publications for the same clients, as one item where they all fit."""
    if len(effect.payloads) == 1 and not effect.headers:
        message = core.message(effect.channel, effect.payloads[0], effect.sender, {})
        if (age := effect.age) is not None:
            core.set_age(message, age.max_ms, age.waited_ms)
        core.queue(message, effect.clients)
        return
    if core.message is Message:
        run = Run(effect.channel, effect.sender, effect.payloads, effect.headers)
    else:
        pairs = zip(effect.payloads, effect.headers or repeat({}), strict=False)
        run = Run.of([core.message(effect.channel, p, effect.sender, h) for p, h in pairs])
    if (age := effect.age) is not None:
        core.set_age(run, age.max_ms, age.waited_ms)
    core.fan_out.put_run(effect.clients, run)


def offer(
    core: Core, message: Message, clients: Iterable[str], *, to_all: bool = False
) -> tuple[int, int]:
    """Queue a confirmed message without evicting; return the counts (accepted, mailbox full).

    `to_all` means that the message is for a whole channel. Members that receive no messages then
    count as accepting, or a receipt for their channel could never be complete.
    """
    took = full = 0
    core.fan_out.settle()
    inbox_of, to_wake = core.mailboxes.get, core.to_wake
    for client in clients:
        mailbox = inbox_of(client)
        if mailbox.__class__ is not Mailbox:
            took += to_all and mailbox is not None
        elif not mailbox.closed:
            if mailbox.offer(message):
                took += 1
                if mailbox.bell.wakers:
                    to_wake.add(mailbox.bell)
            else:
                full += 1
                core.report_limit("confirmed_full", client, 1)
    core.counters["delivered"] += took
    core.counters["confirmed_full"] += full
    return took, full


def _offer_one(core: Core, message: Message, clients: Iterable[str]) -> tuple[int, int]:
    """Offer `message` to each client until one accepts; return the counts as `offer` does."""
    full = 0
    for client in clients:
        took, no_room = offer(core, message, (client,))
        if took:
            return 1, 0
        full += no_room
    return 0, full


def deliver_one(core: Core, message: Message, clients: tuple[str, ...]) -> bool:
    """Queue `message` for the first client with room; return False if no client is open.

    If all mailboxes are full, the first one applies its overflow policy.
    """
    first = None
    core.fan_out.settle()
    for client in clients:  # there may be thousands, but the first usually has room
        mailbox = core.mailboxes.get(client)
        if not isinstance(mailbox, Mailbox) or mailbox.closed:
            continue
        if mailbox.offer(message):
            core.to_wake.add(mailbox.bell)
            core.counters["delivered"] += 1
            return True
        first = first or client
    if first is not None:
        core.queue(message, (first,))
    return first is not None
