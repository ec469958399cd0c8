"""A request goes to one member: the one that is named, or the least busy one that has room."""

import asyncio
from collections import Counter

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    Node,
    NoMembersError,
    UnreachableError,
)
from tests.contract.helpers import answering
from tests.support.coroutines import async_test
from tests.support.nodes import (
    WAIT_S,
    at_once,
    joined,
    message,
    nodes,
    until,
)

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
async def test_new_node_spreads_its_first_requests_and_each_gets_its_own_reply(monkeypatch):
    # A busy machine may need longer than the default to find all members.
    monkeypatch.setattr("crdtpubsub._protocol.delivery.routing.late_routing.SPREAD_S", WAIT_S)
    async with nodes(3, bind="tcp://127.0.0.1:*") as homes:
        workers = [await joined(home, home.name, "work") for home in homes]
        async with Node(seeds=[homes[0].endpoint], wait_for_peers=False) as new:
            calls = asyncio.gather(*[new.request("work", n, timeout=60) for n in range(90)])
            # A member that replies sooner rightly gets more, so none replies until the end.
            await until(lambda: sum(worker.pending for worker in workers) == 90)
            assert min(worker.pending for worker in workers) >= 15
            for worker in workers:
                for request in await worker.get_many():
                    request.reply(request.data)
            assert [reply.data for reply in await calls] == [*range(90)]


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
async def test_request_to_a_member_or_address_reaches_only_that_client():
    async with nodes(2) as [here, there]:
        ann, bob = there.client("ann"), there.client("bob")
        await ann.join("work")
        await bob.join("work")
        workers = [asyncio.create_task(answering(client)) for client in (ann, bob)]
        members = {m.id: m for m in await here.wait_for("work", 2, timeout=WAIT_S)}
        for _ in range(3):
            assert (await here.request(members["bob"], 1, timeout=WAIT_S)).data == [1, "bob"]
            assert (await here.request(ann.address, 1, timeout=WAIT_S)).data == [1, "ann"]
            assert (await there.request(ann.address, 1, timeout=WAIT_S)).data == [1, "ann"]
        await bob.leave("work")
        await here.converged(timeout=WAIT_S)
        with pytest.raises(UnreachableError, match="'bob' on node 'n1': no such member"):
            await here.request(members["bob"], 1, timeout=WAIT_S)
        for worker in workers:
            worker.cancel()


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


@async_test
async def test_open_requests_are_limited_by_the_queue_of_their_recipient():
    async with nodes(1) as [node]:
        ann = node.client("ann", max_pending=2)
        await ann.join("work")
        asking = [asyncio.create_task(node.request("work", n, timeout=WAIT_S)) for n in range(2)]
        await until(lambda: ann.pending == 2)
        with pytest.raises(UnreachableError, match="full queue"):
            await node.request("work", 2, timeout=WAIT_S)
        for _ in asking:
            (await message(ann)).reply("done")
        assert [answer.data for answer in await asyncio.gather(*asking)] == ["done", "done"]
        with pytest.raises(TimeoutError):
            await node.request("work", 2, timeout=0.01)


@async_test
async def test_requests_stay_within_their_scope():
    async with nodes(2) as [here, there]:
        east, far_east = here.scope("east"), there.scope("east")
        ann = far_east.client("ann")
        await ann.join("work")
        await east.wait_for("work", 1, timeout=WAIT_S)
        worker = asyncio.create_task(answering(ann))
        assert (await east.request("work", 1, timeout=WAIT_S)).data == [1, "ann"]
        assert (await here.request(ann.address, 1, timeout=WAIT_S)).data == [1, "ann"]
        with pytest.raises(NoMembersError):
            await here.request("work", 1, timeout=WAIT_S)
        await east.close()
        with pytest.raises(ClosedError):
            await east.request("work", 1, timeout=WAIT_S)
        worker.cancel()
