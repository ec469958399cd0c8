"""Where `PubSubChannelLayer` differs. The tests with `both_layers` cover it too."""

import asyncio
import json
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from channels.exceptions import InvalidChannelLayerError

from crdtpubsub.django import ChannelLayer, PubSubChannelLayer, local, peers
from tests.integrations.django.helpers import (
    HELLO,
    assert_queue_empty,
    got,
    joined,
    numbers,
)
from tests.integrations.django.processes import uvicorn
from tests.integrations.django.running import browser, next_text, running
from tests.support.backlogs import unacknowledging
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.nodes import PATIENT, WAIT_S, nodes, until
from tests.support.ports import free_port
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net

MEGABYTE = {"data": bytes(1_000_000)}


@pytest.fixture
def _in_servers(monkeypatch):
    monkeypatch.setenv("TEST_LAYER", "PubSubChannelLayer")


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


@pytest.mark.parametrize("receiver_type", [ChannelLayer, PubSubChannelLayer])
@async_test
async def test_send_and_group_discard_keep_their_place_in_a_backlog(receiver_type):
    async with nodes(3, config=PATIENT) as made:
        sender, third = PubSubChannelLayer(node=made[0]), PubSubChannelLayer(node=made[1])
        receiver = receiver_type(node=made[2])
        await sender.new_channel()
        await joined(third, "lobby")  # its gossip is a second route for the removal
        consumer = await joined(receiver, "room")
        with unacknowledging(made[2]):
            for number in range(40):
                await sender.group_send("room", {"number": number, "data": bytes(20_000)})
            await until(lambda: made[0].stats().counters["outbox_bytes"])
            await asyncio.gather(
                sender.send(consumer, {"number": 40}), sender.group_send("room", {"number": 41})
            )
            discarding = asyncio.create_task(sender.group_discard("room", consumer))
            await asyncio.wait([discarding], timeout=1)
        await discarding
        await sender.group_send("room", {"number": "after the discard"})
        assert await numbers(receiver, consumer, 42) == [*range(42)]
        await sender.send(consumer, {"number": "last"})
        assert await numbers(receiver, consumer, 1) == ["last"]


@async_test
async def test_group_send_waits_while_the_send_buffer_is_full():
    config = replace(PATIENT, publish_stall_s=WAIT_S)
    async with nodes(2, config=config) as made:
        sender, receiver = [PubSubChannelLayer(node=node) for node in made]
        await sender.new_channel()
        consumer, count = await joined(receiver, "room"), 3 * config.outbox_bytes_max // 10**6

        async def stream():
            for number in range(count):
                await sender.group_send("room", {"number": number, **MEGABYTE})

        reading = asyncio.create_task(numbers(receiver, consumer, count))
        with unacknowledging(made[1]):
            streaming = asyncio.create_task(stream())
            await until(lambda: made[0].stats().counters["outbox_bytes"] > 10**6)
            assert not (await asyncio.wait([streaming], timeout=0.5))[0]
        await streaming
        assert await reading == [*range(count)]


@async_test
async def test_queue_is_full_at_64_mib_and_its_process_logs_that(caplog, monkeypatch):
    monkeypatch.setattr(local, "SWEEP_S", 0.01)
    async with nodes(2) as made:
        owner, sender = [PubSubChannelLayer(node=node) for node in made]
        await sender.new_channel()
        consumer = await joined(owner, "room")
        for number in range(70):
            await sender.group_send("room", {"number": number, **MEGABYTE})
        await made[1].flush(timeout=WAIT_S)
        await until(lambda: caplog.records)
        assert await numbers(owner, consumer, 67) == [*range(67)]
        await assert_queue_empty(owner, consumer)
    [record] = caplog.records
    assert (record.crdtpubsub_kind, record.crdtpubsub_node) == ("channel_full", made[0].name)
    assert "64 MiB or 524,288 unread messages; send less" in record.getMessage()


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


@pytest.mark.nightly
@needs_unix("workers that share a port")
@pytest.mark.usefixtures("_in_servers")
@async_test
async def test_consumer_streams_to_its_own_group_on_two_uvicorn_workers():
    port, count = free_port(), 5000
    async with running(*uvicorn(port, "--workers", "2"), strict=False), AsyncExitStack() as stack:
        by_worker = {}
        async with asyncio.timeout(WAIT_S):
            while len(by_worker) < 2:
                socket, pid = await stack.enter_async_context(browser(port))
                if by_worker.setdefault(pid, socket) is not socket:
                    await socket.close()

        async def read(socket):
            return [await next_text(socket) for _ in range(count)]

        for socket in by_worker.values():
            await socket.send(json.dumps({"chunks": count}))
            assert await asyncio.gather(*map(read, by_worker.values())) == [[*range(count)]] * 2


@pytest.mark.slow
@needs_unix("SIGTERM")
@pytest.mark.usefixtures("_in_servers")
@async_test
async def test_messages_of_disconnect_survive_a_graceful_stop_of_uvicorn():
    one, other = free_port(), free_port()
    async with running(*uvicorn(one)), browser(one) as (ann, _):
        async with running(*uvicorn(other)) as stopped, browser(other, "?polite"):
            stopped.send_signal(signal.SIGTERM)
            await stopped.wait()
        assert await next_text(ann) == "goodbye"
