"""Slow readers that pace their publishers, and sometimes pause for longer than `resume_s`.

Their queues are short and have `overflow="wait"`. A default queue paces only above 8 MiB, and that
much data would fill the send buffers all the time, which excuses losses.
"""

import time
from functools import partial
from typing import Final

from tests.histories.settings import FEEDS, HOSTS, RESUME_S
from tests.histories.workload.receiving import describe_message

QUEUE: Final = {"overflow": "wait", "max_pending": 16, "max_pending_bytes": 2**16}
MESSAGES_PER_BURST: Final = 32
SEND_INTERVAL_S: Final = 0.005
READ_LENGTHS_S: Final = (0.02, 0.04)
PAUSES_S: Final = (1, 5, 12, RESUME_S + 6)
WAKE_INTERVAL_S: Final = 0.2


async def keep_sending(actor, sender, channel):
    rng = actor.rng(f"bursts {channel}")
    while actor.is_working:
        for _ in range(MESSAGES_PER_BURST):
            if actor.is_working:
                await sender.send("broadcast", channel)
                await actor.style.sleep(SEND_INTERVAL_S)
        await actor.pace.rest(rng.uniform(5, 15))


async def open_reader(actor, receiver):
    channel = FEEDS[HOSTS.index(actor.host) % len(FEEDS)]
    await receiver.subscribe(receiver.open, [channel], read=partial(_read, actor), **QUEUE)


async def _read(actor, number, feed):
    rng = actor.rng("feed reader")
    read_s = rng.choice(READ_LENGTHS_S)
    pause_at = time.monotonic() + rng.uniform(3, 40)
    async for message in actor.style.iterate(feed):
        actor.record(describe_message(number, message))
        if time.monotonic() < pause_at:
            await _sleep_while_working(actor, read_s)
        else:
            await _sleep_while_working(actor, rng.choice(PAUSES_S))
            pause_at = time.monotonic() + rng.uniform(10, 40)


async def _sleep_while_working(actor, seconds):
    until = time.monotonic() + seconds
    while actor.is_working and (left_s := until - time.monotonic()) > 0:
        await actor.style.sleep(min(left_s, WAKE_INTERVAL_S))
