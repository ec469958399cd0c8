"""A request goes to one member: the one that is named, or the least busy one that has room."""

import asyncio
from collections import Counter

import pytest

from crdtpubsub import Address, NoMembersError, UnreachableError
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, at_once, joined, message, nodes, until

pytestmark = pytest.mark.net


async def ask(caller, workers, **options):
    """Send a request to "work", answer it, and return the id of the member that got it."""
    call = asyncio.ensure_future(caller.request("work", None, timeout=WAIT_S, **options))
    await until(lambda: any(worker.pending for worker in workers))
    (worker,) = [worker for worker in workers if worker.pending]
    await (await message(worker)).reply(worker.id)
    return (await call).data


@async_test
async def test_requests_are_round_robin_across_nodes(setup):
    async with setup.scopes(3) as homes:
        workers = [await joined(home, f"w{n}", "work") for n, home in enumerate(homes * 2)]
        await homes[0].wait_for("work", 6, timeout=WAIT_S)
        chosen = [await ask(homes[0], workers) for _ in range(12)]
        assert Counter(chosen) == {worker.id: 2 for worker in workers}


@async_test
async def test_excluded_member_is_not_asked():
    async with nodes(2) as [here, there]:
        ann, bob = here.client("ann"), there.client("bob")
        await ann.join("work", queue="workers")
        with pytest.raises(NoMembersError, match="'work' has no other member"):
            at_once(here.request("work", 1, timeout=600, exclude=ann))
        await bob.join("work", queue="workers")
        members = {m.id: m for m in await here.wait_for("work", 2, timeout=WAIT_S)}
        for _ in range(3):
            assert await ask(here, [ann, bob], exclude=ann) == "bob"
        for _ in range(3):
            assert await ask(here, [ann, bob], exclude=members["bob"]) == "ann"


@async_test
async def test_address_in_a_payload_can_be_answered(setup):
    async with setup.scopes(2) as [here, there]:
        ann, bob = here.client("ann"), await joined(there, "bob", "room")
        await here.publish("room", str(ann.address))
        await there.send(Address.parse((await message(bob)).data), "called back")
        assert (await message(ann)).data == "called back"


@async_test
async def test_request_skips_a_full_queue_unless_it_is_the_only_one(setup):
    async with setup.scopes(2) as [here, there]:
        full = there.client("full", max_pending=1)
        await full.join("work")
        (member,) = await here.wait_for("work", 1, timeout=WAIT_S)
        await here.send(member, "fills it", confirm=WAIT_S)
        with pytest.raises(UnreachableError, match="'full' on node 'n1': full queue"):
            await here.request("work", 1, timeout=600)
        free = there.client("free")
        await free.join("work")
        await here.wait_for("work", 2, timeout=WAIT_S)
        for _ in range(4):
            assert await ask(here, [free]) == "free"
        assert (await message(full)).data == "fills it"
        assert full.pending == 0
