"""The saved jobs of one simulated host, which outlive its processes."""

from collections.abc import Iterable

from crdtpubsub._protocol.delivery.jobs.job import Job
from crdtpubsub._protocol.wire.messages import QueueName


class Disk:
    """Has copies, whose `since` is a time of the world: each process has its own clock."""

    def __init__(self) -> None:
        self.jobs: dict[int, Job] = {}

    def save(self, jobs: Iterable[Job], clock_behind: float) -> None:
        for job in jobs:
            saved = self.jobs[job.id] = job.copy()
            saved.since += clock_behind

    def update(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            self.jobs[job.id].failures = job.failures

    def forget(self, jobs: Iterable[Job]) -> None:
        for job in jobs:
            del self.jobs[job.id]

    def claim(self, queue: QueueName, clock_behind: float) -> list[Job]:
        """Return the jobs of a queue. They stay here, and may have run before their next claim."""
        claimed = []
        for saved in self.jobs.values():
            if saved.queue == queue:
                job = saved.copy()
                job.since -= clock_behind
                job.is_saved = True
                claimed.append(job)
                saved.redelivered = True
        return claimed
