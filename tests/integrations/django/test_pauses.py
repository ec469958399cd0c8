"""The channel layer beside a web worker that is paused."""

import asyncio
import re
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import pytest
from channels.exceptions import ChannelFull
from websockets.asyncio.client import ClientConnection

from crdtpubsub import Node
from crdtpubsub._api.for_integrations import joining
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub.django import local
from tests.integrations.django.helpers import (
    HELLO,
    joined,
    new_layer,
    node_of,
    server,
    wait_until_empty,
)
from tests.integrations.django.processes import SETUP, receive_until_text, uvicorn
from tests.integrations.django.running import WAIT_S, browser, next_text, running
from tests.integrations.pauses import paused, run_during_pause
from tests.support.coroutines import async_test
from tests.support.faults import never_skip_peers
from tests.support.nodes import PATIENT, until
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


@pytest.mark.parametrize("is_new", [False, True])
@async_test
async def test_new_connection_does_not_wait_until_a_hung_worker_is_down(is_new):
    async with AsyncExitStack() as stack:
        layer = new_layer(node=await stack.enter_async_context(Node(config=PATIENT)))
        worker = await stack.enter_async_context(web_worker(layer, quiet=False))
        with paused(worker.process.pid):
            if is_new:
                node = Node(config=PATIENT, wait_for_peers=False)
                layer = new_layer(node=await stack.enter_async_context(node))
            async with asyncio.timeout(WAIT_S / 6):
                channel = await joined(layer, "room")
                await layer.group_send("room", said("hello"))
                assert channel in await layer.group_channels("room")
        assert await next_text(worker.browser) == "hello"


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


@pytest.mark.parametrize("call", ["send", "group_send"])
@async_test
async def test_loss_to_a_worker_that_is_killed_during_a_pause_is_logged(call, caplog):
    async with web_worker(layer := server(), quiet=False) as worker:
        suspend(worker.process.pid)
        await getattr(layer, call)(worker.consumer if call == "send" else "room", HELLO)
        worker.process.kill()
        await until(lambda: re.search(r"1 message\(s\) for .* may be lost", caplog.text))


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


@pytest.mark.parametrize("first_call", ["group_discard", "group_send"])
@async_test
async def test_group_discard_does_not_wait_again_for_a_paused_worker(first_call, monkeypatch):
    async with Node(config=PATIENT) as node:
        layer, third = new_layer(node=node), server()
        async with web_worker(layer, third, quiet=False) as worker:
            await layer.group_add("other", worker.consumer)
            with paused(worker.process.pid):
                if first_call == "group_send":
                    await layer.group_send("room", said("earlier"))
                else:
                    await layer.group_discard("room", worker.consumer)
                never_skip_peers(monkeypatch)  # a second wait would not end
                monkeypatch.setattr(joining, "SILENT_S", WAIT_S)
                async with asyncio.timeout(WAIT_S / 2):
                    for group in ("room", "other"):
                        await layer.group_discard(group, worker.consumer)
            assert first_call != "group_send" or await next_text(worker.browser) == "earlier"
            for group in ("room", "other"):
                await wait_until_empty(third, group)


# ---------------------------------------------------------------- group_add


@async_test
async def test_group_add_waits_for_a_paused_worker_and_a_later_group_discard_holds():
    async with web_worker(layer := server(0), third := server(1)) as worker:
        with paused(worker.process.pid):
            calls = [begin(layer.group_add(x, worker.consumer)) for x in ("public", "secret")]
            adding = await asyncio.gather(*calls)
            await layer.group_discard("secret", worker.consumer)
        await asyncio.gather(*adding)
        await third.group_send("public", said("first"))
        assert await next_text(worker.browser) == "first"
        await layer.send(worker.consumer, said("resumed"))
        assert await next_text(worker.browser) == "resumed"
        await layer.group_send("secret", said("leaked"))
        await layer.send(worker.consumer, said("end"))
        assert await next_text(worker.browser) == "end"
        await wait_until_empty(third, "secret")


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


@async_test
async def test_group_add_in_a_new_process_warns_if_the_pause_outlasts_its_wait(caplog, monkeypatch):
    monkeypatch.setattr(local, "answers_due_within_s", lambda _: 0.1)
    async with web_worker(server()) as worker:
        with paused(worker.process.pid):
            async with Node(wait_for_peers=False) as node:
                await new_layer(node=node).group_add("other", worker.consumer)
    assert f"{worker.consumer} may not have joined group other" in caplog.text


@pytest.mark.nightly
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_add_warns_once_the_worker_of_its_consumer_is_hidden(caplog):
    async with web_worker(layer := server(), quiet=False) as worker:
        with paused(worker.process.pid):
            await layer.group_add("other", worker.consumer)
            assert await layer.group_channels("room") == []
    assert f"{worker.consumer} may not have joined group other" in caplog.text
