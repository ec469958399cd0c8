"""The only seed starts or restarts. It has nobody to dial, so it waits for its cluster to redial.

`tests/sim/failures` judges the lengths of these waits, and the messages during them.
"""

import pytest
import zmq

from crdtpubsub import Node
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub._protocol.engine.membership.discovery import SEED_REDIAL_S
from crdtpubsub._protocol.engine.membership.doubts import Reason
from crdtpubsub._protocol.engine.replication import silent_peers
from crdtpubsub._util.system import monotonic
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, joined, nodes, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net


@async_test
async def test_only_seeds_are_redialled_within_the_wait_of_a_restarted_seed(monkeypatch):
    backoff_max_ms = {}
    connect = zmq.Socket.connect

    def record_backoff(socket, endpoint):
        backoff_max_ms[endpoint] = socket.get(zmq.RECONNECT_IVL_MAX)
        return connect(socket, endpoint)

    monkeypatch.setattr(zmq.Socket, "connect", record_backoff)
    async with nodes(2, bind="tcp://127.0.0.1:*") as (seed, worker):
        quick, slow = backoff_max_ms[seed.endpoint], backoff_max_ms[worker.endpoint]
    assert 2 * quick <= 1000 * discovery.SEED_REDIAL_S < slow


@pytest.mark.parametrize("scheme", ["tcp://127.0.0.1", "dns://localhost"])
@async_test
async def test_seed_and_its_sibling_wait_for_the_cluster(scheme, monkeypatch):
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


@pytest.fixture
def seed_address(monkeypatch):
    """An address that other hosts could dial."""
    monkeypatch.setattr(discovery, "is_local", lambda _endpoint: False)
    monkeypatch.setattr(discovery, "SEED_REDIAL_FROM_AFAR_S", 10 * WAIT_S)
    return f"tcp://127.0.0.1:{free_port()}"


@pytest.mark.slow
@async_test
async def test_calls_whose_timeout_is_shorter_than_the_wait_succeed(seed_address, caplog):
    async with Node(seed_address, seeds=[seed_address], wait_for_peers=False) as seed:
        worker = await joined(seed, "worker", "jobs")
        assert (await seed.publish("jobs", 1, confirm=2.0)).complete
        assert (await seed.publish("jobs", 2, key="k", confirm=2.0)).complete
        await seed.synced(timeout=2.0)
        await seed.flush(timeout=0.1)
        assert core_of(seed).engine.unknown("default").awaited == [
            Reason.REDIALLING_FROM_AFAR.value
        ]
        assert [(await worker.get()).data for _ in range(2)] == [1, 2]
        await worker.close()
        await seed.drain(timeout=0.5)
    assert caplog.messages == []


@async_test
async def test_flush_uses_its_whole_timeout_for_nodes_that_may_redial(seed_address):
    async with Node(seed_address, seeds=[seed_address], wait_for_peers=False) as seed:
        await seed.publish("news", 1)
        began_at = monotonic()
        await seed.flush(timeout=SEED_REDIAL_S + 0.3)
        assert monotonic() - began_at >= SEED_REDIAL_S + 0.3
        core_of(seed).status.close_max_s = 0  # `close` would wait too
