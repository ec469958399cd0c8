"""The `crdtpubsub` logger is silent in normal operation, and logs little under many failures."""

from __future__ import annotations

import asyncio
import logging

import pytest
import zmq

from crdtpubsub import Node
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, until


def ours(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    return [
        record.getMessage()
        for record in caplog.records
        if record.name.startswith("crdtpubsub") and record.levelno >= level
    ]


def test_healthy_cluster_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    @async_test
    async def scenario() -> None:
        async with nodes(3) as (a, b, _):
            ann = a.client("ann")
            await ann.join("room", wait="all", timeout=WAIT_S)
            for n in range(100):
                await b.publish("room", n)
            for n in range(100):
                assert (await message(ann)).data == n
            await b.del_channel("room")

    with caplog.at_level(logging.DEBUG, "crdtpubsub"):
        scenario()
    assert any("is alive" in line for line in ours(caplog, logging.DEBUG))
    # On a machine so crowded that a probe comes late a node may be suspect for a moment.
    lines = [line for line in ours(caplog, logging.INFO) if "suspect" not in line]
    assert [line for line in lines if "is alive" not in line] == []


class _ToAClosedLoop(logging.Handler):
    """Passes each record to a closed event loop, a common and easily missed mistake."""

    def __init__(self) -> None:
        super().__init__()
        self.raised = 0
        self.loop = asyncio.new_event_loop()
        self.loop.close()

    def emit(self, record: logging.LogRecord) -> None:
        self.raised += 1
        self.loop.call_soon_threadsafe(record.getMessage)


def test_handler_that_raises_ends_no_node(capsys: pytest.CaptureFixture[str]) -> None:
    """The I/O thread must not treat a handler's exception as an internal error."""
    handler, logger = _ToAClosedLoop(), logging.getLogger("crdtpubsub")

    @async_test
    async def scenario() -> None:
        async with nodes(2) as (a, b):
            await a.client("ann").join("room", wait="all", timeout=WAIT_S)
            assert [member.id for member in b.members("room")] == ["ann"]

    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    try:
        scenario()
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
    assert handler.raised
    assert "Event loop is closed" in capsys.readouterr().err, "as `logging` shows it"


def test_malformed_frame_logs_are_throttled(caplog: pytest.LogCaptureFixture) -> None:
    frames = 2_000

    @async_test
    async def flood() -> None:
        async with Node("tcp://127.0.0.1:*") as node:
            with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
                stranger.linger = 0
                stranger.connect(node.endpoint)
                for n in range(frames):
                    stranger.send(b"garbage %d" % n)
                await until(
                    lambda: node.stats().counters.get("frames_malformed", 0) >= frames,
                    timeout=2 * WAIT_S,
                )

    with caplog.at_level(logging.INFO, "crdtpubsub"):
        flood()
    lines = ours(caplog, logging.INFO)
    assert 1 <= len([line for line in lines if "dropped a frame" in line]) <= 4
    assert len(lines) < 20


def test_first_loss_of_each_client_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    @async_test
    async def burst() -> None:
        async with nodes(1) as [node]:
            for name in ("ann", "bob"):
                client = node.client(name, max_pending=2)
                await client.join("room")
            for n in range(100):
                await node.publish("room", n)
            await until(lambda: len(ours(caplog, logging.WARNING)) == 2)
            for n in range(100):
                await node.publish("room", n)

    with caplog.at_level(logging.WARNING, "crdtpubsub"):
        burst()
    lines = ours(caplog, logging.WARNING)
    assert sorted(name for line in lines for name in ("ann", "bob") if name in line) == [
        "ann",
        "bob",
    ]
    assert all("raise max_pending" in line for line in lines)
