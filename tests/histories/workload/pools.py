"""Queue groups whose workers have a prefetch and take time, so that jobs wait at their publishers.

The services of `STEADY_HOSTS` keep one worker in each group. Those of the others come and go. Each
worker also gets broadcasts, which overtake the waiting jobs and occupy places in its queue.
"""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from tests.histories import records
from tests.histories.settings import GROUP, POOLS, STEADY_HOSTS
from tests.histories.workload.receiving import describe_message
from tests.histories.workload.sending import padding

PREFETCHES: Final = (0, 0, 0, 1, 3)
JOB_LENGTHS_S: Final = (0, 0.01, 0.05, 0.1, 0.25)
HURRY_ABOVE: Final = 3
"""With a longer queue, a job takes no time. So a worker lags by less than the judge's `READ_S`."""
JOBS_PER_BURST: Final = 16
FAILING_SHARE: Final = 0.02
"""Of the first runs. No repeat fails, since the next one would wait for 30 s."""


async def send_jobs_and_news(sender, channel, rng):
    """Send more jobs than the workers accept at once, and then a broadcast to those workers."""
    for _ in range(JOBS_PER_BURST):
        await sender.send("job", channel, pad=padding(rng) if rng.random() < 0.1 else b"")
    await sender.send("broadcast", POOLS[channel])


def _begin_waiting_calls(actor, sender, channel, rng):
    for operation in ("job", "request"):
        options = {"wait_s": rng.choice([0.05, 1, 5, 12])}
        if actor.style.is_asyncio and rng.random() < 0.15:
            options["cancel_after_s"] = rng.choice([0, 0.002, 0.1])
        actor.spawn(sender.send(operation, channel, **options))


async def keep_sending(actor, sender):
    rng = actor.rng("pool jobs")
    while True:
        await actor.pace.rest(rng.uniform(1, 5))
        if not actor.is_working:
            return
        channel = rng.choice([*POOLS])
        await send_jobs_and_news(sender, channel, rng)
        _begin_waiting_calls(actor, sender, channel, rng)


async def work(actor, receiver, channel):
    rng = actor.rng(channel)
    if actor.host in STEADY_HOSTS:
        await _join(actor, receiver, receiver.open, channel, rng.choice(PREFETCHES))
        return
    while actor.is_working:
        async with AsyncExitStack() as stack:
            prefetch = rng.choice([*PREFETCHES, None])
            number = await _join(actor, receiver, stack, channel, prefetch)
            await actor.style.sleep(rng.choice([0.3, 2, 6]))
            if actor.is_working:
                actor.record(records.Unsubscribing(number))
            else:
                receiver.open.push_async_exit(stack.pop_all())
        await actor.style.sleep(rng.choice([0, 1, 4]))


async def _join(actor, receiver, stack, channel, prefetch):
    is_temporary = actor.host not in STEADY_HOSTS
    number, worker = await receiver.subscribe(
        stack,
        [POOLS[channel]],
        read=partial(_read, actor, receiver),
        is_temporary=is_temporary,
        prefetch=prefetch,
    )
    if is_temporary:  # the judge needs the earliest time of this join, and the latest of the other
        actor.record(records.JoinedGroup(number, channel))
    await actor.style.result(worker.client.join(channel, queue=GROUP))
    if not is_temporary:
        actor.record(records.JoinedGroup(number, channel))
    return number


async def _read(actor, receiver, number, worker):
    rng = actor.rng(f"job lengths {number}")
    queued = 0
    async for message in actor.style.iterate(worker):
        received = describe_message(number, message)
        received.queued = queued
        received.takes_time = message.channel in POOLS and not message.wants_reply
        actor.record(received)
        if message.wants_reply:
            actor.spawn(receiver.answer(message))
        elif received.takes_time:
            await _run_job(actor, number, worker, message, rng)
        queued = worker.client.pending


async def _run_job(actor, number, worker, job, rng):
    if actor.is_working and worker.client.pending <= HURRY_ABOVE:
        await actor.style.sleep(rng.choice(JOB_LENGTHS_S))
    if actor.is_working and not job.redelivered and rng.random() < FAILING_SHARE:
        job.nack()
    else:
        actor.record(records.Finished(number))
