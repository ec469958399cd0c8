"""Both sides of a partition keep working, and merge their membership changes when it heals.

`tests/sim/failures/test_partitions.py` has many more scenarios, on simulated time.
"""

import pytest

from crdtpubsub import Config, Outcome, QueueFullError, Receipt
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
