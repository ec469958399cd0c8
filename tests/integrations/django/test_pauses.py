"""The channel layer beside a process that is paused or hangs, and in a process that is new."""

import asyncio
import os
import re
import signal
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from crdtpubsub import Config, Node
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub._protocol.waits import remote_join
from crdtpubsub.django import ChannelLayer, local
from crdtpubsub.django.addressing import GROUP, READERS
from tests.integrations.asgi.direct import await_in_thread
from tests.integrations.django.helpers import (
    HELLO,
    got,
    joined,
    new_layer,
    server,
    wait_until_empty,
)
from tests.integrations.django.processes import SETUP, receive_until_text, uvicorn
from tests.integrations.django.running import WAIT_S, browser, next_text, running
from tests.integrations.gaps import signal_gap
from tests.integrations.pauses import paused, run_during_pause
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import until, wait_until
from tests.support.ports import free_port
from tests.support.processes.cluster import suspend
from tests.support.systems import suspends

pytestmark = [pytest.mark.net, pytest.mark.usefixtures("backend")]


@asynccontextmanager
async def new_process(**config: object) -> AsyncIterator[ChannelLayer]:
    """Yield a layer on a node that has just started."""
    async with Node(wait_for_peers=False) as node:
        yield new_layer(node=node, **config)  # type: ignore[arg-type]


async def connect_s(layer: ChannelLayer) -> float:
    """Do what a chat consumer does for a new connection, and return the time that it takes."""
    began_at = time.monotonic()
    channel = await joined(layer, "room")
    await layer.group_send("room", {"type": "said", "text": "hello"})
    assert channel in await layer.group_channels("room")
    return time.monotonic() - began_at


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
@suspends
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_hung_worker_delays_a_connection_by_less_than_a_second(is_new: bool) -> None:
    port, took_s = free_port(), list[float]()
    async with running(*uvicorn(port), quiet=False) as hung, browser(port) as (ann, _):
        while min(took_s, default=1) >= 1:  # a busy machine delays some attempts
            assert len(took_s) < 4, took_s
            async with Node() as other:
                await other.met(timeout=WAIT_S)
                layer = new_layer(node=other)
                await layer.group_channels("room")
                with paused(hung.pid):
                    async with new_process() as new:
                        took_s.append(await connect_s(new if is_new else layer))
                        os.kill(hung.pid, signal.SIGCONT)
                        assert await next_text(ann) == "hello"
    print(took_s)


@pytest.mark.nightly
@suspends
@async_test
async def test_stalled_server_gets_all_messages_in_order_after_it_was_declared_down() -> None:
    port, layer = free_port(), new_layer()
    async with running(*uvicorn(port), quiet=False) as stalled, browser(port) as (ann, _):
        (consumer,) = await layer.group_channels("room")
        await layer.group_send("room", {"type": "said", "text": "before"})
        assert await next_text(ann) == "before"
        sent = late = 0
        with paused(stalled.pid):
            while late < 3:
                late += not await layer.group_channels("room")
                await layer.group_send("room", {"type": "said", "text": sent})
                await layer.send(consumer, {"type": "said", "text": sent + 1})
                sent += 2
                await asyncio.sleep(0.25)
        assert [await next_text(ann) for _ in range(sent)] == [*range(sent)]


DISCARD = """
for number in range(50):
    say([number, "x" * 100_000])
async_to_sync(layer.group_discard)("room", consumer)
say(["later"])
async_to_sync(layer.send)(consumer, {"type": "said", "text": ["end"]})
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
@suspends
@async_test
async def test_group_discard_keeps_its_place_among_the_messages(is_new: bool) -> None:
    port, third = free_port(), new_layer()
    async with running(*uvicorn(port), paused=True) as worker, browser(port) as (ann, _):
        (consumer,) = await third.group_channels("room")
        start = "" if is_new else "async_to_sync(layer.group_channels)('room')"
        await run_during_pause(worker.pid, f"{SETUP}consumer = {consumer!r}\n{start}", DISCARD)
        texts = await receive_until_text(ann, ["end"])
        assert [text[0] for text in texts] == [*range(50), "end"]
        assert await wait_until_empty(third, "room")


@pytest.mark.slow
@pytest.mark.parametrize("send", ["none", "finished", "under way"])
@suspends
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_discard_waits_once_for_a_paused_worker(send: str) -> None:
    port, layer, third, took_s = free_port(), server(0), server(1), list[float]()
    async with running(*uvicorn(port), quiet=False) as worker:
        while min(took_s, default=1) >= 1.8 * SILENT_S:  # a busy machine delays some attempts
            assert len(took_s) < 4, took_s
            async with browser(port) as (ann, _), asyncio.TaskGroup() as tasks:
                (consumer,) = await third.group_channels("room")
                await layer.group_add("other", consumer)
                with paused(worker.pid):
                    began_at = time.monotonic()
                    if send != "none":
                        sending = layer.group_send("room", {"type": "said", "text": "earlier"})
                        await asyncio.wait(
                            [tasks.create_task(sending)], timeout=None if send == "finished" else 0
                        )
                    for group in ("room", "other"):
                        await layer.group_discard(group, consumer)
                    took_s.append(time.monotonic() - began_at)
                assert send == "none" or await next_text(ann) == "earlier"
                for group in ("room", "other"):
                    assert await wait_until_empty(third, group)


async def begin(call: Coroutine[None, None, None]) -> asyncio.Task[None]:
    """Start a call that has to wait for a paused worker, for longer than the other calls do."""
    task = asyncio.create_task(call)
    await asyncio.wait([task], timeout=1.5 * SILENT_S)
    assert not task.done()
    return task


@pytest.mark.slow
@pytest.mark.parametrize("adder", [0, 1], ids=["same process", "other process"])
@suspends
@async_test
async def test_group_add_after_an_unfinished_group_discard_holds(adder: int) -> None:
    port, layers = free_port(), [server(0), server(1)]
    async with running(*uvicorn(port), paused=True) as worker, browser(port) as (ann, _):
        for layer in layers:
            (consumer,) = await layer.group_channels("room")
        with paused(worker.pid):
            # The backlog lets the other process's invitation arrive before the removal.
            for _ in range(30):
                await layers[0].group_send("room", {"type": "said", "text": ["x" * 100_000]})
            await layers[0].group_discard("room", consumer)
            adding = await begin(layers[adder].group_add("room", consumer))
        await adding
        assert layers[0]._local is not None
        await layers[0]._local.node.flush(timeout=WAIT_S)
        await layers[0]._local.node.converged(timeout=WAIT_S)
        assert await layers[1].group_channels("room") == [consumer]
        await layers[1].group_send("room", {"type": "said", "text": ["end"]})
        assert len(await receive_until_text(ann, ["end"])) == 31


@pytest.mark.slow
@suspends
@async_test
async def test_group_add_waits_for_the_paused_worker_of_its_consumer() -> None:
    port, layer, third = free_port(), server(0), server(1)
    async with running(*uvicorn(port), paused=True) as worker, browser(port) as (ann, _):
        (consumer,) = await third.group_channels("room")
        await layer.group_channels("room")
        with paused(worker.pid):
            adding = await begin(layer.group_add("other", consumer))
        await adding
        await third.group_send("other", {"type": "said", "text": "first"})
        assert await next_text(ann) == "first"


@async_test
async def test_group_add_returns_if_the_consumer_leaves_before_the_caller_looks(caplog) -> None:
    layer, owner = server(0), server(1)
    consumer = await joined(owner, "room")
    assert await layer.group_channels("room") == [consumer]
    assert layer._local is not None
    assert owner._local is not None
    here, there = layer._local.scope, owner._local.scope
    with core_of(there.node).lock:
        adding = asyncio.create_task(layer.group_add("other", consumer))
        await until(lambda: core_of(here.node).dispatcher.questions.open)
    wait_until(lambda: here.count(GROUP + "other"))  # these block the loop of `adding`
    await_in_thread(owner.group_discard("other", consumer))
    wait_until(lambda: not here.count(GROUP + "other"))
    await asyncio.wait_for(adding, WAIT_S)
    assert "may not have joined" not in caplog.text


@async_test
async def test_group_add_warns_if_a_visible_worker_does_not_answer(caplog, monkeypatch) -> None:
    owner = server()
    consumer = await joined(owner, "room")
    monkeypatch.setattr(core_of(owner._local.node).performer.receiver, "_answer", lambda *_: None)
    async with Node(config=Config(resume_s=1)) as node:
        layer = new_layer(node=node)
        assert await layer.group_channels("room") == [consumer]
        await layer.group_add("other", consumer)
        assert await layer.group_channels("room") == [consumer]
    assert f"{consumer} may not have joined group other" in caplog.text


@async_test
async def test_group_add_warns_if_the_accepted_join_does_not_arrive(caplog) -> None:
    owner = server()
    consumer = await joined(owner, "room")
    async with Node(config=Config(owner_members_max=1)) as node:
        layer = new_layer(node=node)
        assert await layer.group_channels("room") == [consumer]
        await layer.group_add("other", consumer)
        assert await layer.group_channels("other") == []
    assert f"{consumer} may not have joined group other" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_add_warns_if_the_worker_is_hidden_before_its_accepted_join_arrives(
    caplog, monkeypatch
) -> None:
    monkeypatch.setattr(remote_join, "SILENT_S", WAIT_S)
    owner = server()
    consumer = await joined(owner, "room")
    async with Node(config=Config(owner_members_max=1, suspicion_max_mult=1)) as node:
        layer = new_layer(node=node)
        assert await layer.group_channels("room") == [consumer]
        adding = asyncio.create_task(layer.group_add("other", consumer))
        await until(lambda: owner._local.scope.count(GROUP + "other"))
        await until(lambda: not core_of(node).dispatcher.questions.open)
        with core_of(owner._local.node).lock:
            await adding
    assert f"{consumer} may not have joined group other" in caplog.text


@pytest.mark.nightly
@suspends
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_group_add_warns_once_the_worker_of_its_consumer_is_hidden(caplog) -> None:
    port, layer = free_port(), new_layer()
    async with running(*uvicorn(port), quiet=False) as worker, browser(port):
        (consumer,) = await layer.group_channels("room")
        with paused(worker.pid):
            await layer.group_add("other", consumer)
            assert await layer.group_channels("room") == []
    assert f"{consumer} may not have joined group other" in caplog.text


@pytest.mark.slow
@suspends
@async_test
async def test_group_discard_after_an_unfinished_group_add_holds() -> None:
    port, layer, third = free_port(), server(0), server(1)
    async with running(*uvicorn(port), paused=True) as worker, browser(port) as (ann, _):
        (consumer,) = await third.group_channels("room")
        await layer.group_channels("room")
        with paused(worker.pid):
            adding = await begin(layer.group_add("secret", consumer))
            await layer.group_discard("secret", consumer)
        await adding
        await layer.send(consumer, {"type": "said", "text": "resumed"})
        assert await next_text(ann) == "resumed"
        await layer.group_send("secret", {"type": "said", "text": "leaked"})
        await layer.send(consumer, {"type": "said", "text": "end"})
        assert await next_text(ann) == "end"
        assert await wait_until_empty(third, "secret")


@pytest.mark.slow
@suspends
@async_test
async def test_group_add_in_a_new_process_waits_for_a_paused_worker() -> None:
    port, third = free_port(), new_layer()
    async with running(*uvicorn(port), paused=True) as worker, browser(port):
        (consumer,) = await third.group_channels("room")
        story = f"async_to_sync(layer.group_add)('other', {consumer!r})"
        await run_during_pause(worker.pid, SETUP, story)
        assert await third.group_channels("other") == [consumer]


@pytest.mark.slow
@suspends
@async_test
async def test_group_add_warns_if_the_pause_outlasts_its_wait(caplog, monkeypatch) -> None:
    monkeypatch.setattr(local, "answers_due_within_s", lambda _: 0.1)
    port, third = free_port(), new_layer()
    async with running(*uvicorn(port), paused=True) as worker, browser(port):
        (consumer,) = await third.group_channels("room")
        with paused(worker.pid):
            async with new_process() as new:
                await new.group_add("other", consumer)
    assert f"{consumer} may not have joined group other" in caplog.text


WORKER = """
async_to_sync(layer.receive)("jobs")
"""


@pytest.mark.slow
@pytest.mark.parametrize("call", ["job", "consumer", "group"])
@suspends
@async_test
async def test_loss_to_a_worker_that_is_killed_during_a_pause_is_logged(call: str, caplog) -> None:
    port, layer = free_port(), new_layer()
    async with (
        running(*uvicorn(port), quiet=False) as web,
        running("-c", SETUP + WORKER, quiet=False) as worker,
        browser(port),
    ):
        (consumer,) = await layer.group_channels("room")
        assert layer._local is not None
        await layer._local.scope.wait_for(READERS + "jobs", timeout=WAIT_S)
        suspend((victim := worker if call == "job" else web).pid)
        if call == "group":
            await layer.group_send("room", HELLO)
        else:
            await layer.send("jobs" if call == "job" else consumer, HELLO)
        victim.kill()
        if call == "job":  # the next worker gets it, and cannot tell whether it has run
            receiving = asyncio.create_task(layer.receive("jobs"))
            await until(lambda: "dropped messages to channel 'jobs'" in caplog.text)
            assert receiving.cancel()
        else:
            await until(lambda: re.search(r"1 message\(s\) for .* may be lost", caplog.text))


@async_test
async def test_first_group_send_reaches_a_normal_channel_while_members_are_loading() -> None:
    worker = server()
    await worker.send("jobs", HELLO)
    await worker.receive("jobs")
    await worker.group_add("room", "jobs")
    assert worker._local is not None
    async with worker._local.scope.client(max_pending=0) as many:
        await worker._local.scope.join_many((f"other.{n}", many) for n in range(10_000))
        async with new_process() as command:
            await command.group_send("room", HELLO)
        assert await got(worker, "jobs") == HELLO


@async_test
async def test_gaps_are_logged_once_for_all_consumers(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local, "SWEEP_S", 0.01)
    layer = server(capacity=1)
    for _ in range(3):
        await joined(layer, "room")
        await layer.group_send("room", HELLO)  # a full inbox is no gap
    here = layer._local
    assert here is not None
    monkeypatch.setattr(here, "_sweep", sweep := Mock(wraps=here._sweep))

    async def two_sweeps() -> None:
        before = sweep.call_count
        await until(lambda: sweep.call_count >= before + 3)  # the first may be under way

    await two_sweeps()
    assert "missed" not in caplog.text
    for _ in range(3):
        signal_gap(here.node)
        await two_sweeps()
    levels = [record.levelname for record in caplog.records if "missed" in record.getMessage()]
    assert levels == ["WARNING"]
