"""Calls that change many members work in batches, and let other tasks run between them."""

import asyncio

import pytest

from crdtpubsub import ClosedError, Config, ConfigError, InvalidNameError, Node, PayloadError
from tests.contract.membership.helpers import begun
from tests.contract.watching import change
from tests.support.cancelling import cancelled_everywhere
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until

pytestmark = pytest.mark.net

MANY = 1000
BATCH = 3
SMALL_BATCHES = Config(transfer_births=BATCH)


@async_test
async def test_watch_gets_hundreds_of_joins_in_one_change(setup):
    async with setup.scopes(2) as (here, there):
        watches = [await begun(node.watch("room")) for node in (here, there)]
        pairs = [("room", here.client()) for _ in range(MANY)]
        assert await here.join_many(iter(pairs)) == MANY
        assert await here.join_many(iter(pairs)) == 0
        await here.synced(timeout=WAIT_S)
        assert await here.leave_many(iter(pairs)) == MANY
        for watch in watches:
            changes = []
            while sum(len(item.left) for item in changes) < MANY:
                changes.append(await change(watch))
            assert sum(len(item.joined) for item in changes) == MANY
            assert len(changes) < MANY / 50


@async_test
async def test_invalid_pair_in_a_later_batch_changes_nothing():
    async with Node(config=SMALL_BATCHES) as node, Node() as other:
        mine, gone = node.client("mine"), node.client("gone")
        await mine.join("b")
        await gone.close()
        wrong_pairs = [
            (InvalidNameError, ("", mine)),
            (InvalidNameError, (5, mine)),
            (ConfigError, ("a", "ann")),
            (ConfigError, ("a", other.client())),
            (ConfigError, ("a", mine, 1)),
            (ConfigError, "a"),
            (ConfigError, mine),
            (ClosedError, ("a", gone)),
        ]
        for call in (node.join_many, node.leave_many):
            for error, pair in wrong_pairs:
                with pytest.raises(error):
                    await call([("a", mine), ("b", mine)] * BATCH + [pair])
            for no_pairs in (5, {"room": [mine]}):
                with pytest.raises(ConfigError):
                    await call(no_pairs)
            assert node.channels() == ("b",)
        with pytest.raises(PayloadError):
            await node.join_many([("a", mine)], meta=object())
        assert node.channels() == ("b",)


@async_test
async def test_cancelled_join_many_has_joined_the_first_batches():
    async with Node(config=SMALL_BATCHES) as node:
        clients = [node.client(f"c{n:02}") for n in range(6 * BATCH)]
        pairs = [("room", client) for client in clients]
        names = [client.id for client in clients]

        async def attempt(cancelling):
            outcome = await cancelling(node.join_many(pairs))
            joined = [member.id for member in node.members("room")]
            assert joined == names[: len(joined)]
            assert len(joined) % BATCH == 0
            assert outcome.cancelled == (len(joined) < len(names))
            await node.join_many(pairs)
            outcome = await cancelling(node.leave_many(pairs))
            assert not outcome.cancelled or node.members("room")
            await node.leave_many(pairs)
            assert not node.members("room")

        assert await cancelled_everywhere(attempt) > 6


async def count_loop_iterations(task):
    """Count how often other tasks get to run while `task` runs."""
    doing, taken = asyncio.ensure_future(task), 0
    while not doing.done():
        await asyncio.sleep(0)
        taken += 1
    await doing
    return taken


@async_test
async def test_mass_removals_yield_to_other_tasks():
    async with Node(config=SMALL_BATCHES) as node:
        clients = [node.client() for _ in range(40 * BATCH)]
        await node.join_many(("room", client) for client in clients)
        assert await count_loop_iterations(node.del_channel("room")) >= 40
        assert {client.pending for client in clients} == {1}
        subscription = await node.subscribe(*[f"room-{n}" for n in range(40 * BATCH)])
        assert await count_loop_iterations(subscription.close()) >= 39
        assert not node.channels()


@async_test
async def test_cancelled_client_close_completes():
    async with Node(config=SMALL_BATCHES) as node:
        client = node.client("ann")
        await node.join_many((f"room-{n}", client) for n in range(MANY))
        closing = asyncio.create_task(client.close())
        await until(lambda: len(node.channels()) < MANY)
        assert closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        assert not node.channels()
        await node.client("ann").close()
