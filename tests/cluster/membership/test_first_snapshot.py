"""The first snapshot of a new node lists the members of the nodes that answer."""

import asyncio
import socket
import time
from contextlib import AsyncExitStack

import pytest

from crdtpubsub import Node, SyncNode
from crdtpubsub._protocol.engine.membership import discovery
from tests.support.brokers import KINDS, Broker, brokered
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, joined, nodes

pytestmark = pytest.mark.net


def ids(members):
    return sorted(member.id for member in members)


@pytest.mark.parametrize("transport", ["mesh", *KINDS])
@async_test
async def test_first_snapshot_has_the_members_of_all_nodes(transport, monkeypatch):
    monkeypatch.setattr(
        "crdtpubsub._protocol.engine.replication.silent_peers.SILENT_S", WAIT_S
    )  # slow machines
    async with AsyncExitStack() as stack:
        if transport == "mesh":
            made = await stack.enter_async_context(nodes(2))
            options = {"bind": "tcp://127.0.0.1:*", "seeds": [made[0].endpoint]}
        else:
            options = {"broker": stack.enter_context(Broker(transport)).url}
            made = await stack.enter_async_context(brokered(*[options["broker"]] * 2))
        for node, user in zip(made, ("ann", "bob"), strict=True):
            await joined(node, user, "room")
            await node.scope("later").client(user.upper()).join("room", wait="all")

        def read_blocking():
            with SyncNode(wait_for_peers=False, **options) as new:
                return next(new.watch()).members

        assert ids(await asyncio.to_thread(read_blocking)) == ["ann", "bob"]
        async with Node(wait_for_peers=False, **options) as new:
            assert ids((await anext(new.watch("room", grace_s=5))).members) == ["ann", "bob"]
            assert ids((await anext(new.scope("later").watch("room"))).members) == ["ANN", "BOB"]


@async_test
async def test_first_snapshot_of_a_new_scope_waits_for_a_silent_peer():
    async with nodes(2, config=PATIENT) as (here, silent):
        await silent.scope("later").client("ann").join("room", wait="all")
        await here.met(1, timeout=WAIT_S)  # it now knows that the peer has that scope
        with io_thread_busy(silent):
            watch = here.scope("later").watch("room")
            with pytest.raises(TimeoutError):
                await watch.get(timeout=1.0)  # longer than `subscribe` waits for a silent peer
        assert ids((await watch.get(timeout=WAIT_S)).members) == ["ann"]


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_silent_seed_delays_only_the_first_watch(monkeypatch):
    monkeypatch.setattr(discovery, "patience_s", lambda _: 1.0)  # the peer timeout
    began_at = time.monotonic()
    with socket.create_server(("127.0.0.1", 0)) as seed:
        seeds = [f"tcp://127.0.0.1:{seed.getsockname()[1]}"]
        async with Node("tcp://127.0.0.1:*", seeds=seeds, wait_for_peers=False) as node:
            assert (await asyncio.wait_for(anext(node.watch("room")), WAIT_S)).members == ()
            assert time.monotonic() - began_at >= 1.0
            async with asyncio.timeout(0):  # it would cancel a read that suspends
                assert (await anext(node.watch("other"))).members == ()


@async_test
async def test_watch_ends_if_its_node_closes_before_the_first_snapshot():
    with socket.create_server(("127.0.0.1", 0)) as seed:
        seeds = [f"tcp://127.0.0.1:{seed.getsockname()[1]}"]
        async with Node("tcp://127.0.0.1:*", seeds=seeds, wait_for_peers=False) as node:
            reading = asyncio.ensure_future(anext(node.watch("room"), "ended"))
            await asyncio.sleep(0)
        assert await reading == "ended"
