"""Both sides of a partition keep working, and merge their membership changes when it heals.

`tests/sim/failures/test_partitions.py` has many more scenarios, on simulated time.
"""

import pytest

from crdtpubsub import Config, Outcome, QueueFullError, Receipt
from tests.contract.membership.helpers import REMOVED
from tests.contract.watching import ids
from tests.support.coroutines import async_test
from tests.support.membership_faults import behind_proxies, until_linked
from tests.support.nodes import WAIT_S, joined, message, until

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]


async def until_listed(expected, *nodes):
    def is_listed():
        return all(sorted(ids(node.members("room"))) == expected for node in nodes)

    await until(is_listed, timeout=4 * WAIT_S)


async def until_unlinked(node, other):
    await until(lambda: not any(peer.linked for peer in node.peers() if peer.node == other.id))


# P13 and P22 of Erlang's pg
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_changes_on_both_sides_merge():
    async with behind_proxies("a", "b", "c") as (network, [a, b, c]):
        ann, bob = await joined(a, "ann", "room"), await joined(b, "bob", "room", "hall")
        await network.split([a], [b, c])
        await until_listed(["ann"], a)
        await until_listed(["bob"], b, c)
        assert await bob.leave("hall")
        await c.client("cid").join("room")
        await a.client("amy").join("room")
        network.heal()
        await until_listed(["amy", "ann", "bob", "cid"], a, b, c)
        await until_linked(a, b, c)
        for node in (a, b, c):
            await node.converged(timeout=WAIT_S)
            assert (node.channels(), node.count("room")) == (("room",), 4)
        assert ann.pending == bob.pending == 0


@async_test
async def test_deletion_on_one_side_keeps_a_concurrent_join_on_the_other():
    async with behind_proxies("a", "b") as (network, [a, b]):
        old = [await joined(node, "old", "room") for node in (a, b)]
        await network.split([a], [b])
        new = b.client("new")
        await new.join("room", wait=False)
        assert await a.del_channel("room") == 2
        assert (a.members("room"), b.count("room")) == ((), 3)
        network.heal()
        await until_listed(["new"], a, b)
        await a.converged(timeout=WAIT_S)
        assert [await client.get_many() for client in old] == [[REMOVED]] * 2
        assert new.pending == 0


@async_test
async def test_member_without_a_direct_link_is_listed_and_its_messages_are_held():
    async with behind_proxies("a", "b", "c") as (network, [a, b, c]):
        await network.split([a], [c])
        await until_unlinked(a, c)
        near, far = b.client("near"), c.client("far")
        for client in (near, far):
            await client.join("room", wait=False)
        await until_listed(["far", "near"], a)
        receipt = await a.publish("room", "first")
        assert receipt.owners == {b.id: Outcome.QUEUED, c.id: Outcome.QUEUED}
        assert [*receipt.held] == [c.id]
        assert a.publish_nowait("room", "second") == 2
        assert ((await message(near)).data, far.pending) == ("first", 0)
        network.heal()
        await until_linked(a, c)
        assert not (await a.publish("room", "third")).held
        assert [(await message(far)).data for _ in range(3)] == ["first", "second", "third"]


@async_test
async def test_member_without_a_direct_link_is_refused_after_resume_s():
    async def is_refused():
        return await a.publish("room", "lost") == Receipt(0, {c.id: Outcome.REFUSED_NO_LINK})

    async with behind_proxies("a", "b", "c", config=Config(resume_s=0.5)) as (network, [a, _, c]):
        far = await joined(c, "far", "room")
        await network.split([a], [c])
        await until_unlinked(a, c)
        await until(is_refused, poll_s=0.05)
        with pytest.raises(QueueFullError, match="no node with members of 'room'"):
            a.publish_nowait("room", "lost")
        network.heal()
        await until_linked(a, c)
        await a.publish("room", "after")
        assert (await message(far)).data == "after"


@pytest.mark.nightly
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_sides_that_forgot_each_other_merge_without_their_seed():
    """The nodes reconnect to addresses that they kept, without a call of the application."""
    forgetful = Config(
        suspicion_mult=0.6, suspicion_max_mult=1, forget_after_s=3, redial_interval_s=0.2
    )
    async with behind_proxies("seed", "a", "b", "c", config=forgetful) as (
        network,
        [seed, a, b, c],
    ):
        clients = [await joined(node, node.name, "room") for node in (a, b, c)]
        await network.split([seed, a], [b, c])
        await until(lambda: all(len(node.peers()) == 1 for node in (a, b, c)), timeout=4 * WAIT_S)
        await seed.close()
        network.heal()
        await until_listed(["a", "b", "c"], a, b, c)
        assert not any(client.pending for client in clients)
