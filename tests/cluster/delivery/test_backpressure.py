"""Callers at a full send buffer, and messages in flight, on a line that the test can silence."""

import asyncio
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import product

import pytest

from crdtpubsub import Node, Outcome, QueueFullError, SyncNode, UnreachableError
from tests.support.coroutines import async_test
from tests.support.faults import shorten_absent_wait, silence
from tests.support.internals import core_of
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nothing_before, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net

SMALL = replace(
    PATIENT,
    outbox_bytes_max=2**18,
    outbox_high_water_bytes=2**16,
    link_credit_bytes=2**18,
    publish_stall_s=60,
)
"""A silenced peer counts as slow, not as stalled."""
COUNT, PADDING = 30, bytes(100_000)
ANY_PORT = "tcp://127.0.0.1:*"


@asynccontextmanager
async def behind_a_line(bytes_per_s=None):
    port = free_port()
    async with (
        Line(port, bytes_per_s) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint, config=PATIENT) as there,
    ):
        yield line, there


@asynccontextmanager
async def pair(bytes_per_s=None, **config):
    async with (
        behind_a_line(bytes_per_s) as (line, there),
        Node(ANY_PORT, seeds=[line.endpoint], config=replace(SMALL, **config)) as here,
    ):
        reader = await joined(there, "reader", "room")
        await reader.join("jobs", queue="workers")
        await here.wait_for("jobs", timeout=WAIT_S)
        await here.met(timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)
        try:
            yield line, here, there, reader
        finally:
            line.mend()


@asynccontextmanager
async def blocking_node(line):
    """The line runs in this event loop, so each call needs a thread."""
    node = SyncNode(ANY_PORT, seeds=[line.endpoint], config=SMALL)
    with ThreadPoolExecutor(COUNT) as threads:
        await asyncio.to_thread(node.start)
        try:
            await asyncio.to_thread(node.met, timeout=WAIT_S)
            await asyncio.to_thread(node.converged, timeout=WAIT_S)
            yield node, lambda *call: asyncio.wrap_future(threads.submit(*call))
        finally:
            line.mend()
            await asyncio.to_thread(node.close)


def in_line(node):
    return node.stats().counters.get("waited_in_line", 0)


async def flood(node):
    calls = [asyncio.create_task(node.publish("room", [n, PADDING])) for n in range(COUNT)]
    await until(lambda: in_line(node))
    return calls


async def numbers(reader, count=COUNT):
    return [(await message(reader)).data[0] for _ in range(count)]


@pytest.mark.slow
@async_test
async def test_gathered_calls_of_all_kinds_wait_while_the_peer_makes_progress():
    async with pair(2_000_000, publish_stall_s=1, publish_wait_max_s=0.1) as (_, here, _, reader):
        kinds = [
            lambda data: here.publish("room", data),
            lambda data: here.publish("jobs", data),
            lambda data: here.publish("jobs", data, key=1),
            lambda data: here.publish("room", data, confirm=60),
            lambda data: here.send(reader.address, data),
        ]
        receipts = await asyncio.gather(*[kinds[n % 5]([n, PADDING]) for n in range(COUNT)])
        assert [receipt.members for receipt in receipts] == [1] * COUNT
        # Jobs do not stand in the line: they wait at their owner, in an order of their own.
        received = await numbers(reader)
        jobs = [n for n in range(COUNT) if n % 5 in (1, 2)]
        assert [n for n in received if n in jobs] == jobs
        assert [n for n in received if n not in jobs] == [n for n in range(COUNT) if n not in jobs]
        assert in_line(here)


@async_test
async def test_threads_wait_their_turn():
    async with behind_a_line() as (line, there), blocking_node(line) as (node, in_thread):
        reader = await joined(there, "reader", "room")
        line.silence()
        calls = [in_thread(node.publish, "room", [n, PADDING]) for n in range(COUNT)]
        await until(lambda: in_line(node) > COUNT // 2)
        assert sum(not call.done() for call in calls) > COUNT // 2
        line.mend()
        assert [receipt.members for receipt in await asyncio.gather(*calls)] == [1] * COUNT
        assert sorted(await numbers(reader)) == [*range(COUNT)]


@async_test
async def test_other_peers_do_not_wait_for_a_full_one():
    async with pair() as (line, here, _, slow), Node(ANY_PORT, seeds=[here.endpoint]) as third:
        fast = await joined(third, "fast", "room")
        await here.wait_for("room", 2, timeout=WAIT_S)
        line.silence()
        calls = await flood(here)
        assert await numbers(fast) == [*range(COUNT)]
        assert not calls[-1].done()
        line.mend()
        assert [receipt.members for receipt in await asyncio.gather(*calls)] == [2] * COUNT
        assert await numbers(slow) == [*range(COUNT)]


@async_test
async def test_cancelled_publish_is_queued_if_there_was_room():
    async with pair() as (line, here, there, _):
        gaps = []
        reader = there.client(on_gap=lambda: gaps.append(1))
        await reader.join("room", wait="all")
        line.silence()
        calls = await flood(here)
        assert not calls[1].done()
        calls[1].cancel()
        calls[-2].cancel()
        await asyncio.wait([calls[1], calls[-2]])
        line.mend()
        await asyncio.wait(calls)
        assert await numbers(reader, COUNT - 2) == [*range(COUNT - 2)]
        assert not gaps
        assert await numbers(reader, 1) == [COUNT - 1]
        assert gaps


@async_test
async def test_wait_ends_at_the_timeout_of_the_call_or_at_resume_s():
    async with pair(resume_s=1) as (line, here, there, reader):
        line.silence()
        calls = await flood(here)
        receipt = await here.publish("room", "confirmed", confirm=0.05)
        assert receipt.owners == {there.id: Outcome.REFUSED_LAGGING}
        with pytest.raises((TimeoutError, UnreachableError)):
            await here.request("room", "request", timeout=0.05)
        receipts = await asyncio.gather(*calls)
        assert receipts[-1].owners == {there.id: Outcome.REFUSED_LAGGING}
        line.mend()
        queued = [n for n, receipt in enumerate(receipts) if receipt.members]
        assert await numbers(reader, len(queued)) == queued
        await nothing_before(reader, here)


@async_test
async def test_visible_peer_that_takes_nothing_costs_one_wait():
    async with pair(publish_stall_s=0.05, resume_s=1) as (line, here, there, _):
        line.silence()
        began = time.monotonic()
        await asyncio.gather(*await flood(here))
        assert time.monotonic() - began >= 1
        waited = in_line(here)
        for _ in range(COUNT):
            receipt = await here.publish("room", PADDING)
        assert in_line(here) == waited
        assert receipt.owners == {there.id: Outcome.REFUSED_LAGGING}
        with pytest.raises(QueueFullError):
            await here.request("room", PADDING, timeout=WAIT_S)


async def call_in_turn(call):
    for number in range(COUNT):
        await call([number, PADDING])


PAUSED_CALLS = {
    "publish": lambda scope, _: partial(scope.publish, "chat"),
    "key": lambda scope, _: partial(scope.publish, "chat", key=1),
    "send": lambda scope, reader: partial(scope.send, reader.address),
    "confirmed": lambda scope, _: partial(scope.publish, "chat", confirm=60),
}


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(
    ("kind", "pause"),
    [
        *product(["publish", "key", "send"], ["stalled", "hidden", "broken link"]),
        ("confirmed", "hidden"),
    ],
)
@async_test
async def test_burst_waits_through_a_pause(kind, pause, sharded):
    async with pair(publish_stall_s=0.02) as (line, here, there, _):
        scope, gaps = here.scope("app", sharded=sharded), []
        reader = there.scope("app", sharded=sharded).client(on_gap=lambda: gaps.append(1))
        await reader.join("chat", wait="all")
        await scope.wait_for("chat", timeout=WAIT_S)
        await scope.publish("chat", [-1], confirm=WAIT_S)
        await here.converged(timeout=WAIT_S)
        line.silence()
        if pause == "hidden":
            silence(here, there.id)
        burst = asyncio.create_task(call_in_turn(PAUSED_CALLS[kind](scope, reader)))
        await until(lambda: in_line(here))
        if pause == "broken link":
            await line.drop()
        await call_in_turn(partial(here.publish, "no member there"))
        assert not burst.done()
        line.mend()
        await burst
        assert await numbers(reader, COUNT + 1) == [*range(-1, COUNT)]
        assert pause == "hidden" or not gaps  # a peer that was marked as down always gets one


@async_test
async def test_peer_that_stays_down_costs_one_wait(monkeypatch):
    shorten_absent_wait(monkeypatch, 0.5)
    async with pair() as (line, here, there, reader):
        line.silence()
        silence(here, there.id)
        await asyncio.gather(*await flood(here))
        waited = in_line(here)
        await call_in_turn(partial(here.publish, "room"))
        assert in_line(here) == waited
        assert here.stats().counters["outboxes_bytes"] <= SMALL.outbox_bytes_max
        line.mend()
        assert await numbers(reader, 2) == [COUNT - 2, COUNT - 1]


@async_test
async def test_confirmed_message_reports_a_copy_that_found_no_room_in_time():
    async with pair() as (line, here, there, _):
        line.silence()
        silence(here, there.id)
        calls = await flood(here)
        receipt = await here.publish("room", "late", confirm=0.05)
        assert (receipt.complete, receipt.held) == (False, ())
        line.mend()
        await asyncio.gather(*calls)


@async_test
async def test_wait_ends_when_the_peer_closes():
    async with pair() as (line, here, there, _):
        line.silence()
        calls = await flood(here)
        await there.close()
        async with asyncio.timeout(WAIT_S):
            receipts = await asyncio.gather(*calls)
        assert receipts[-1].owners[there.id].refused


@async_test
async def test_starting_node_waits_at_a_full_replay_log():
    config = replace(SMALL, publish_stall_s=0.02)
    async with behind_a_line() as (line, there):
        reader = await joined(there, "reader", "room")
        line.silence()
        async with Node(
            ANY_PORT, seeds=[line.endpoint], config=config, wait_for_peers=False
        ) as new:
            sender = core_of(new).sender
            await until(sender.is_replay_awaited)
            burst = asyncio.create_task(call_in_turn(partial(new.publish, "room")))
            await until(lambda: sender.replay.overflows)
            calls = [asyncio.create_task(new.publish("room", [-1, PADDING])) for _ in range(9)]
            await until(lambda: sender.replay.publications == 3 + len(calls))
            assert not any(call.done() for call in (burst, *calls))
            line.mend()
            await asyncio.gather(burst, *calls)
            assert await numbers(reader, COUNT + 9) == [0, 1, 2, *[-1] * 9, *range(3, COUNT)]


@async_test
async def test_django_group_send_waits_at_a_full_buffer():
    pytest.importorskip("channels")
    from crdtpubsub.django import ChannelLayer  # noqa: PLC0415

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


@async_test
async def test_two_peers_with_full_buffers_answer_each_other():
    async with (
        Node(ANY_PORT, config=SMALL) as one,
        Node(ANY_PORT, seeds=[one.endpoint], config=SMALL) as two,
    ):
        await two.met(timeout=WAIT_S)
        readers = [await joined(node, "reader", "room") for node in (one, two)]
        await one.wait_for("room", 2, timeout=WAIT_S)
        await two.wait_for("room", 2, timeout=WAIT_S)
        calls = [node.publish("room", PADDING, confirm=WAIT_S) for node in (one, two) * COUNT]
        assert all(receipt.complete for receipt in await asyncio.gather(*calls))
        assert [reader.pending for reader in readers] == [2 * COUNT] * 2


# -------------------------------------------------------------------- replies


def ask_many(node):
    return asyncio.gather(*[node.request("images", n, timeout=30) for n in range(COUNT)])


@pytest.mark.parametrize("awaited", [True, False])
@async_test
async def test_reply_queues_at_once_and_waits_only_if_awaited(awaited):
    async with pair(publish_wait_max_s=0.01) as (line, here, there, _):
        worker = await joined(here, "worker", "images")
        calls = ask_many(there)
        requests = [await message(worker) for _ in range(COUNT)]

        async def work():
            for request in requests:
                result = request.reply([request.data, PADDING])
                assert await result if awaited else result

        line.silence()
        working = asyncio.create_task(work())
        await until(lambda: in_line(here))
        assert working.done() is not awaited
        line.mend()
        await working
        assert [reply.data[0] for reply in await calls] == [*range(COUNT)]


@async_test
async def test_reply_on_a_blocking_node_waits():
    async with behind_a_line() as (line, there), blocking_node(line) as (node, in_thread):
        worker = node.client()
        await in_thread(worker.join, "images")
        await there.wait_for("images", timeout=WAIT_S)
        calls = ask_many(there)
        requests = await in_thread(lambda: [worker.get(timeout=WAIT_S) for _ in range(COUNT)])
        line.silence()
        replies = [in_thread(request.reply, [request.data, PADDING]) for request in requests]
        await until(lambda: in_line(node) > COUNT // 2)
        assert sum(not reply.done() for reply in replies) > COUNT // 2
        line.mend()
        assert all(await asyncio.gather(*replies))
        assert [reply.data[0] for reply in await calls] == [*range(COUNT)]


@async_test
async def test_reply_overtakes_no_earlier_message():
    async with pair() as (line, here, there, reader):
        worker = await joined(here, "worker", "images")
        call = asyncio.create_task(there.request("images", None, timeout=WAIT_S))
        request = await message(worker)
        line.silence()
        calls = await flood(here)
        request.reply("done")
        await line.drop()
        line.mend()
        await call
        assert reader.pending == COUNT
        await asyncio.gather(*calls)


# -------------------------------------------------------------------- in flight


@pytest.mark.parametrize("count", [31, 32, 33])
@async_test
async def test_confirmed_messages_that_time_out_in_flight_arrive_in_order(count):
    async with pair() as (line, here, there, reader):
        line.silence()
        for number in range(count):
            receipt = await here.publish("room", [number], confirm=0.005)
            assert receipt.owners == {there.id: Outcome.UNKNOWN}
        await line.drop()
        line.mend()
        await here.publish("room", [count])
        assert await numbers(reader, count + 1) == [*range(count + 1)]


@async_test
async def test_draining_node_routes_messages_in_flight_as_before():
    async with pair() as (line, here, there, plain), there.subscribe(pattern="ro*") as pattern:
        excluded = await joined(there, "excluded", "room")
        addressee = await joined(there, "addressee", "other")
        (member,) = [member for member in here.members("room") if member.id == "excluded"]
        line.silence()
        await here.publish("room", "published", exclude=member)
        await here.send(addressee.address, "sent")
        draining = asyncio.create_task(there.drain(timeout=WAIT_S))
        await until(lambda: not there.count("room"))
        line.mend()
        await draining
        got = [[x.data async for x in reader] for reader in (plain, pattern, excluded, addressee)]
        assert got == [["published"], ["published"], [], ["sent"]]


@async_test
async def test_django_group_send_keeps_its_order_across_a_reconnect():
    pytest.importorskip("channels")
    from crdtpubsub.django import ChannelLayer  # noqa: PLC0415

    async with pair() as (line, here, there, _):
        server, sender = [ChannelLayer(node=node, secret_key="k") for node in (there, here)]
        channel = await server.new_channel()
        await server.group_add("room", channel)
        assert await sender.group_channels("room") == [channel]
        for number in range(8):
            if number in (4, 6):
                await line.drop()
            (line.silence if 2 <= number < 6 else line.mend)()
            await sender.group_send("room", {"type": "tick", "n": number})
        async with asyncio.timeout(WAIT_S):
            assert [(await server.receive(channel))["n"] for _ in range(8)] == [*range(8)]


@async_test
async def test_flush_ignores_a_later_message_that_is_cancelled_in_line():
    async with pair() as (line, here, _, _reader):
        line.silence()
        for data in (PADDING, PADDING, 2 * PADDING):
            here.publish_nowait("room", data)
        flush = asyncio.create_task(here.flush(timeout=WAIT_S))
        later = asyncio.create_task(here.publish("room", PADDING))
        await until(lambda: in_line(here))
        later.cancel()
        await asyncio.wait([later])
        line.mend()
        await flush
        assert here.stats().counters["publications_acknowledged"] == 3


@async_test
async def test_replies_that_are_not_awaited_are_bounded():
    async with pair(outboxes_bytes_max=17 * 2**20) as (line, here, there, _reader):
        worker = await joined(here, "worker", "images")
        await there.wait_for("images", timeout=WAIT_S)
        calls = asyncio.gather(*[there.request("images", n, timeout=WAIT_S) for n in range(4)])
        *requests, last = [await message(worker) for _ in range(4)]
        line.silence()
        assert all(request.reply(bytes(9 * 2**20)) for request in requests)
        with pytest.raises(QueueFullError, match="await each reply"):
            last.reply(b"")
        line.mend()
        await here.flush(timeout=WAIT_S)
        await last.reply(b"")
        assert [len(reply.data) for reply in await calls] == [9 * 2**20] * 3 + [0]


@asynccontextmanager
async def starting_beside(worker):
    """Yield a new node that knows `worker`, while another seed accepts and stays silent."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seeds = [worker.endpoint, f"tcp://127.0.0.1:{silent.getsockname()[1]}"]
        async with Node(ANY_PORT, seeds=seeds, wait_for_peers=False) as node:
            yield node
            silent.close()


@pytest.mark.slow
@pytest.mark.parametrize("confirmed", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_first_calls_keep_their_order_while_a_seed_is_silent(confirmed):
    async with Node(ANY_PORT) as worker, starting_beside(worker) as here:
        reader = await joined(worker, "reader", "room")
        await here.wait_for("room", timeout=WAIT_S)
        call = partial(here.publish, confirm=60) if confirmed else partial(here.request, timeout=60)
        calls = []
        for number in range(12):
            calls.append(asyncio.create_task(call("room", number)))
            await asyncio.sleep(0.007)  # so that their timers differ
        assert [(await message(reader)).data for _ in calls] == [*range(12)]
        for task in calls:
            task.cancel()
        await asyncio.wait(calls)


@pytest.mark.slow
@async_test
async def test_closing_a_scope_sends_its_first_jobs():
    async with (
        Node(ANY_PORT) as worker,
        worker.scope("work").subscribe("jobs", queue="workers") as jobs,
        starting_beside(worker) as here,
    ):
        scope = here.scope("work")
        await scope.wait_for("jobs", timeout=WAIT_S)
        await scope.publish("jobs", 7)
        await scope.close()
        assert (await jobs.get(timeout=WAIT_S)).data == 7
