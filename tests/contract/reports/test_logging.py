"""The log is silent while all is well. Its warnings are few, and count every lost message."""

import asyncio
import logging
import re
from dataclasses import replace

import pytest
import zmq

from crdtpubsub import Gap, Lost, Node
from crdtpubsub.coordination import Election
from tests.support.coroutines import async_test
from tests.support.faults import end_holds, silence, stalled
from tests.support.nodes import PATIENT, WAIT_S, joined, message, nodes, until

pytestmark = pytest.mark.net


def ours(caplog, level):
    return [
        record.getMessage()
        for record in caplog.records
        if record.name.startswith("crdtpubsub") and record.levelno >= level
    ]


def lost(caplog, words):
    """Return the sum of the messages in the warnings that contain `words`."""
    lines = [line for line in ours(caplog, logging.WARNING) if words in line]
    return sum(int(count) for line in lines for count in re.findall(r"(\d+) message", line))


class ToAClosedLoop(logging.Handler):
    """Passes each record to a closed event loop, a common and easily missed mistake."""

    def __init__(self):
        super().__init__()
        self.raised = 0
        self.loop = asyncio.new_event_loop()
        self.loop.close()

    def emit(self, record):
        self.raised += 1
        self.loop.call_soon_threadsafe(record.getMessage)


@async_test
async def test_handler_that_raises_ends_no_node(capsys, caplog):
    """The I/O thread must not treat a handler's exception as an internal error."""
    handler, logger = ToAClosedLoop(), logging.getLogger("crdtpubsub")
    caplog.set_level(logging.DEBUG, "crdtpubsub")
    logger.addHandler(handler)
    try:
        async with nodes(2) as (a, b):
            await joined(a, "ann", "room")
            assert [member.id for member in b.members("room")] == ["ann"]
    finally:
        logger.removeHandler(handler)
    assert handler.raised
    assert "Event loop is closed" in capsys.readouterr().err, "as `logging` shows it"


@async_test
async def test_malformed_frame_logs_are_throttled(caplog):
    frames = 2_000
    caplog.set_level(logging.INFO, "crdtpubsub")
    async with Node("tcp://127.0.0.1:*", insecure=True) as node:
        with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
            stranger.linger = 0
            stranger.connect(node.endpoint)
            for n in range(frames):
                stranger.send(b"garbage %d" % n)
            await until(
                lambda: node.stats().counters.get("frames_malformed", 0) >= frames,
                timeout=2 * WAIT_S,
            )
    lines = ours(caplog, logging.INFO)
    assert len([line for line in lines if "dropped a frame" in line]) == 1
    assert len(lines) < 20


@async_test
async def test_losses_of_each_client_are_logged_unless_it_has_on_gap(caplog):
    async with nodes(1) as [node]:
        clients = [node.client(name, max_pending=2) for name in ("ann", "bob")]
        clients.append(node.client("cat", max_pending=2, on_gap=lambda: None))
        for client in clients:
            await client.join("room")
        for n in range(100):
            await node.publish("room", n)
        await until(lambda: len(caplog.messages) == 2)
        for n in range(100):
            await node.publish("room", n)
        assert clients[0].dropped == 198
    await until(lambda: lost(caplog, "'ann' of channel 'room'") == lost(caplog, "'bob'") == 198)
    assert len(ours(caplog, logging.WARNING)) == len(caplog.messages) == 4


@pytest.mark.tcp("the warning names a peer on TCP")
@async_test
async def test_publisher_warns_of_refused_messages(caplog):
    config = replace(PATIENT, outbox_bytes_max=2**20, outbox_high_water_bytes=2**18, resume_s=0.5)
    async with nodes(2, config=config) as (a, b):
        _client = await joined(b, "ann", "room")
        async with stalled(b):
            receipts = [await a.publish("room", bytes(100_000)) for _ in range(80)]
    refused = sum(receipt.owners[b.id].refused for receipt in receipts)
    assert refused
    await until(lambda: lost(caplog, "n0: refused") == refused)
    assert "for n1 at tcp://127.0.0.1:" in caplog.text


@pytest.mark.slow
@async_test
async def test_both_sides_report_the_messages_that_an_outage_has_cost(caplog):
    async with nodes(2, config=PATIENT) as (a, b):
        ann = await joined(b, "ann", "room")
        feeds = a.events(), b.events()
        async with stalled(b):
            silence(a, b.id)
            for n in range(7):
                await a.publish("room", n)
            end_holds(a)
            await until(lambda: lost(caplog, "n0: dropped") == 7)
        await until(lambda: a.peers()[0].linked)
        await a.publish("room", "next")
        assert (await message(ann)).data == "next"
        await until(lambda: lost(caplog, "from n0 at") == 7)
    losses = [x for feed in feeds async for x in feed if isinstance(x, Lost | Gap)]
    assert losses == [Lost(b.id, 7, "unsent"), Gap(a.id, 7)]


@async_test
async def test_warnings_carry_their_kind_and_node_as_fields(caplog):
    async with nodes(2) as (a, b):
        ann = a.client("ann", max_pending=1)
        await ann.join("room")
        for n in range(2):
            await a.publish("room", n)
        assert ann.dropped == 1
        with pytest.warns(ResourceWarning):
            await b.subscribe("hall", wait=False)
    await until(lambda: len(caplog.records) == 2)
    fields = {(record.crdtpubsub_kind, record.crdtpubsub_node) for record in caplog.records}
    assert fields == {("slow_consumer", a.name), ("subscription_dropped", b.name)}


@async_test
async def test_node_field_is_escaped_like_the_message(caplog):
    async with Node(name="é\u202e\u2028") as node:
        with pytest.warns(ResourceWarning):
            await node.subscribe("hall", wait=False)
    await until(lambda: caplog.records)
    assert {record.crdtpubsub_node for record in caplog.records} == {r"é\u202e\u2028"}


@async_test
async def test_candidate_is_warned_if_another_reduces_its_grace_period(caplog):
    async with (
        nodes(2) as (here, there),
        Election(here, "cron", grace_s=30),
        Election(there, "cron"),
    ):
        await until(lambda: ours(caplog, logging.WARNING))
    (warning,) = ours(caplog, logging.WARNING)
    assert warning.startswith(f"{here.name}: grace_s=30 of ")
    assert f"reduced to 0 by the candidate on node {there.name!r}" in warning
