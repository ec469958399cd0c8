"""The first messages of a new node or scope reach every subscriber that existed before."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from itertools import product

import pytest

from crdtpubsub import Address, Config, Exit, Lost, Node, NoMembersError
from tests.contract.messages.helpers import ANY_PORT, read, running_worker, warnings_in
from tests.contract.setups import also_on, not_on, only_on
from tests.support.coroutines import async_test
from tests.support.faults import shorten_absent_wait, stalled
from tests.support.gaps import GAP, Log
from tests.support.lines import Line
from tests.support.nodes import (
    PATIENT,
    WAIT_S,
    exits,
    joined,
    message,
    nodes,
    nothing_before,
    until,
)
from tests.support.pairs import Newcomer
from tests.support.ports import free_port
from tests.support.processes.cluster import NO_SUSPICION
from tests.support.processes.remote import network, networks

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


@asynccontextmanager
async def members_and_a_worker(setup):
    """Yield two running nodes, and three clients in `room`, of which the last is a worker."""
    async with setup.scopes(2, config=PATIENT) as others:
        clients = [await joined(other, "ann", "room") for other in others]
        worker = others[1].client()
        await worker.join("room", queue="workers")
        yield others, [*clients, worker]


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
async def test_publications_keep_their_order_while_the_nodes_are_found(setup):
    async with setup.scopes(2, config=PATIENT) as others:
        clients = [await joined(other, "ann", "room") for other in others]
        async with newcomer(setup, others) as new:
            await new.scope.publish("room", 0)
            await new.release()
            count = 1
            async with asyncio.timeout(WAIT_S):
                while (await new.scope.publish("room", count)).members < 2:
                    count += 1
                    await asyncio.sleep(0)
        for other, client in zip(others, clients, strict=True):
            assert await read(client, count + 1) == [*range(count + 1)]
            await nothing_before(client, other)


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


@networks("local", "seeds", "redis")
@async_test
async def test_nodes_that_start_together_get_all_messages_of_each_other(kind):
    async with AsyncExitStack() as stack:
        first, others = stack.enter_context(network(kind))
        started = [
            await stack.enter_async_context(Node(wait_for_peers=False, **x))
            for x in (others, others, first, others)
        ]
        rooms = await asyncio.gather(
            *[stack.enter_async_context(node.subscribe("room")) for node in started]
        )
        for number in range(3):
            for node in started:
                await node.publish("room", number)
        for room in rooms:
            received = [await room.get(timeout=WAIT_S) for _ in range(3 * len(started))]
            for node in started:
                assert [x.data for x in received if x.sender == node.id] == [0, 1, 2]


@only_on("mesh", reason="only a mesh has seeds")
@async_test
async def test_first_message_through_a_host_name(setup):
    async with members_and_a_worker(setup) as (others, clients):
        seed = others[0].endpoint.replace("127.0.0.1", "localhost")
        async with newcomer(setup, others, seeds=[seed]) as new:
            await new.scope.publish("room", 1)
        assert [await read(client, client.pending) for client in clients] == [[1]] * 3


@async_test
async def test_subscriber_is_told_if_the_first_messages_exceed_the_send_buffer(monkeypatch):
    """The publisher waits once for the node that has not answered."""
    shorten_absent_wait(monkeypatch, 0.2)
    config = replace(PATIENT, outbox_bytes_max=2**20, publish_stall_s=0.02)
    async with nodes(1, bind=ANY_PORT, config=PATIENT) as [other]:
        log = Log()
        ann = other.client(on_gap=log.gap)
        await ann.join("room")
        node = Node(seeds=[other.endpoint], config=config, wait_for_peers=False)
        async with stalled(other):
            await node.start()
            for number in range(30):
                await node.publish("room", [number, bytes(100_000)])
        await node.close()
        numbers = [item.data[0] for item in await ann.get_many()]
        assert (log, numbers) == ([GAP], [*range(20, 30)])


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
    async with members_and_a_worker(setup) as (others, clients):
        async with newcomer(setup, others) as new:
            receipt = await new.after_release(new.scope.publish("room", 1, confirm=WAIT_S))
            assert (receipt.complete, receipt.members, receipt.held) == (True, 3, ())
        assert [await read(client, client.pending) for client in clients] == [[1]] * 3


@pytest.mark.parametrize("call", ["flush", "drain"])
@async_test
async def test_flush_and_drain_wait_for_the_first_message(setup, call):
    async with members_and_a_worker(setup) as (others, clients), newcomer(setup, others) as new:
        await new.scope.publish("room", 1)
        await new.after_release(getattr(new.scope.node, call)(timeout=WAIT_S))
        assert [client.pending for client in clients] == [1, 1, 1]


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


@pytest.mark.parametrize("call", ["wait_for", "watch"])
@async_test
async def test_first_sharded_member_list_of_a_new_node_is_whole(call):
    async with nodes(3) as owners:
        for owner in owners:
            client = owner.scope("chat", sharded=True).client(owner.name)
            await client.join("room", wait="all", timeout=WAIT_S)
        for seed in owners:
            async with (
                Node(seeds=[seed.endpoint], wait_for_peers=False) as node,
                asyncio.timeout(WAIT_S),
            ):
                chat = node.scope("chat", sharded=True)
                if call == "wait_for":
                    members = await chat.wait_for("room", 0)
                else:
                    async with chat.watch("room") as watch:
                        members = (await anext(watch)).members
                assert sorted(member.id for member in members) == ["n0", "n1", "n2"]


@pytest.mark.slow
@async_test
async def test_first_calls_of_a_distant_node_cover_its_seed_and_those_that_it_names(caplog):
    async def start(*seeds):
        """Return a new node, and a second distant address of it, such as a name would give."""
        port = free_port()
        line, alias = [
            await stack.enter_async_context(Line(port, round_trip_s=0.3)) for _ in range(2)
        ]
        node = Node(
            f"tcp://127.0.0.1:{port}",
            advertise=line.endpoint,
            seeds=seeds,
            secret="a secret for distant nodes only",
            wait_for_peers=False,
        )
        return await stack.enter_async_context(node), alias.endpoint

    async with AsyncExitStack() as stack:
        seed, alias = await start()
        other, _ = await start(seed.endpoint)
        for node in (seed, other):
            await node.client(node.name).join("room")
        await other.met(timeout=WAIT_S)
        subscriber, _ = await start(alias)
        reader, _ = await start(alias)

        async with subscriber.subscribe("news") as news:
            for node in (seed, other):
                await node.publish("news", node.name)
            received = {*await read(news, 2)}
        await reader.met(0)

        assert received == {x.id for x in reader.members("room")} == {seed.name, other.name}
        assert warnings_in(caplog) == []


# ---------------------------------------------------------------- new scopes

full_and_sharded = pytest.mark.parametrize("sharded", [False, True], ids=["full", "sharded"])


async def member_and_worker(scope):
    worker = scope.client()
    await worker.join("room", queue="workers")
    return await joined(scope, "ann", "room"), worker


@full_and_sharded
@async_test
async def test_first_message_of_a_scope_that_was_just_opened(sharded):
    config = replace(PATIENT, publish_wait_max_s=0.02)  # for the members of the stalled node
    async with nodes(2, config=config) as [here, there]:
        ann, worker = await member_and_worker(there.scope("new", sharded=sharded))
        for number in range(2):  # the second time, it is opened again
            async with stalled(there):
                scope = here.scope("new", sharded=sharded)
                await scope.publish("room", number)
            assert await read(ann, 1) == await read(worker, 1) == [number]
            await scope.close()
        assert (ann.pending, worker.pending) == (0, 0)


@full_and_sharded
@async_test
async def test_first_receipt_of_a_new_scope_counts_the_members_elsewhere(sharded):
    async with nodes(3) as [here, there, empty]:
        empty.scope("new", sharded=sharded)
        ann, worker = await member_and_worker(there.scope("new", sharded=sharded))
        receipt = await here.scope("new", sharded=sharded).publish("room", 1)
        assert (receipt.members, [*receipt.groups], [*receipt.owners]) == (
            2,
            ["workers"],
            [there.id],
        )
        assert await read(ann, 1) == await read(worker, 1) == [1]


@async_test
async def test_concurrent_first_messages_of_a_scope_are_counted_and_keep_their_order():
    async with nodes(2) as (here, there):
        ann = await there.scope("new").subscribe("room")
        bob = await there.scope("new").subscribe("room")
        async with stalled(there):
            scope = here.scope("new")
            calls = [asyncio.create_task(scope.publish("room", number)) for number in range(3)]
            await asyncio.sleep(0)
            scope.publish_nowait("room", 3)
        assert [receipt.members for receipt in await asyncio.gather(*calls)] == [2, 2, 2]
        assert await read(ann, 4) == await read(bob, 4) == [0, 1, 2, 3]


@async_test
async def test_paused_peer_delays_only_the_first_receipt_of_a_new_scope():
    async with nodes(2, config=replace(PATIENT, publish_wait_max_s=0.1)) as (here, there):
        ann = await there.scope("new").subscribe("room")
        async with stalled(there), asyncio.timeout(WAIT_S / 2):
            for number in range(200):
                assert there.id in (await here.scope("new").publish("room", number)).owners
        assert await read(ann, 200) == [*range(200)]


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


@pytest.mark.slow
@pytest.mark.parametrize("suspicion_max_mult", [1, 100], ids=["hidden", "listed"])
@async_test
async def test_jobs_of_a_closed_scope_for_a_stalled_peer_are_reported(suspicion_max_mult, caplog):
    config = Config(suspicion_mult=1, suspicion_max_mult=suspicion_max_mult)
    # With these settings the worker does not assume a gap because of its own pause.
    with running_worker("local", "node.scope('work')", config=NO_SUSPICION) as (worker, options):
        worker.run("join('ready')")
        address = Address.parse(worker.ask("str(worker.address)"))
        async with (
            Node(config=config, wait_for_peers=False, **options) as node,
            node.events() as events,
        ):
            await node.wait_for("ready", timeout=WAIT_S)
            await node.met(timeout=WAIT_S)
            with worker.paused():
                scope = node.scope("work")
                for job in range(10):
                    await scope.publish("jobs", job)
                await scope.close()
            lost = 0
            async with asyncio.timeout(WAIT_S):
                while lost < 10:
                    if isinstance(event := await anext(events), Lost):
                        assert event.node == address.node
                        lost += event.publications
            await node.send(address, "next")
            assert (lost, worker.read(1)) == (10, ["next"])
            assert worker.ask("gaps")  # one for the loss, and maybe one because it was hidden
            await until(lambda: "may be lost" in caplog.text)
