"""Slow readers that pace their publishers, and sometimes pause for longer than `resume_s`.

Their queues are short and have `overflow="wait"`. A default queue paces only above 8 MiB.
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
PAUSES_S: Final = (1, 5, RESUME_S + 2)


async def keep_sending(actor, sender, channel):
    rng = actor.rng(f"bursts {channel}")
    while await actor.rest(rng.uniform(1, 12)):
        for _ in range(MESSAGES_PER_BURST):
            if await actor.rest(SEND_INTERVAL_S):
                await sender.send("broadcast", channel)


async def open_reader(actor, receiver):
    channel = FEEDS[HOSTS.index(actor.host) % len(FEEDS)]
    await receiver.subscribe(receiver.open, [channel], read=partial(_read, actor), **QUEUE)


async def _read(actor, number, feed):
    rng = actor.rng("feed reader")
    read_s = rng.choice(READ_LENGTHS_S)
    pause_at = time.monotonic() + rng.uniform(3, 20)
    async for message in actor.style.iterate(feed):
        actor.record(describe_message(number, message))
        if time.monotonic() < pause_at:
            await actor.rest(read_s)
        else:
            await actor.rest(rng.choice(PAUSES_S))
            pause_at = time.monotonic() + rng.uniform(5, 20)
