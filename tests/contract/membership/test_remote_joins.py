"""`join` adds a client of another node, which is a member when the call returns."""

import asyncio
from contextlib import nullcontext

import pytest

from crdtpubsub import Address, ClosedError, ConfigError, Exit, Member, NodeId, UnreachableError
from tests.contract.membership.helpers import REMOVED, follow, member_elsewhere, started
from tests.contract.setups import also_on
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.nodes import WAIT_S, exits, joined, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_client_of_another_node_has_joined_when_the_call_returns(setup):
    async with setup.scopes(3) as [here, there, third]:
        ann, member = await member_elsewhere(here, there)
        await follow("room", here, third)
        await here.join("room", member, meta=1)
        (listed,) = here.members("room")
        assert (listed.id, listed.node, listed.meta) == ("ann", there.node.id, 1)
        assert ann.channels == ("lobby", "room")
        await here.publish("room", "hello")
        assert (await message(ann)).data == "hello"
        await here.join("room", member)  # without `meta`, it changes none
        assert here.members("room")[0].meta == 1
        await here.join("room", member, meta=2, wait="all", timeout=WAIT_S)
        assert [m.meta for m in third.members("room")] == [2]
        assert await here.leave("room", listed)
        assert await exits(ann) == REMOVED
        await here.join("room", member, wait=2, timeout=WAIT_S)
        assert third.count("room") == 1


@async_test
async def test_address_names_the_client_too(setup):
    async with setup.scopes(2) as (here, there):
        ann, bob = here.client("ann"), there.client("bob")
        both = [Address.parse(str(client.address)) for client in (ann, bob)]
        for address in both:
            await here.join("room", address, meta=address.client, wait="all", timeout=WAIT_S)
        assert {m.meta for m in await there.wait_for("room", 0)} == {"ann", "bob"}
        assert await here.leave("room", both[1])
        assert await exits(bob) == REMOVED
        assert not await here.leave("room", both[1])
        await here.join("hall", both[0])
        assert await here.leave_many((name, both[0]) for name in ("room", "hall")) == 2
        assert [await exits(ann) for _ in range(2)] == [REMOVED, Exit("hall", "removed")]
        with pytest.raises(ConfigError, match="invalid member or address"):
            await here.join("room", Address(NodeId("here"), "ann"))


@async_test
async def test_inviting_node_sees_the_group_and_accepts_other_metadata():
    """An earlier push delays the membership, so that the owner's answer arrives before it."""
    async with nodes(2) as (here, there):
        ann, member = await member_elsewhere(here, there)
        bob = there.client("bob")
        for n in range(5):
            await bob.join(f"pushed{n}")
            await here.join("lobby", member, queue=f"group{n}")
            assert here.members("lobby")[0].group == f"group{n}"
            await bob.join(f"also{n}")
            joining = asyncio.create_task(here.join(f"room{n}", member, meta="asked"))
            while f"room{n}" not in ann.channels:  # noqa: ASYNC110  (at once, before it is pushed)
                await asyncio.sleep(0)
            await ann.update(f"room{n}", meta="my own")
            async with asyncio.timeout(WAIT_S / 2):
                await joining


@async_test
async def test_inviting_an_absent_client_is_refused():
    async with nodes(2) as (here, there):
        ann, member = await member_elsewhere(here, there)
        with pytest.raises(ClosedError, match="'bob' of node 'n1' is not an open client"):
            await here.join("room", Member("lobby", "bob", there.id))
        east = here.scope("east")
        with pytest.raises(ClosedError, match="of this scope"):
            await east.join("room", member)  # `there` has not opened it
        there.scope("east")
        with pytest.raises(ClosedError, match="of this scope"):
            await east.join("room", member)  # ann is of another one
        with pytest.raises(UnreachableError, match="no link; nothing was changed"):
            await here.join("room", Member("lobby", "ann", NodeId("ab" * 16)))
        with pytest.raises(ConfigError, match="client must be"):
            await here.join("room", "ann")
        await ann.close()
        with pytest.raises(ClosedError, match="nothing was changed"):
            await here.join("room", member)
        assert not here.members("room")
        assert not there.members("room")
        assert there.stats().counters["invites_nobody"] == 4
        await there.close()
        await until(lambda: not here.peers())
        with pytest.raises(UnreachableError, match="nothing was changed"):
            await here.join("room", member)


@also_on("sharded")
@pytest.mark.parametrize(("removal", "gives_up"), [("leave", False), ("del_channel", True)])
@async_test
async def test_removal_undoes_a_join_that_a_paused_node_has_yet_to_carry_out(
    setup, removal, gives_up
):
    async with setup.scopes(3) as [here, there, third]:
        ann, _ = await member_elsewhere(here, there)
        await joined(there, "bob", "room")
        await here.wait_for("room", timeout=WAIT_S)
        async with stalled(there.node):
            timeout = 0.1 if gives_up else WAIT_S
            joining = await started(here.join("room", ann.address, timeout=timeout, wait=False))
            await asyncio.wait([joining], timeout=None if gives_up else 0.1)
            removing = await started(
                here.leave("room", ann.address) if removal == "leave" else here.del_channel("room")
            )
            await asyncio.wait([removing], timeout=0.1)
        await removing
        gave_up = pytest.raises(UnreachableError, match="may have joined")
        with gave_up if gives_up else nullcontext():
            await joining
        assert (await exits(ann), ann.channels) == (REMOVED, ("lobby",))
        await third.wait_for("room", int(removal == "leave"), timeout=WAIT_S)

        await here.join("room", ann.address, timeout=WAIT_S)
        assert ann.channels == ("lobby", "room")
