"""The channel layer passes on the backpressure of its node."""

import asyncio

import pytest

pytest.importorskip("channels")

from crdtpubsub.django import ChannelLayer
from tests.contract.messages.buffers import COUNT, call_in_turn, in_line, pair
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, until

pytestmark = pytest.mark.net


@async_test
async def test_group_send_waits_at_a_full_buffer():
    async with pair() as (line, here, there, _):
        server, sender = [ChannelLayer(node=node, secret_key="k") for node in (there, here)]
        channel = await server.new_channel()
        await server.group_add("room", channel)
        assert await sender.group_channels("room") == [channel]
        line.silence()
        burst = asyncio.create_task(
            call_in_turn(lambda data: sender.group_send("room", {"type": "tick", "data": data}))
        )
        await until(lambda: in_line(here))
        await asyncio.wait([burst], timeout=0.3)
        assert in_line(here) == 1
        line.mend()
        await burst
        async with asyncio.timeout(WAIT_S):
            received = [await server.receive(channel) for _ in range(COUNT)]
        assert [event["data"][0] for event in received] == [*range(COUNT)]
