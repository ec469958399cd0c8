"""A publisher that sends more than a default queue holds, and a reader that lags."""

import asyncio

from tests.support.nodes import WAIT_S, stop_reading, until

MIB = 2**20
BLOB = bytes(MIB)
FLOOD = 100
"""So many blobs overflow a default queue."""
LIMIT = 64 * MIB


async def flood(publisher, channel="feed", count=FLOOD, **options):
    for number in range(count):
        await publisher.publish(channel, [number, BLOB], **options)


async def read_slowly(messages, count=FLOOD):
    """Read, and return the numbers and the most that was queued."""
    client = getattr(messages, "client", messages)
    numbers = []
    peak_bytes = 0
    while len(numbers) < count and not client.dropped:
        numbers.append((await messages.get(timeout=WAIT_S)).data[0])
        peak_bytes = max(peak_bytes, client.pending_bytes)
        await asyncio.sleep(0.005)  # the work
    return numbers, peak_bytes


async def blocked(publishing, messages):
    """Return the task of a publisher once that has filled the queue of a paused reader."""
    await stop_reading(messages)
    task = asyncio.create_task(publishing)
    await until(lambda: getattr(messages, "client", messages).pending_bytes > LIMIT * 3 / 4)
    return task


def waits_of(scope):
    return scope.node.stats().counters["waited_for_reader"]
