"""Publications on the last step: into the queues of this node's clients. Under the lock."""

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
    core: Core, effect: Deliver, question: Callable[[Request, NodeId], Message]
) -> None:
    """Queue what came for these clients of mine, and answer if an answer is wanted."""
    said = effect.publication
    message = core.message(said.channel, said.payload, effect.sender, said.headers)
    if isinstance(said, Request):
        message = question(said, effect.sender)
    if (age := effect.age) is not None:
        core.expires(message, age.max_ms, age.waited_ms)
    elif isinstance(said, Addressed) and said.max_age_ms:
        core.expires(message, said.max_age_ms)
    if not isinstance(said, Addressed):
        core.queue(message, effect.clients)
    elif said.counter:
        if said.group:
            took, full = _offer_one(core, message, effect.clients)
        else:
            took, full = offer(core, message, effect.clients, to_all=not said.client)
        core.engine.answered(effect.sender, said.counter, took=took, full=full)
    elif said.group:
        deliver_one(core, message, effect.clients)
    else:
        core.queue(message, effect.clients)


def deliver_run(core: Core, effect: DeliverRun) -> None:
    """Queue several for the same clients; each is asked once where it has room for all."""
    if len(effect.payloads) == 1 and not effect.headers:
        message = core.message(effect.channel, effect.payloads[0], effect.sender, {})
        if (age := effect.age) is not None:
            core.expires(message, age.max_ms, age.waited_ms)
        core.queue(message, effect.clients)
        return
    if core.message is Message:
        run = Run(effect.channel, effect.sender, effect.payloads, effect.headers)
    else:
        said = zip(effect.payloads, effect.headers or repeat({}), strict=False)
        run = Run.of([core.message(effect.channel, one, effect.sender, h) for one, h in said])
    if (age := effect.age) is not None:
        core.expires(run, age.max_ms, age.waited_ms)
    core.fan_out.put_run(effect.clients, run)


def offer(
    core: Core, message: Message, clients: Iterable[str], *, to_all: bool = False
) -> tuple[int, int]:
    """Queue a confirmed message, which evicts nothing: how many took it, and had no room.

    `to_all`: it is for a whole channel. Who is a member there and gets no messages lacks none, and
    counts as if it had it; else no receipt of a channel with such members would be complete.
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
                core.limit("confirmed_full", client, 1)
    core.counters["delivered"] += took
    core.counters["confirmed_full"] += full
    return took, full


def _offer_one(core: Core, message: Message, clients: Iterable[str]) -> tuple[int, int]:
    """The same for the first of them that has room."""
    full = 0
    for client in clients:
        took, no_room = offer(core, message, (client,))
        if took:
            return 1, 0
        full += no_room
    return 0, full


def deliver_one(core: Core, message: Message, clients: tuple[str, ...]) -> bool:
    """Queue a message for the first of these that has room; if none has, for the first there is.

    False: none of them is there. What a full queue does with it, its client has chosen.
    """
    first = None
    core.fan_out.settle()
    for client in clients:  # nearly always it is the first of thousands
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
