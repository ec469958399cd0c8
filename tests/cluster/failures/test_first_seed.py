"""A seed on a routable address waits for a distant cluster, but its short calls still work."""

import pytest

from crdtpubsub import Node
from crdtpubsub._protocol.engine.membership import discovery
from crdtpubsub._protocol.engine.membership.discovery import SEED_REDIAL_S
from crdtpubsub._protocol.engine.membership.doubts import Reason
from crdtpubsub._util.system import monotonic
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, joined
from tests.support.ports import free_port

pytestmark = pytest.mark.net


@pytest.fixture
def seed_address(monkeypatch):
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
