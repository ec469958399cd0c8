"""A frame is sent from a caller's thread while the I/O thread sleeps: safely, and in order."""

import asyncio
import random
import threading
import time
from contextlib import contextmanager

import pytest

from crdtpubsub._transport import FRAME_BYTES_MAX, FrameIn
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes, until
from tests.transport.helpers import ANY, connect, poll_until

pytestmark = pytest.mark.net


@contextmanager
def polled(transport):
    """Poll the transport from another thread with long timeouts, and collect its events."""
    seen = []
    over = threading.Event()

    def live():
        while not over.is_set():
            seen.extend(transport.poll(WAIT_S))

    thread = threading.Thread(target=live)
    thread.start()
    try:
        yield seen
    finally:
        over.set()
        transport.wake()
        thread.join()


def sent(transport, endpoint, frame):
    """Try until the owner is asleep."""
    deadline_s = time.monotonic() + WAIT_S
    while not transport.send_asleep(endpoint, frame):
        if time.monotonic() > deadline_s:
            return False
        time.sleep(0.001)
    return True


def test_sending_while_the_owner_sleeps_does_not_wake_it(make):
    a, b = make(), make()
    there = connect(a, b.bind(ANY))
    assert not a.send_asleep(there, b"the owner is here, and awake")
    with polled(a) as seen:
        frames = [b"%d" % n for n in range(50)]
        for frame in frames:
            assert sent(a, there, frame)
        assert not a.send_asleep(there, bytes(FRAME_BYTES_MAX + 1))
        assert not a.send_asleep("tcp://127.0.0.1:1", b"not dialled")
        poll_until(b, *map(FrameIn, frames))
    assert seen == []
    assert a.stats["frames_out"] == len(frames)


@async_test
async def test_messages_keep_their_order_whichever_thread_sends_them():
    """Pauses of all lengths: alone, in pairs, in streams; with joins in between."""
    rng = random.Random(9)
    rounds, expected = 600, 0
    async with nodes(2) as (node, other):
        reader = await other.subscribe("room")
        other_reader = node.client("reader")
        await node.wait_for("room", 1, timeout=WAIT_S)
        for n in range(rounds):
            for _ in range(rng.choice((1, 1, 2, 5))):
                assert (await node.publish("room", expected)).members == 1
                expected += 1
            if n % 20 == 0:
                await other_reader.join(f"room-{n}")
            await asyncio.sleep(rng.choice((0, 0, 0.0002, 0.001, 0.002)))
        heard = [(await reader.get(timeout=WAIT_S)).data for _ in range(expected)]
        assert heard == list(range(expected))
        await until(lambda: len(other.channels()) == rounds // 20 + 1)
        for one in (node, other):
            assert one.stats().counters.get("gap_link", 0) == 0
