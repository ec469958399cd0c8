"""The last process of a run. It is alone, so any job that it gets was on the disk."""

from typing import Final

from tests.histories import records
from tests.histories.settings import GROUP, JOB_CHANNELS

TAKE_UP_S: Final = 3.0
"""No call says that the disk is empty, so the process ends after this long without a job."""


async def recover_jobs(actor):
    style = actor.style
    await style.result(actor.node.start())
    recovered = []
    for channel in JOB_CHANNELS:
        worker = actor.scope_of(channel).client()
        await style.result(worker.join(channel, queue=GROUP))
        actor.spawn(_read(actor, worker, recovered))
    count = None
    while count != len(recovered):
        count = len(recovered)
        await style.sleep(TAKE_UP_S + actor.distance_s)
    actor.is_closing = True
    await style.result(actor.node.close())


async def _read(actor, worker, recovered):
    async for job in actor.style.iterate(worker):
        origin, number, *_ = job.data
        actor.record(records.Recovered(origin, number))
        recovered.append(job)
