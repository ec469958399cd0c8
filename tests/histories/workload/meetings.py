"""Adds clients of other nodes to a channel, publishes a burst, removes them, and publishes again.

Each such *meeting* has its own channel, in which only one process publishes and removes.
"""

import time
from typing import Final

from crdtpubsub import Address, Exit
from tests.histories import records
from tests.histories.settings import ALL, HOSTS, REMOVALS, SCOPES, SCRIPTS, meeting, scope_name
from tests.histories.workload.receiving import describe_message
from tests.histories.workload.tokens import publish_changes

BURSTS: Final = (0, 1, 3, 10, 60)
BACKLOG: Final = 200
"""The burst during a fault. The receiver needs several turns to read it."""
INVITE_TIMEOUT_S: Final = 2.0
REMOVAL_LIMIT_S: Final = 20.0
"""A removal waits up to 10 s for the members, and up to 10 s for their nodes."""


async def open_guests(actor):
    """Create the client that others add in each scope. It joins the scripts' meetings itself."""
    for scope in SCOPES:
        number, since = next(actor.numbers), time.monotonic()
        channels = [meeting(scope, script) for script in SCRIPTS]
        guest = actor.scope_of(channels[0]).client(
            _guest_id(scope),
            max_pending=2**16,
            on_gap=lambda number=number: actor.record(records.GapSignalled(number)),
        )
        pairs = [(channel, guest) for channel in channels]
        await actor.style.result(actor.scope_of(channels[0]).join_many(pairs, wait=False))
        actor.record(records.Subscribed(number, since, channels, is_guest=True))
        actor.readers.append(actor.spawn(_read(actor, number, guest)))


async def keep_meeting(actor, sender, scopes):
    rng = actor.rng(f"meetings {scopes}")
    while actor.is_working:
        await actor.style.sleep(rng.uniform(0, 1))
        node_ids = [member.node for member in actor.node.members(ALL) if member.meta in HOSTS]
        channel = meeting(rng.choice(scopes), f"{actor.name}.{next(actor.numbers)}")
        invited = await _invite(actor, rng, channel, node_ids)
        since = time.monotonic()
        until = since + rng.choice([0, 1, 3, 8]) * actor.pace.slowdown
        while actor.hurried_at < since and time.monotonic() < until:
            await actor.style.sleep(0.1)
        if invited and actor.is_working:
            burst = BACKLOG if actor.hurried_at > since else rng.choice(BURSTS)
            await _end(actor, sender, rng, channel, invited, burst)


async def hold_script_meeting(actor, sender, node_ids):
    """End the meeting that the guests have joined themselves, or sometimes a new one."""
    rng = actor.rng("meeting")
    channel = meeting(rng.choice(SCOPES), actor.name)
    if rng.random() < 0.2:
        channel = f"{channel}.new"
        node_ids = await _invite(actor, rng, channel, node_ids)
    if node_ids:
        await _end(actor, sender, rng, channel, node_ids, rng.choice(BURSTS))


async def _invite(actor, rng, channel, node_ids):
    """Add the guests of some of these nodes, and return the nodes that were asked."""
    scope, others = actor.scope_of(channel), [each for each in node_ids if each != actor.node.id]
    invited = rng.sample(others, min(len(others), rng.randint(1, 4)))
    for node_id in invited:
        guest = _address(node_id, channel)
        await actor.call(
            "invite",
            2 * INVITE_TIMEOUT_S,  # a sharded scope first fetches the members
            lambda _, guest=guest: scope.join(channel, guest, timeout=INVITE_TIMEOUT_S, wait=False),
            target=channel,
            node_ids=[node_id],
        )
    return invited


async def _end(actor, sender, rng, channel, node_ids, burst):
    scope, operation = actor.scope_of(channel), rng.choice(REMOVALS)
    chosen_max = {"leave": 1, "leave_many": 3, "del_channel": 0}[operation]
    chosen = rng.sample(node_ids, min(chosen_max, len(node_ids)))
    pairs = [(channel, _address(node_id, channel)) for node_id in chosen]
    remove = {
        "leave": lambda _: scope.leave(*pairs[0]),
        "leave_many": lambda _: scope.leave_many(pairs),
        "del_channel": lambda _: scope.del_channel(channel),
    }[operation]
    pad = b"x" * rng.choice([0, 200])
    for _ in range(burst):
        await sender.send("broadcast", channel, pad=pad)
    since = time.monotonic()
    count = await actor.call(operation, REMOVAL_LIMIT_S, remove, target=channel, node_ids=chosen)
    await sender.send("broadcast", channel)
    if scope is actor.node and chosen and count == len(chosen) and rng.random() < 0.5:
        left = [str(_address(node_id, channel)) for node_id in chosen]
        await publish_changes(actor, sender, channel, since, joined=[], left=left)


async def _read(actor, number, guest):
    async for item in actor.style.iterate(guest):
        if isinstance(item, Exit):
            actor.record(records.Exited(number, item.channel, item.reason))
        else:
            actor.record(describe_message(number, item))


def _guest_id(scope):
    return f"guest.{scope}"


def _address(node_id, channel):
    return Address(node_id, _guest_id(scope_name(channel)))
