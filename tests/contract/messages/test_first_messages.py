"""The first messages of a new node or scope reach every subscriber that existed before."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import product

import pytest

from crdtpubsub import Exit, Node, NoMembersError
from tests.contract.messages.helpers import ANY_PORT, read, warnings_in
from tests.contract.setups import also_on, not_on
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.gaps import Log
from tests.support.nodes import (
    PATIENT,
    WAIT_S,
    exits,
    joined,
    message,
    nodes,
    nothing_before,
)
from tests.support.pairs import Newcomer

pytestmark = pytest.mark.net


@asynccontextmanager
async def newcomer(setup, others, **options):
    """Start a node while the others are stalled, so that it cannot have found them yet."""
    node = setup.node(*others, config=PATIENT, wait_for_peers=False, **options)
    async with AsyncExitStack() as stack, AsyncExitStack() as stalls:
        for other in others:
            await stalls.enter_async_context(stalled(other.node))
        await stack.enter_async_context(node)
        yield Newcomer(setup.scope(node), stalls)


# ---------------------------------------------------------------- calls that do not wait


@also_on("local", "sharded")
@async_test
async def test_start_publish_close_reaches_every_subscriber_once_and_in_order(setup, caplog):
    async with setup.scopes(2, config=PATIENT) as others:
        gaps = []
        readers = [
            (other, await other.subscribe(*channels, **options, on_gap=lambda: gaps.append(None)))
            for other in others
            for channels, options in ((["room.1"], {}), ([], {"pattern": "room.*"}))
        ]
        async with newcomer(setup, others) as new:
            await new.scope.publish("room.1", 1)
            await new.scope.publish("room.1", 2, headers={"k": "v"})
            await new.scope.publish("hall", "for nobody")
            new.scope.publish_nowait("room.1", 3)
            await new.scope.publish("room.1", bytes(200_000), max_age_s=600)
        for other, reader in readers:
            got = [await message(reader) for _ in range(4)]
            assert [x.data for x in got] == [1, 2, 3, bytes(200_000)]
            assert got[1].headers == {"k": "v"}
            await nothing_before(reader.client, other)
            await reader.close()
        assert (gaps, warnings_in(caplog)) == ([], [])


@async_test
async def test_first_send_reaches_an_address(setup):
    async with setup.scopes(2, config=PATIENT) as others:
        ann, other_ann = others[1].client("ann"), others[0].client("ann")
        async with newcomer(setup, others) as new:
            assert (await new.scope.send(ann.address, 1)).held == (others[1].node.id,)
            receipt = await new.after_release(new.scope.send(ann.address, 2, confirm=WAIT_S))
            assert receipt.complete
        assert await read(ann, 2) == [1, 2]
        assert (ann.pending, other_ann.pending) == (0, 0)


@async_test
async def test_messages_and_jobs_of_a_script_arrive_in_call_order(setup):
    async with setup.scopes(1) as [there]:
        log = Log()
        worker = there.client(on_gap=log.gap)
        await worker.join("room")
        await worker.join("jobs", queue="workers")
        for keys, is_direct in product(
            ([None] * 3, ["a", "b", "c"], [None, "a", None]), (False, True)
        ):
            async with setup.node(there, wait_for_peers=False) as node:
                script = setup.scope(node)
                for job, key in enumerate(keys):
                    await script.publish("jobs", job, key=key)
                await (
                    script.send(worker.address, "done")
                    if is_direct
                    else script.publish("room", "done")
                )
                await script.publish("jobs", 3)
            assert await read(worker, 5) == [0, 1, 2, "done", 3], (keys, is_direct)
        assert (worker.pending, log) == (0, [])


@pytest.mark.parametrize("step_s", [-0.3, -1.5, -3600, 3600])
@async_test
async def test_step_of_the_wall_clock_loses_no_first_message(step_s, monkeypatch):
    async with Node(wait_for_peers=False) as worker, worker.subscribe("news") as news:
        plain = time.time
        monkeypatch.setattr(time, "time", lambda: plain() + step_s)
        async with Node(wait_for_peers=False) as script:
            await script.publish("news", "first")
            assert (await news.get(timeout=WAIT_S)).data == "first"
            (peer,) = await script.met(timeout=WAIT_S)
            assert 0 < time.time() - peer.started_at < 3 * WAIT_S


# ---------------------------------------------------------------- calls that wait for members


@async_test
async def test_first_request_waits_for_a_member(setup):
    async with setup.scopes(2, config=PATIENT) as others:
        server = await joined(others[1], "server", "room")
        async with newcomer(setup, others) as new:
            asking = asyncio.ensure_future(new.scope.request("room", "ping", timeout=WAIT_S))
            await asyncio.wait([asking], timeout=0.02)
            assert not asking.done()
            await new.release()
            (await message(server)).reply("pong")
            assert (await asking).data == "pong"
        async with newcomer(setup, others) as new:
            with pytest.raises(NoMembersError):
                await new.after_release(new.scope.request("hall", "ping", timeout=WAIT_S))


@async_test
async def test_first_confirmed_publication_is_complete(setup):
    async with setup.scopes(2, config=PATIENT) as others:
        clients = [await joined(other, "ann", "room") for other in others]
        clients.append(worker := others[1].client())
        await worker.join("room", queue="workers")
        async with newcomer(setup, others) as new:
            receipt = await new.after_release(new.scope.publish("room", 1, confirm=WAIT_S))
            assert (receipt.complete, receipt.members, receipt.held) == (True, 3, ())
        assert [await read(client, client.pending) for client in clients] == [[1]] * 3


@not_on("sharded", reason="a sharded scope does not support replace=True")
@async_test
async def test_first_join_replaces_an_older_client(setup):
    async with setup.scopes(2, config=PATIENT) as others:
        old = others[1].client("ann", replace=True)
        await old.join("room")
        async with newcomer(setup, others) as new:
            ann = new.scope.client("ann", replace=True)
            await new.after_release(ann.join("room", timeout=WAIT_S, wait="all"))
            assert await exits(old) == Exit("room", "removed")
            assert [member.node for member in new.scope.members("room")] == [new.scope.node.id]


# ---------------------------------------------------------------- new scopes

full_and_sharded = pytest.mark.parametrize("sharded", [False, True], ids=["full", "sharded"])


@full_and_sharded
@async_test
async def test_first_receipt_of_a_new_scope_counts_the_members_elsewhere(sharded):
    async with nodes(3) as [here, there, empty]:
        empty.scope("new", sharded=sharded)
        theirs = there.scope("new", sharded=sharded)
        worker = theirs.client()
        await worker.join("room", queue="workers")
        ann = await joined(theirs, "ann", "room")
        receipt = await here.scope("new", sharded=sharded).publish("room", 1)
        assert (receipt.members, [*receipt.groups], [*receipt.owners]) == (
            2,
            ["workers"],
            [there.id],
        )
        assert await read(ann, 1) == await read(worker, 1) == [1]


@full_and_sharded
@async_test
async def test_jobs_arrive_although_their_new_scope_is_closed_at_once(sharded):
    async with Node(ANY_PORT) as there:
        log = Log()
        worker = there.scope("work", sharded=sharded).client(on_gap=log.gap)
        await worker.join("jobs", queue="workers")
        async with Node(seeds=[there.endpoint], wait_for_peers=False) as node:
            for _ in range(4):  # the first time on a new node
                scope = node.scope("work", sharded=sharded)
                for job in range(10):
                    await scope.publish("jobs", job)
                await scope.close()
                await node.flush()
                assert worker.pending == 10
                assert (await read(worker, 10), log) == ([*range(10)], [])
