"""A removal that follows an invitation whose caller has given up."""

import asyncio

import pytest

from crdtpubsub import Exit, UnreachableError
from tests.support.coroutines import async_test
from tests.support.internals import stalled
from tests.support.nodes import WAIT_S, exits, nodes

pytestmark = pytest.mark.net


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("removal", ["leave", "del_channel"])
@async_test
async def test_removal_undoes_a_join_that_a_paused_node_has_yet_to_carry_out(removal, is_sharded):
    async with nodes(3) as all_nodes:
        here, there, third = (node.scope("games", sharded=is_sharded) for node in all_nodes)
        ann = there.client("ann")
        await ann.join("lobby")
        await there.client("bob").join("room")
        for channel in ("lobby", "room"):
            await here.wait_for(channel, 1, timeout=WAIT_S)
        async with stalled(all_nodes[1]):
            with pytest.raises(UnreachableError, match="may have joined"):
                await here.join("room", ann.address, timeout=0.1)
            removing = asyncio.create_task(
                here.leave("room", ann.address) if removal == "leave" else here.del_channel("room")
            )
            await asyncio.wait([removing], timeout=0.1)
        await removing
        assert await exits(ann) == Exit("room", "removed")
        assert ann.channels == ("lobby",)
        await third.wait_for("room", int(removal == "leave"), timeout=WAIT_S)

        await here.join("room", ann.address, timeout=WAIT_S)
        assert ann.channels == ("lobby", "room")
