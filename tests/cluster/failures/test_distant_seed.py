"""A new node's publishers wait for the handshake with a distant seed, and lose no message."""

import pytest

from crdtpubsub import Config, Node
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port

pytestmark = [pytest.mark.net, pytest.mark.slow]


@async_test
async def test_first_burst_may_exceed_the_replay_log(caplog):
    config = Config(outbox_bytes_max=2 * 2**20, payload_bytes_max=2**20)
    port = free_port()
    async with (
        Line(port, round_trip_s=0.3) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint) as seed,
        seed.subscribe("news") as news,
        Node(
            "tcp://127.0.0.1:*", seeds=[line.endpoint], config=config, wait_for_peers=False
        ) as script,
    ):
        for number in range(40):
            await script.publish("news", [number, bytes(100_000)])
        numbers = [(await news.get(timeout=WAIT_S)).data[0] for _ in range(40)]
    assert numbers == list(range(40))
    assert caplog.messages == []
