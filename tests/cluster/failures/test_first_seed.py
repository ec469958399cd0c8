"""A seed on a routable address waits for a distant cluster, but its short calls still work."""

import pytest

from crdtpubsub import Node
from crdtpubsub.engine.membership import discovery
from crdtpubsub.engine.membership.doubts import Reason
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, joined
from tests.support.ports import free_port

pytestmark = pytest.mark.net


@async_test
async def test_calls_whose_timeout_is_shorter_than_the_wait_ignore_it(monkeypatch):
    monkeypatch.setattr(discovery, "is_local", lambda _endpoint: False)
    monkeypatch.setattr(discovery, "RETURN_FROM_AFAR_S", 10 * WAIT_S)
    address = f"tcp://127.0.0.1:{free_port()}"
    async with Node(address, seeds=[address]) as seed:
        await joined(seed, "worker", "jobs")
        assert (await seed.publish("jobs", 1, confirm=WAIT_S)).complete
        assert (await seed.publish("jobs", 2, key="k", confirm=WAIT_S)).complete
        await seed.synced(timeout=WAIT_S)
        await seed.flush(timeout=WAIT_S)
        assert core_of(seed).engine.unknown("default").awaited == [Reason.RETURNING_FROM_AFAR.value]
        core_of(seed).status.close_max_s = 0  # `close` would wait too
