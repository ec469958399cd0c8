"""Queue groups whose workers have a prefetch and take time, so that jobs wait at their publishers.

The services of `STEADY_HOSTS` keep one worker in each group. Those of the others come and go. Each
worker also gets broadcasts, which overtake the waiting jobs and occupy places in its queue.
"""

from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from tests.histories import records
from tests.histories.settings import POOLS, STEADY_HOSTS
from tests.histories.workload.receiving import describe_message, join_group
from tests.histories.workload.sending import WAITS_S, padding

PREFETCHES: Final = (0, 0, 0, 1, 3)
JOB_LENGTHS_S: Final = (0, 0.01, 0.05, 0.1, 0.25)
HURRY_ABOVE: Final = 3
"""With a longer queue, a job takes no time. So the workers keep up."""
JOBS_PER_BURST: Final = 16
FAILING_SHARE: Final = 0.03
"""Of the first runs. No repeat fails, since the next one would wait for 30 s."""


async def send_jobs_and_news(sender, channel, rng):
    """Send more jobs than the workers accept at once, and then a broadcast to those workers."""
    for _ in range(JOBS_PER_BURST):
        await sender.send("job", channel, pad=padding(rng) if rng.random() < 0.1 else b"")
    await sender.send("broadcast", POOLS[channel])


def _begin_waiting_calls(actor, sender, channel, rng):
    for operation in ("job", "request"):
        options = {"wait_s": rng.choice(WAITS_S)}
        if actor.style.is_asyncio and rng.random() < 0.15:
            options["cancel_after_s"] = rng.choice([0, 0.002, 0.1])
        actor.begin(sender.send(operation, channel, **options))


async def keep_sending(actor, sender):
    rng = actor.rng("pool jobs")
    while await actor.rest(rng.uniform(1, 4)):
        channel = rng.choice([*POOLS])
        await send_jobs_and_news(sender, channel, rng)
        _begin_waiting_calls(actor, sender, channel, rng)


async def begin_working(actor, receiver, channel):
    if actor.host in STEADY_HOSTS:
        prefetch = actor.rng(channel).choice(PREFETCHES)
        await _join(actor, receiver, receiver.open, channel, prefetch)
    else:
        actor.spawn(_come_and_go(actor, receiver, channel))


async def _come_and_go(actor, receiver, channel):
    rng = actor.rng(channel)
    while not actor.is_closing:
        stack = AsyncExitStack()
        number = await _join(actor, receiver, stack, channel, rng.choice([*PREFETCHES, None]))
        await actor.style.sleep(rng.choice([0.3, 2, 6]))
        if actor.is_closing:
            receiver.open.push_async_exit(stack)
            return
        actor.record(records.Unsubscribing(number))
        await stack.aclose()
        await actor.style.sleep(rng.choice([0, 1, 4]))


async def _join(actor, receiver, stack, channel, prefetch):
    read = partial(_read, actor, receiver)
    number, worker = await receiver.subscribe(stack, [POOLS[channel]], read=read, prefetch=prefetch)
    await join_group(actor, number, worker.client, channel)
    return number


async def _read(actor, receiver, number, worker):
    rng = actor.rng("job lengths")
    async for message in actor.style.iterate(worker):
        received = describe_message(number, message)
        received.takes_time = message.channel in POOLS and not message.wants_reply
        actor.record(received)
        if message.wants_reply:
            actor.spawn(receiver.answer(message))
        elif received.takes_time:
            await _run_job(actor, number, worker, message, rng)


async def _run_job(actor, number, worker, job, rng):
    if worker.client.pending <= HURRY_ABOVE:
        await actor.rest(rng.choice(JOB_LENGTHS_S))
    if actor.is_working and not job.redelivered and rng.random() < FAILING_SHARE:
        job.nack()
    else:
        actor.record(records.Finished(number))
