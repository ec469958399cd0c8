"""The channel layer beside a web worker that is paused."""

import asyncio
import re
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest
from channels.exceptions import ChannelFull
from websockets.asyncio.client import ClientConnection

from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from tests.integrations.django.helpers import (
    HELLO,
    joined,
    node_of,
    server,
    wait_until_empty,
)
from tests.integrations.django.processes import SETUP, receive_until_text, uvicorn
from tests.integrations.django.running import WAIT_S, browser, running
from tests.integrations.pauses import paused, run_during_pause
from tests.support.coroutines import async_test
from tests.support.nodes import until
from tests.support.ports import free_port
from tests.support.processes.cluster import suspend
from tests.support.systems import suspends

pytestmark = [pytest.mark.net, pytest.mark.slow, suspends]


class Worker(NamedTuple):
    process: asyncio.subprocess.Process
    browser: ClientConnection
    consumer: str  # the channel of that browser, which is in "room"


@asynccontextmanager
async def web_worker(*layers, quiet=True):
    """Start a server with one browser, whose consumer these layers know."""
    port = free_port()
    async with (
        running(*uvicorn(port), paused=True, quiet=quiet) as process,
        browser(port) as (socket, _),
    ):
        for layer in layers:
            (consumer,) = await layer.group_channels("room")
        yield Worker(process, socket, consumer)


def said(text):
    return {"type": "said", "text": text}


async def begin(call):
    """Start a call that has to wait for a paused worker, for longer than the other calls do."""
    task = asyncio.create_task(call)
    await asyncio.wait([task], timeout=1.5 * SILENT_S)
    assert not task.done()
    return task


@pytest.mark.parametrize("call", ["send", "group_send"])
@async_test
async def test_loss_to_a_worker_that_is_killed_during_a_pause_is_logged(call, caplog):
    async with web_worker(layer := server(), quiet=False) as worker:
        suspend(worker.process.pid)
        await getattr(layer, call)(worker.consumer if call == "send" else "room", HELLO)
        worker.process.kill()
        await until(lambda: re.search(r"1 message\(s\) for .* may be lost", caplog.text))


@async_test
async def test_hung_worker_leaves_the_capacity_of_others_intact():
    sender, healthy = server(0), server(1, capacity=1)
    async with web_worker(sender, healthy) as worker:
        channel = await joined(healthy, "room")
        await healthy.send("jobs", HELLO)
        await healthy.receive("jobs")
        await sender.send("jobs", HELLO)
        with paused(worker.process.pid):
            await sender.group_send("room", said("hello"))
            for full in (channel, "jobs"):
                with pytest.raises(ChannelFull):
                    await sender.send(full, HELLO)


# ---------------------------------------------------------------- group_discard

DISCARD = """
for number in range(50):
    say([number, "x" * 100_000])
async_to_sync(layer.group_discard)("room", consumer)
say(["later"])
async_to_sync(layer.send)(consumer, {"type": "said", "text": ["end"]})
"""


@pytest.mark.parametrize("is_new", [False, True])
@async_test
async def test_group_discard_keeps_its_place_among_the_messages(is_new):
    async with web_worker(third := server()) as worker:
        setup = f"{SETUP}consumer = {worker.consumer!r}\n"
        setup += "" if is_new else "async_to_sync(layer.group_channels)('room')"
        await run_during_pause(worker.process.pid, setup, DISCARD)
        texts = await receive_until_text(worker.browser, ["end"])
        assert [text[0] for text in texts] == [*range(50), "end"]
        await wait_until_empty(third, "room")


# ---------------------------------------------------------------- group_add


@pytest.mark.parametrize("adder", [0, 1], ids=["same process", "other process"])
@async_test
async def test_group_add_after_an_unfinished_group_discard_holds(adder):
    layers = [server(0), server(1)]
    async with web_worker(*layers) as worker:
        with paused(worker.process.pid):
            # The backlog lets the other process's invitation arrive before the removal.
            for _ in range(30):
                await layers[0].group_send("room", said(["x" * 100_000]))
            await layers[0].group_discard("room", worker.consumer)
            adding = await begin(layers[adder].group_add("room", worker.consumer))
        await adding
        remover = await node_of(0)
        await remover.flush(timeout=WAIT_S)
        await remover.converged(timeout=WAIT_S)
        assert await layers[1].group_channels("room") == [worker.consumer]
        await layers[1].group_send("room", said(["end"]))
        assert len(await receive_until_text(worker.browser, ["end"])) == 31


@async_test
async def test_group_add_in_a_new_process_waits_for_a_paused_worker():
    async with web_worker(third := server()) as worker:
        story = f"async_to_sync(layer.group_add)('other', {worker.consumer!r})"
        await run_during_pause(worker.process.pid, SETUP, story)
        assert await third.group_channels("other") == [worker.consumer]
