"""Members that never stop changing, and the calls that must end nevertheless."""

from typing import Final

from tests.histories.settings import ALL, CROWD, SHARDED_CROWD
from tests.histories.workload.actor import FAILED

USERS: Final = 300
CHANGES_PER_S: Final = 30
WAIT_S: Final = 3.0
WAVE_CHANNELS: Final = 2600
"""Leaving every second one makes more ranges than a token can name."""


async def keep_changing(actor):
    """Replace and update users until the node closes: also while the final views are compared."""
    rng, result = actor.rng("crowd"), actor.style.result

    async def new_user(channel):
        client = actor.scope_of(channel).client(max_pending=0)
        await result(client.join(channel))
        return client, channel

    users = [await new_user(CROWD if x % 10 else SHARDED_CROWD) for x in range(USERS)]
    while not actor.is_closing:
        client, channel = users[at := rng.randrange(USERS)]
        if rng.random() < 0.3:
            await result(client.update(channel, meta=next(actor.numbers)))
        else:
            await result(client.close())
            users[at] = await new_user(channel)
        await actor.pace.rest(rng.expovariate(CHANGES_PER_S))


async def make_waves(actor):
    """Now and then change many members at once, and take a token before the peers can confirm."""
    rng, result, node = actor.rng("waves"), actor.style.result, actor.node
    await actor.style.sleep(rng.uniform(1, 20))
    while actor.is_working:
        client = node.client(max_pending=0)
        rows = [(f"{CROWD}.{number}", client) for number in range(WAVE_CHANNELS)]
        await result(node.join_many(rows))
        await result(node.leave_many(rows[::2]))
        await actor.call("token", 0, lambda _: _in_style(actor, node.token))
        await result(client.close())
        await actor.pace.rest(rng.uniform(20, 40))


async def keep_waiting(actor):
    rng = actor.rng("waits")
    wait_s = WAIT_S + actor.distance_s
    while not actor.is_closing:
        scope = actor.scope_of(rng.choice([CROWD, SHARDED_CROWD]))
        await actor.call("token", 0, lambda _: _in_style(actor, scope.token))  # noqa: B023
        await actor.call("synced", wait_s, lambda _: scope.synced(timeout=wait_s))  # noqa: B023
        await meet(actor)
        await actor.pace.rest(rng.uniform(0.2, 1))


async def meet(actor):
    """Call `met`, and then list the inboxes, which stay."""
    node = actor.node
    wait_s = WAIT_S + actor.distance_s
    if await actor.call("met", wait_s, lambda _: node.met(0, timeout=wait_s)) is not FAILED:
        await actor.call("members", 0, lambda _: _in_style(actor, lambda: node.members(ALL)))


def _in_style(actor, function):
    """Call a method that never waits, and return what `style.result` expects."""

    async def call():
        return function()

    return call() if actor.style.is_asyncio else function()
