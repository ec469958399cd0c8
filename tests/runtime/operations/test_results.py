"""The result of a call is true, also if members change or a node is silent meanwhile."""

import asyncio
import pickle
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import ConfigError, NoMembersError, Outcome, UnreachableError
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, nodes

pytestmark = pytest.mark.net


async def publish_during(change, publisher):
    """Confirm a message that arrives after `change`, of which the publisher does not know yet."""
    with io_thread_busy(publisher.node):
        await change()
        publishing = asyncio.ensure_future(publisher.publish("room", "late", confirm=WAIT_S))
        await asyncio.sleep(0)  # the task queues its message
    return await publishing


@asynccontextmanager
async def three_scopes(sharded):
    async with nodes(3, config=PATIENT) as made:
        scopes = [node.scope("site", sharded=sharded) for node in made]
        for node in made:
            await node.converged(timeout=WAIT_S)
        yield scopes


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_member_that_has_left_has_missed_nothing(sharded):
    async with three_scopes(sharded) as (a, b, c):
        stays, leaves, only = b.client(), b.client(), c.client()
        for client in (stays, leaves, only):
            await client.join("room", wait="all")

        async def change():
            await leaves.close()
            await only.close()

        receipt = await publish_during(change, a)
        assert receipt.check().clients == {b.node.id: 1}
        assert receipt.complete


@async_test
async def test_error_has_both_types_if_all_members_have_left():
    async with three_scopes(sharded=False) as (a, b, _):
        await (client := b.client()).join("room", wait="all")
        receipt = await publish_during(client.close, a)
        assert (receipt.complete, receipt.owners) == (False, {b.node.id: Outcome.REFUSED_NOBODY})
        with pytest.raises(NoMembersError, match="all members had left") as raised:
            pickle.loads(pickle.dumps(receipt)).check()
        assert isinstance(pickle.loads(pickle.dumps(raised.value)), UnreachableError)


@async_test
async def test_error_is_only_no_members_if_the_only_member_is_excluded():
    async with nodes(2) as (a, b):
        await b.client().join("room", wait="all")
        receipt = await a.publish("room", 1, confirm=WAIT_S, exclude=a.members("room")[0])
        with pytest.raises(NoMembersError) as raised:
            receipt.check()
        assert not isinstance(raised.value, UnreachableError)


@pytest.mark.parametrize("sharded", [False, True])
@async_test
async def test_new_member_does_not_hide_a_full_queue(sharded):
    async with three_scopes(sharded) as (a, b, _):
        await b.client(max_pending=1).join("room", wait="all")
        (await a.publish("room", "fills the queue", confirm=WAIT_S)).check()
        receipt = await publish_during(lambda: b.client().join("room"), a)
        assert (receipt.complete, receipt.owners) == (False, {b.node.id: Outcome.DELIVERED})
        with pytest.raises(UnreachableError, match="'n1': delivered to 1 of 2 clients"):
            receipt.check()


@async_test
async def test_direct_message_to_a_closed_client_is_unreachable():
    async with nodes(2) as (a, b):
        await (client := b.client()).close()
        with pytest.raises(UnreachableError, match="no such member") as raised:
            (await a.send(client.address, 1, confirm=WAIT_S)).check()
        assert not isinstance(raised.value, NoMembersError)


@async_test
async def test_sharded_join_raises_what_a_full_scope_raises():
    async with three_scopes(sharded=True) as (here, there, _):
        await (client := there.client()).join("room", wait="all")
        with pytest.raises(ConfigError, match="timeout must be"):
            await here.join("room", client.address, timeout="5")
        with io_thread_busy(there.node):
            with pytest.raises(ConfigError, match="wait"):  # before it waits for the owner
                await here.join("room", client.address, wait="some")
            with pytest.raises(UnreachableError, match="'n1'; nothing was changed") as silent:
                await here.join("room", client.address, timeout=0.05)
        assert str(pickle.loads(pickle.dumps(silent.value))) == str(silent.value)
        await here.join("hall", client.address, wait="all", timeout=WAIT_S)
        assert "hall" in client.channels
