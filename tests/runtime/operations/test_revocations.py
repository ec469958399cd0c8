"""A removal that follows an invitation that is still unanswered."""

import asyncio
from contextlib import nullcontext

import pytest

from crdtpubsub import Exit, UnreachableError
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import WAIT_S, exits, nodes

pytestmark = pytest.mark.net


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("removal", ["leave", "del_channel"])
@pytest.mark.parametrize("gives_up", [False, True])
@async_test
async def test_removal_undoes_a_join_that_a_paused_node_has_yet_to_carry_out(
    removal, is_sharded, gives_up
):
    async with nodes(3) as all_nodes:
        here, there, third = (node.scope("games", sharded=is_sharded) for node in all_nodes)
        ann = there.client("ann")
        await ann.join("lobby", wait=False)
        await there.client("bob").join("room", wait=False)
        for channel in ("lobby", "room"):
            await here.wait_for(channel, 1, timeout=WAIT_S)
        async with stalled(all_nodes[1]):
            timeout = 0.1 if gives_up else WAIT_S
            joining = asyncio.create_task(
                here.join("room", ann.address, timeout=timeout, wait=False)
            )
            await asyncio.wait([joining], timeout=None if gives_up else 0.1)
            removing = asyncio.create_task(
                here.leave("room", ann.address) if removal == "leave" else here.del_channel("room")
            )
            await asyncio.wait([removing], timeout=0.1)
        await removing
        with (
            pytest.raises(UnreachableError, match="may have joined") if gives_up else nullcontext()
        ):
            await joining
        assert await exits(ann) == Exit("room", "removed")
        assert ann.channels == ("lobby",)
        await third.wait_for("room", int(removal == "leave"), timeout=WAIT_S)

        await here.join("room", ann.address, timeout=WAIT_S)
        assert ann.channels == ("lobby", "room")
