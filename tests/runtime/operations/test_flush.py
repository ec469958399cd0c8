"""What `flush`, `drain` and `close` wait for."""

import asyncio

from crdtpubsub import Config, Node
from crdtpubsub._protocol.delivery.buffers import sender
from crdtpubsub._protocol.engine.messaging import accounting
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import open_questions, runtime_of
from tests.support.nodes import WAIT_S, joined, nodes, until


@async_test
async def test_flush_and_drain_do_not_wait_for_an_unanswered_request() -> None:
    async with nodes(2) as (here, there):
        await joined(there, "ann", "room")
        await here.wait_for("room", timeout=WAIT_S)
        async with stalled(there):
            asking = asyncio.create_task(here.request("room", 1, timeout=WAIT_S))
            await until(lambda: open_questions(here))
            flush = runtime_of(here).begin_flush()
            assert flush.is_settled()
            assert flush.end() == {}
            asking.cancel()


@async_test
async def test_close_asks_newly_discovered_peers_to_acknowledge(monkeypatch, caplog) -> None:
    # No timer produces the acknowledgement, so `close` has to ask for it.
    monkeypatch.setattr(accounting, "ACK_LATEST_S", 3600)
    monkeypatch.setattr(sender, "OVERDUE_S", 3600)
    config = Config(probe_interval_s=60, forget_after_s=10_000)
    async with (
        Node(config=config, wait_for_peers=False) as there,
        there.subscribe("room") as messages,
    ):
        async with stalled(there):
            script = Node(config=config, wait_for_peers=False)
            await script.start()
            script.publish_nowait("room", 1)
            closing = asyncio.create_task(script.close())
            await until(lambda: runtime_of(script).status.closing)
        await closing
        assert (await messages.get(timeout=WAIT_S)).data == 1
    assert "dropped messages" not in caplog.text
