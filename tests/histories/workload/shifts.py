"""Temporary workers, which unsubscribe without a drain while jobs are on their way to them.

The services of `STEADY_HOSTS` stay in these groups, and each other service has at most one
temporary worker in each.
"""

from contextlib import suppress
from typing import Final

from crdtpubsub import ClosedError, Exit
from tests.histories import records
from tests.histories.settings import SHIFTS, STEADY_HOSTS
from tests.histories.workload.receiving import describe_message, join_group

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
    while await actor.rest(rng.uniform(1, 4)):
        await send_jobs(actor, sender, rng.choice(SHIFTS))


async def work_shifts(actor, channel):
    rng = actor.rng(channel)
    while not actor.is_closing and actor.host not in STEADY_HOSTS:
        shift = _work(actor, channel, rng.choice([1, 1, 2, 5]), rng.random() < 0.5)
        await actor.style.join(actor.spawn_reader(shift))
        await actor.style.sleep(rng.choice([0, 0.01, 0.5]))


async def _work(actor, channel, jobs, leaves_first):
    """Join the group, unsubscribe after that many jobs, and read the queue to its end."""
    number = next(actor.numbers)
    client = actor.scope_of(channel).client(
        on_gap=lambda: actor.record(records.GapSignalled(number))
    )
    actor.record(records.Subscribed(number, []))
    await join_group(actor, number, client, channel)
    async for item in actor.style.iterate(client):
        if isinstance(item, Exit):
            continue
        actor.record(describe_message(number, item))
        jobs -= 1
        if jobs == 0 and not actor.is_closing:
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
