"""What a node sends right after its start reaches the members that existed before, without `met`.

The other nodes are stalled while it starts, so it cannot have found them yet.
"""

import asyncio
import logging
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final

import pytest

from crdtpubsub import Config, DrainError, Exit, Node, NoMembersError, UnreachableError
from tests.support.adapters import KINDS, create_node, scope_of
from tests.support.coroutines import async_test
from tests.support.faults import shorten_absent_wait, stalled
from tests.support.gaps import GAP, Log
from tests.support.internals import core_of, mailbox_of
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
from tests.support.pairs import existing, newcomer
from tests.support.ports import free_port

pytestmark = pytest.mark.net


every_kind = pytest.mark.parametrize("kind", KINDS)
IMPATIENT: Final = Config(suspicion_mult=0.4)
"""Waits 0.4 s for a process that does not answer."""


@contextmanager
def mute_seed() -> Iterator[str]:
    """Yield an endpoint that accepts connections and never answers, like a stopped process."""
    with socket.create_server(("127.0.0.1", port := free_port())):
        yield f"tcp://127.0.0.1:{port}"


async def data(reader: Any, count: int) -> list[Any]:
    return [(await message(reader)).data for _ in range(count)]


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


# ---------------------------------------------------------------- publications


@every_kind
@async_test
async def test_start_publish_close_reaches_every_subscriber_once_and_in_order(
    kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with existing(kind) as others:
        gaps: list[None] = []
        readers = [
            (other, await other.subscribe(*channels, **options, on_gap=lambda: gaps.append(None)))
            for other in others
            for channels, options in ((["room.1"], {}), ([], {"pattern": "room.*"}))
        ]
        async with newcomer(kind, others) as new:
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


@every_kind
@async_test
async def test_publications_keep_their_order_while_the_nodes_are_found(kind: str) -> None:
    async with existing(kind) as others:
        clients = [await joined(other, "ann", "room") for other in others]
        async with newcomer(kind, others) as new:
            await new.scope.publish("room", 0)
            await new.release()
            count = 1
            async with asyncio.timeout(WAIT_S):
                while (await new.scope.publish("room", count)).members < 2:
                    count += 1
                    await asyncio.sleep(0)
        for other, client in zip(others, clients, strict=True):
            assert await data(client, count + 1) == [*range(count + 1)]
            await nothing_before(client, other)


@every_kind
@async_test
async def test_each_queue_group_gets_each_first_message_once(kind: str) -> None:
    async with existing(kind) as others:
        groups = {"both": others, "seed": others[:1], "named": others[1:]}
        workers = {name: [other.client() for other in where] for name, where in groups.items()}
        for name, clients in workers.items():
            for client in clients:
                await client.join("jobs", queue=name)
        async with newcomer(kind, others) as new:
            for number in range(5):
                await new.scope.publish("jobs", number)
            await new.scope.publish("jobs", 5, headers={"k": "v"})
        for name, clients in workers.items():
            got = [x for client in clients for x in await data(client, client.pending)]
            assert sorted(got) == [*range(6)], name


@every_kind
@async_test
async def test_first_send_reaches_an_address(kind: str) -> None:
    async with existing(kind) as others:
        ann, other_ann = others[1].client("ann"), others[0].client("ann")
        async with newcomer(kind, others) as new:
            assert (await new.scope.send(ann.address, 1)).held == (others[1].node.id,)
            receipt = await new.after_release(new.scope.send(ann.address, 2, confirm=WAIT_S))
            assert receipt.complete
        assert await data(ann, 2) == [1, 2]
        assert (ann.pending, other_ann.pending) == (0, 0)


@pytest.mark.parametrize("kind", ["scope", "sharded", "blocking sharded"])
@async_test
async def test_first_message_of_a_scope_that_was_just_opened(kind: str) -> None:
    async with existing(kind, 1) as [other]:
        ann, worker = await joined(other, "ann", "room"), other.client()
        await worker.join("room", queue="workers")
        config = replace(PATIENT, publish_wait_max_s=0.02)  # a sharded scope waits for marks
        async with create_node(
            kind, seeds=[other.node.endpoint], config=config, wait_for_peers=False
        ) as node:
            await node.met(timeout=WAIT_S)
            for number in range(2):  # the second time, it is opened again
                async with stalled(other.node):
                    scope = scope_of(kind, node)
                    await scope.publish("room", number)
                assert await data(ann, 1) == await data(worker, 1) == [number]
                await scope.close()
        assert (ann.pending, worker.pending) == (0, 0)


@pytest.mark.parametrize("kind", ["scope", "sharded", "blocking sharded"])
@async_test
async def test_first_receipt_of_a_new_scope_counts_the_members_elsewhere(kind: str) -> None:
    async with existing(kind) as (other, empty):
        ann, worker = await joined(other, "ann", "room"), other.client()
        await worker.join("room", queue="workers")
        seeds = [other.node.endpoint, empty.node.endpoint]
        async with create_node(kind, seeds=seeds, config=PATIENT) as node:
            receipt = await scope_of(kind, node).publish("room", 1)
            assert (receipt.members, [*receipt.groups]) == (2, ["workers"])
            assert [*receipt.owners] == [other.node.id]
            assert await data(ann, 1) == await data(worker, 1) == [1]


@async_test
async def test_concurrent_first_messages_of_a_scope_are_counted_and_keep_their_order() -> None:
    async with nodes(2) as (here, there):
        ann = await there.scope("new").subscribe("room")
        bob = await there.scope("new").subscribe("room")
        async with stalled(there):
            scope = here.scope("new")
            calls = [asyncio.create_task(scope.publish("room", number)) for number in range(3)]
            await asyncio.sleep(0)
            scope.publish_nowait("room", 3)
        assert [receipt.members for receipt in await asyncio.gather(*calls)] == [2, 2, 2]
        assert await data(ann, 4) == await data(bob, 4) == [0, 1, 2, 3]


@async_test
async def test_paused_peer_delays_only_the_first_receipt_of_a_new_scope() -> None:
    async with nodes(2, config=replace(PATIENT, publish_wait_max_s=0.1)) as (here, there):
        ann = await there.scope("new").subscribe("room")
        async with stalled(there), asyncio.timeout(WAIT_S / 2):
            for number in range(200):
                assert there.id in (await here.scope("new").publish("room", number)).owners
        assert await data(ann, 200) == [*range(200)]


@async_test
async def test_first_message_through_a_host_name() -> None:
    async with existing("node") as others:
        clients = [await joined(other, "ann", "room") for other in others]
        seed = others[0].endpoint.replace("127.0.0.1", "localhost")
        async with newcomer("node", others, seed) as new:
            await new.scope.publish("room", 1)
        assert [await data(client, client.pending) for client in clients] == [[1], [1]]


@async_test
async def test_first_message_through_the_directory() -> None:
    async with Node(wait_for_peers=False) as first, Node(wait_for_peers=False) as second:
        clients = [first.client(), second.client()]
        for client in clients:
            await client.join("room")
        async with Node(wait_for_peers=False) as node:
            await node.publish("room", 1)
        assert [await data(client, client.pending) for client in clients] == [[1], [1]]


@async_test
async def test_subscriber_is_told_if_the_first_messages_exceed_the_limit(monkeypatch) -> None:
    """The publisher waits once for the node that has not answered."""
    shorten_absent_wait(monkeypatch, 0.2)
    config = replace(PATIENT, outbox_bytes_max=2**20, publish_stall_s=0.02)
    async with existing("node", 1) as [other]:
        log = Log()
        ann = other.client(on_gap=log.gap)
        await ann.join("room")
        async with newcomer("node", [other], config=config) as new:
            for number in range(30):
                await new.scope.publish("room", [number, bytes(100_000)])
        numbers = [item.data[0] for item in await ann.get_many()]
        assert (log, numbers) == ([GAP], [*range(20, 30)])


# ---------------------------------------------------------------- calls that wait for members


@every_kind
@async_test
async def test_first_request_waits_for_a_member(kind: str) -> None:
    async with existing(kind) as others:
        server = await joined(others[1], "server", "room")
        async with newcomer(kind, others) as new:
            asking = asyncio.ensure_future(new.scope.request("room", "ping", timeout=WAIT_S))
            await new.after_release(until(lambda: mailbox_of(server).ready()))
            (await message(server)).reply("pong")
            assert (await asking).data == "pong"
        async with newcomer(kind, others) as new:
            with pytest.raises(NoMembersError):
                await new.after_release(new.scope.request("hall", "ping", timeout=WAIT_S))


@every_kind
@async_test
async def test_first_confirmed_publication_is_complete(kind: str) -> None:
    async with existing(kind) as others:
        clients = [await joined(other, "ann", "room") for other in others]
        clients.append(others[1].client())
        await clients[-1].join("room", queue="workers")
        async with newcomer(kind, others) as new:
            receipt = await new.after_release(new.scope.publish("room", 1, confirm=WAIT_S))
            assert (receipt.complete, receipt.members, receipt.held) == (True, 3, ())
        assert [await data(client, client.pending) for client in clients] == [[1]] * 3


@pytest.mark.parametrize("kind", ["node", "scope", "blocking node"])
@async_test
async def test_first_join_replaces_an_older_client(kind: str) -> None:
    async with existing(kind) as others:
        old = others[1].client("ann", replace=True)
        await old.join("room")
        async with newcomer(kind, others) as new:
            ann = new.scope.client("ann", replace=True)
            await new.after_release(ann.join("room", timeout=WAIT_S, wait="all"))
            assert await exits(old) == Exit("room", "removed")
            assert [member.node for member in new.scope.members("room")] == [new.scope.node.id]


@pytest.mark.parametrize("call", ["flush", "drain"])
@pytest.mark.parametrize("kind", ["node", "sharded", "blocking node"])
@async_test
async def test_flush_and_drain_wait_for_the_first_message(kind: str, call: str) -> None:
    async with existing(kind) as others:
        clients = [await joined(other, "ann", "room") for other in others]
        clients.append(others[1].client())
        await clients[-1].join("room", queue="workers")
        async with newcomer(kind, others) as new:
            await new.scope.publish("room", 1)
            await new.after_release(getattr(new.scope.node, call)(timeout=WAIT_S))
            assert [client.pending for client in clients] == [1, 1, 1]


# ---------------------------------------------------------------- seeds that do not answer


@pytest.mark.parametrize("refusing_seeds", [0, 1])
@every_kind
@async_test
async def test_node_that_is_alone_waits_for_nothing(
    kind: str, refusing_seeds: int, caplog: pytest.LogCaptureFixture
) -> None:
    """With this configuration, each wait for a seed would take 100 s."""
    seeds = [f"tcp://127.0.0.1:{free_port()}"] * refusing_seeds
    async with (
        asyncio.timeout(WAIT_S),
        create_node(kind, seeds=seeds, config=PATIENT, wait_for_peers=False) as node,
    ):
        scope = scope_of(kind, node)
        assert (await scope.publish("room", 1)).members == 0
        with pytest.raises(NoMembersError):
            (await scope.publish("room", 2, confirm=600)).check()
        with pytest.raises(NoMembersError):
            await scope.request("room", 3, timeout=600)
        await node.flush(timeout=600)
        assert core_of(node).sender.replay.publications == refusing_seeds
    assert not [text for text in warnings_in(caplog) if "dropped" in text]


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_mute_seed_delays_neither_publish_nor_the_other_nodes(kind: str) -> None:
    async with existing(kind, 1) as [other], AsyncExitStack() as stack:
        ann = await joined(other, "ann", "room")
        with mute_seed() as mute:
            node = create_node(
                kind, seeds=[mute, other.node.endpoint], config=PATIENT, wait_for_peers=False
            )
            scope = scope_of(kind, await stack.enter_async_context(node))
            async with asyncio.timeout(WAIT_S):
                for number in range(100):
                    await scope.publish("room", number)
            assert await data(ann, 100) == [*range(100)]
            with pytest.raises(UnreachableError, match=f"{mute}: its members are not known"):
                (await scope.publish("room", "confirmed", confirm=0.2)).check()
            with pytest.raises(TimeoutError, match=mute):
                await scope.request("hall", 1, timeout=0.02)
            with pytest.raises(DrainError, match=mute):
                await node.flush(timeout=0.02)


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_close_warns_once_of_a_mute_seed(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    with mute_seed() as mute:
        async with create_node(kind, seeds=[mute], config=IMPATIENT, wait_for_peers=False):
            pass
        await until(lambda: warnings_in(caplog))
        (warning,) = warnings_in(caplog)
        assert "has seen none of the cluster's members" in warning
        caplog.clear()
        async with create_node(kind, seeds=[mute], config=IMPATIENT, wait_for_peers=False) as node:
            for number in range(2):
                await scope_of(kind, node).publish("room", number)
    await until(lambda: warnings_in(caplog))
    (warning,) = warnings_in(caplog)
    assert warning.endswith(f"did not accept in time: 2 for {mute}")


@async_test
async def test_close_names_a_few_mute_seeds_and_counts_the_rest(caplog) -> None:
    with ExitStack() as stack:
        seeds = [stack.enter_context(mute_seed()) for _ in range(8)]
        async with create_node("node", seeds=seeds, config=IMPATIENT, wait_for_peers=False) as node:
            await node.publish("room", 1)
    await until(lambda: warnings_in(caplog))
    (warning,) = warnings_in(caplog)
    assert warning.count("1 for tcp://") == 5
    assert warning.endswith("and more for 3 other peers")
    assert "no seed has answered" in warning


@pytest.mark.parametrize("kind", ["node", "sharded"])
@async_test
async def test_node_that_starts_later_gets_no_old_messages(kind: str) -> None:
    """Also at the endpoint of a seed that had refused."""
    seed = f"tcp://127.0.0.1:{free_port()}"
    async with create_node(kind, seeds=[seed], config=PATIENT, wait_for_peers=False) as node:
        scope = scope_of(kind, node)
        await scope.publish("room", "old")
        await node.flush(timeout=WAIT_S)
        async with Node(seed, seeds=[node.endpoint], config=PATIENT, wait_for_peers=False) as later:
            ann = scope_of(kind, later).client()
            await ann.join("room")
            await scope.wait_for("room", timeout=WAIT_S)
            await nothing_before(ann, scope)


@pytest.mark.parametrize("kind", ["node", "blocking sharded"])
@async_test
async def test_first_message_outlasts_a_seed_that_refuses(kind, caplog):
    seed = f"tcp://127.0.0.1:{free_port()}"
    async with create_node(kind, seeds=[seed], config=PATIENT, wait_for_peers=False) as other:
        theirs = scope_of(kind, other)
        ann, worker = await joined(theirs, "ann", "room"), theirs.client()
        await worker.join("room", queue="workers")
        async with create_node(kind, seeds=[seed], config=PATIENT, wait_for_peers=False) as node:
            scope = scope_of(kind, node)
            await scope.publish("room", 1)
            await node.flush(timeout=WAIT_S)  # returns once the seed has refused
            assert not (await scope.publish("room", "reported", confirm=WAIT_S)).members
            await scope.publish("room", 2)
            async with Node(seed, config=PATIENT, wait_for_peers=False):
                assert await data(ann, 2) == await data(worker, 2) == [1, 2]
                await worker.close()  # finishes its last job
    assert not warnings_in(caplog)


@pytest.mark.parametrize("resume_s", [60, 0.001])
@pytest.mark.parametrize("case", ["script", "no message", "own seed", "own seed by name"])
@async_test
async def test_close_warns_if_no_seed_was_reached(case, resume_s, caplog):
    own, seed = (f"tcp://127.0.0.1:{free_port()}" for _ in range(2))
    more = {"own seed": [own], "own seed by name": [own.replace("127.0.0.1", "localhost")]}
    config = replace(PATIENT, resume_s=resume_s, outbox_bytes_max=2**20)
    async with Node(
        own, seeds=[seed, *more.get(case, ())], config=config, name="n", wait_for_peers=False
    ) as node:
        for _ in range(0 if case == "no message" else 30):
            await node.publish("room", bytes(100_000))
    effect = "the cluster missed 30 message(s)"
    if case == "no message":
        effect = "this node has seen none of the cluster's members"
    warning = f"n: closed without reaching a seed ({seed}); {effect}. Check the address and the "
    warning += "cluster name; `crdtpubsub doctor` tests the seeds"
    assert warnings_in(caplog) == ([] if case in more else [warning])


@async_test
async def test_reader_with_a_wrong_cluster_name_warns_when_it_closes(caplog):
    async with (
        Node("tcp://127.0.0.1:*", cluster="shop", wait_for_peers=False) as seed,
        Node(seeds=[seed.endpoint], cluster="shopp", name="n", wait_for_peers=False) as node,
    ):
        await node.met(0)
    assert f"n: closed without reaching a seed ({seed.endpoint})" in caplog.text
