"""Temporary workers, which unsubscribe without a drain while jobs are on their way to them.

The services of `STEADY_HOSTS` stay in these groups, and each other service has at most one
temporary worker in each.
"""

import time
from contextlib import suppress
from typing import Final

from crdtpubsub import ClosedError, Exit
from tests.histories import records
from tests.histories.settings import GROUP, SHIFTS, STEADY_HOSTS
from tests.histories.workload.receiving import describe_message

FIRST_SHIFT_S: Final = 3.0
"""By then the steady workers have started."""
BATCHES: Final = 6
JOBS_PER_BATCH: Final = 4
OPEN_AFTER_LEAVE_S: Final = 0.3


async def send_jobs(actor, sender, channel):
    """Send for some milliseconds. A temporary worker unsubscribes at one of the first jobs."""
    for _ in range(BATCHES):
        for _ in range(JOBS_PER_BATCH):
            await sender.send("job", channel)
        await actor.style.sleep(0.001)


async def keep_sending_jobs(actor, sender):
    rng = actor.rng("shift jobs")
    while True:
        await actor.pace.rest(rng.uniform(1, 4))
        if not actor.is_working:
            return
        await send_jobs(actor, sender, rng.choice(SHIFTS))


async def work_shifts(actor, channel):
    rng = actor.rng(channel)
    await actor.style.sleep(FIRST_SHIFT_S + actor.distance_s)
    while actor.is_working and actor.host not in STEADY_HOSTS:
        shift = actor.spawn(_work(actor, channel, rng.choice([1, 1, 2, 5]), rng.random() < 0.5))
        actor.readers.append(shift)
        await actor.style.join(shift, timeout_s=None)
        await actor.style.sleep(rng.choice([0, 0.01, 0.5]))


async def _work(actor, channel, jobs, leaves_first):
    """Join the group, unsubscribe after that many jobs, and read the queue to its end."""
    number = next(actor.numbers)
    client = actor.scope_of(channel).client(
        on_gap=lambda: actor.record(records.GapSignalled(number))
    )
    actor.record(records.Subscribed(number, time.monotonic(), [], is_temporary=True))
    actor.record(records.JoinedGroup(number, channel))
    await actor.style.result(client.join(channel, queue=GROUP))
    async for item in actor.style.iterate(client):
        if isinstance(item, Exit):
            continue
        actor.record(describe_message(number, item))
        jobs -= 1
        if jobs == 0 and actor.is_working:
            actor.record(records.Unsubscribing(number))
            if leaves_first:
                with suppress(ClosedError):  # its queue must still be read
                    await actor.style.result(client.leave(channel))
                actor.spawn(_close_later(actor, client))
            else:
                await actor.style.result(client.close())


async def _close_later(actor, client):
    await actor.style.sleep(OPEN_AFTER_LEAVE_S)
    await actor.style.result(client.close())
