"""Publishes with `after=token`, and lists the members that the token is about on arrival."""

import time
from contextlib import suppress

from crdtpubsub import Address, ClosedError, Token
from tests.histories import records
from tests.histories.settings import ALL, NEWS, is_sharded


async def follow(actor, channel):
    async for _ in actor.style.iterate(actor.scope_of(channel).watch(channel)):
        if channel not in actor.followed:
            actor.followed.add(channel)
            actor.record(records.Following(channel))


async def keep_changing_duty(actor, sender, channel):
    rng, client = actor.rng(channel), None
    while actor.is_working:
        client = await change_duty(actor, sender, channel, client)
        await actor.pace.rest(rng.uniform(0.5, 5))


async def change_duty(actor, sender, channel, old):
    """Replace the member `old` by a new client, publish the token, and return the new client."""
    since, result = time.monotonic(), actor.style.result
    new = actor.scope_of(channel).client(f"duty.{next(actor.numbers)}", max_pending=0)
    if old:
        await result(old.close())
    await result(new.join(channel, wait=False))
    left = [str(old.address)] if old else []
    await publish_changes(actor, sender, channel, since, joined=[str(new.address)], left=left)
    return new


async def publish_changes(actor, sender, channel, since, *, joined, left):
    name, token = f"{actor.name}#{next(actor.numbers)}", actor.scope_of(channel).token()
    actor.record(records.TokenCreated(name, channel, since, joined, left))
    await _publish(sender, {"token": str(token), "name": name, "channel": channel})


async def relay(actor, sender, message):
    """Publish with the token of another node."""
    if actor.is_working and "relayed" not in message.headers:
        await _publish(sender, {**message.headers, "relayed": "yes"})


def list_members(actor, message):
    """Return whether each member of the token's channel is up, or None if they are unknown."""
    channel = message.headers["channel"]
    if is_sharded(channel) and channel not in actor.followed:
        return None
    with suppress(ClosedError):
        members = actor.scope_of(channel).members(channel, include_down=True)
        return {str(Address(member.node, member.id)): not member.down for member in members}
    return None


async def _publish(sender, headers):
    target, after = NEWS if is_sharded(headers["channel"]) else ALL, Token.parse(headers["token"])
    await sender.send("broadcast", target, token=headers["name"], after=after, headers=headers)
