"""The only seed restarts. It has nobody to dial, so its cluster has to redial it in time."""

import pytest
import zmq
from msgspec.structs import replace

from crdtpubsub import Node
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub._protocol.engine.membership.doubts import Reason
from crdtpubsub._protocol.engine.replication import silent_peers
from crdtpubsub._runtime import runtime
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net


@async_test
async def test_only_seeds_are_redialled_within_the_wait_of_a_restarted_seed() -> None:
    async with (
        Node("tcp://127.0.0.1:*") as seed,
        Node(seeds=[seed.endpoint], wait_for_peers=False) as worker,
    ):
        await worker.met(timeout=WAIT_S)
        quick, slow = [
            core_of(node).transport._links[other.endpoint].socket.get(zmq.RECONNECT_IVL_MAX)
            for node, other in ((worker, seed), (seed, worker))
        ]
    assert 2 * quick <= 1000 * discovery.SEED_REDIAL_S < slow


@pytest.mark.parametrize("scheme", ["tcp://127.0.0.1", "dns://localhost"])
@async_test
async def test_seed_and_its_sibling_wait_for_the_cluster(scheme: str, monkeypatch) -> None:
    for module, name in ((discovery, "SEED_REDIAL_S"), (silent_peers, "SILENT_S")):
        monkeypatch.setattr(module, name, 4 * WAIT_S)
    port = free_port(4)
    bind, seeds = f"tcp://127.0.0.1:{port}-{port + 3}", [f"{scheme}:{port}"]
    async with (
        Node(bind, seeds=seeds, wait_for_peers=False) as seed,
        Node(bind, seeds=seeds, wait_for_peers=False) as sibling,
    ):
        for node in (seed, sibling):
            await until(lambda node=node: any(peer.linked for peer in node.peers()))
            assert Reason.REDIALLING.value in core_of(node).engine.unknown("default").awaited


@pytest.mark.parametrize(("has_run", "gaps"), [(True, 1), (False, 0)])
@async_test
async def test_node_that_redials_too_late_is_a_gap(has_run, gaps, monkeypatch) -> None:
    seed, reported = f"tcp://127.0.0.1:{free_port()}", []
    async with (
        Node(seed, seeds=[seed], wait_for_peers=False) as web,
        web.subscribe("answer", on_gap=lambda: reported.append(1)) as answer,
    ):
        if has_run:  # so it keeps no log for the nodes that it finds
            monkeypatch.setattr(discovery.Discovery, "flags", lambda _: 0)
        async with Node(seeds=[seed], wait_for_peers=False) as worker:
            await worker.wait_for("answer", timeout=WAIT_S)
            await until(lambda: core_of(web).engine.cluster.counters["gaps_signalled"] >= gaps)
            await worker.publish("answer", "rest")
            assert (await answer.get(timeout=WAIT_S)).data == "rest"
    assert bool(reported) == has_run


@async_test
async def test_node_that_starts_after_the_seed_gets_no_earlier_message(monkeypatch) -> None:
    monkeypatch.setattr(discovery, "SEED_REDIAL_S", 1.0)
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    async with Node(endpoint, seeds=[endpoint], wait_for_peers=False) as seed:
        await seed.publish("room", "earlier")
        await seed.flush()  # a message gets its time when its batch is sealed
        process = runtime.this_process()
        process = replace(process, started_ms=process.started_ms + 1)
        monkeypatch.setattr(runtime, "this_process", lambda: process)
        async with (
            Node(seeds=[endpoint], wait_for_peers=False) as node,
            node.subscribe("room") as room,
        ):
            await seed.wait_for("room", timeout=WAIT_S)
            await seed.publish("room", "later")
            assert (await room.get(timeout=WAIT_S)).data == "later"
