"""Waits end and keep their order while members keep changing."""

import asyncio
from contextlib import asynccontextmanager
from itertools import count

import pytest

from tests.contract.setups import also_on, not_on
from tests.support.coroutines import async_test
from tests.support.membership_faults import inside_a_call
from tests.support.nodes import WAIT_S, joined, until

pytestmark = [pytest.mark.net, not_on("blocking", reason="the load would be that of the threads")]

USERS = 600
STRIDE = 7
"""Coprime to `USERS`, so all users are replaced in turn, but not in the order of their joins."""


async def keep_changing(scope):
    """Fill the channel "online". Then keep replacing one user, and updating another."""
    users = [scope.client(max_pending=0) for _ in range(USERS)]
    await scope.join_many(("online", user) for user in users)
    for number in count():
        replaced = STRIDE * number % USERS
        await users[replaced].close()
        users[replaced] = scope.client(max_pending=0)
        await users[replaced].join("online")
        updated = (USERS - replaced) % USERS
        await users[updated].update("online", meta=number)
        await asyncio.sleep(0.002)


@asynccontextmanager
async def busy_site(setup):
    async with setup.scopes(3) as scopes:
        for scope in scopes:
            await joined(scope, "stays", "staff")
        for scope in scopes:
            await scope.wait_for("staff", 3, timeout=WAIT_S)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(keep_changing(scope)) for scope in scopes]
            yield scopes
            for task in tasks:
                task.cancel()


async def check_waits(setup, scopes):
    """The waits of a new node and of running ones end, although no moment is quiet."""
    async with setup.node(*scopes) as node:
        new = setup.scope(node)
        await node.met(3, timeout=WAIT_S)
        staff = await new.wait_for("staff", 0, timeout=WAIT_S)  # 0: wait only for the list
        assert len(staff) == 3
    for scope in scopes:
        await scopes[0].synced(scope.token(), timeout=WAIT_S)
        await scope.synced(timeout=WAIT_S)


async def check_rejoin(remover, owner, room):
    """A removal does not undo a join that follows it."""
    ann = owner.client()
    await ann.join(room, wait="all", timeout=WAIT_S)
    assert await remover.del_channel(room) == 1
    await ann.join(room, wait="all", timeout=WAIT_S)
    await remover.synced(timeout=WAIT_S)
    assert ann.channels == (room,)


async def check_second_subscriber(remover, owner, room):
    """After one subscriber is removed, the other gets the next message, or else a gap."""
    gaps = []
    async with owner.subscribe(room) as first:
        await remover.wait_for(room, timeout=WAIT_S)
        async with owner.subscribe(room, on_gap=lambda: gaps.append(room)) as second:
            await remover.leave(room, first.client.address)
            await remover.publish(room, "your turn")
            await remover.send(second.client.address, "end")  # so `get` ends even after a loss
            message = await second.get(timeout=WAIT_S)
            assert message.data == "your turn" or gaps


async def check_remote_join(caller, owner, room):
    """A join for another node's client ends, even if that client closes right after joining."""
    guest = owner.client()
    joining = asyncio.create_task(caller.join(room, guest.address, timeout=WAIT_S))
    await until(lambda: guest.channels)
    with inside_a_call(caller.node):  # the caller handles nothing until the guest has closed
        await guest.close()
    await joining


@also_on("sharded")
@pytest.mark.slow
@async_test
async def test_calls_work_on_a_busy_site(setup):
    async with busy_site(setup) as scopes:
        await check_waits(setup, scopes)
        caller, owner, _ = scopes
        for number in range(3):
            for check in (check_rejoin, check_second_subscriber, check_remote_join):
                await check(caller, owner, room=f"{check.__name__}-{number}")
