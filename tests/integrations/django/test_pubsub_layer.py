"""Where `PubSubChannelLayer` differs. The tests with `both_layers` cover it too."""

import asyncio
import subprocess
import sys

import pytest
from channels.exceptions import InvalidChannelLayerError

from crdtpubsub.django import PubSubChannelLayer, peers
from tests.integrations.django.helpers import HELLO, got, joined
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, nodes
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net


def test_send_has_larger_defaults_and_errors_name_the_layer():
    layer = PubSubChannelLayer()
    assert (layer.capacity, layer.expiry) == (100_000, 3600)
    assert repr(layer) == "PubSubChannelLayer(prefix='asgi')"
    with pytest.raises(InvalidChannelLayerError, match="PubSubChannelLayer must not contain"):
        PubSubChannelLayer(hosts=[])


@async_test
async def test_only_a_process_with_an_open_channel_does_not_wait(monkeypatch):
    monkeypatch.setattr(peers, "SEND_S", WAIT_S)
    async with nodes(2, config=PATIENT) as made:
        sender, receiver = [PubSubChannelLayer(node=node) for node in made]
        consumer = await joined(receiver, "room")
        await sender.group_channels("room")

        async def waits():
            with io_thread_busy(made[1]):
                sending = asyncio.create_task(sender.group_send("room", HELLO))
                done, _ = await asyncio.wait([sending], timeout=0.5)
            await sending
            assert await got(receiver, consumer) == HELLO
            return not done

        assert await waits()
        await sender.group_add("workers", "jobs")
        reader = asyncio.create_task(sender.receive("jobs"))
        assert await waits()
        reader.cancel()
        await sender.new_channel()
        with io_thread_busy(made[1]):
            await asyncio.wait_for(sender.group_send("room", HELLO), WAIT_S / 2)
        assert await got(receiver, consumer) == HELLO
        await sender.close()
        assert await waits()


@pytest.mark.parametrize(
    "start",
    [
        "main()",
        pytest.param(
            "multiprocessing.get_context('fork').Process(target=main).start()",
            marks=needs_unix("fork"),
        ),
    ],
)
def test_overflow_just_before_the_exit_is_logged(start):
    program = f"""if True:
        import asyncio, multiprocessing
        from crdtpubsub.django import PubSubChannelLayer

        async def overflow(layer):
            await layer.group_add("room", await layer.new_channel())
            for _ in range(3):
                await layer.group_send("room", dict())

        def main():
            asyncio.run(overflow(layer))

        layer = PubSubChannelLayer(capacity=2)
        {start}
    """
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert ran.stderr.count("group_send skips") == 1
