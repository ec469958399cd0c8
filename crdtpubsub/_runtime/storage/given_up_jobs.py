"""The given-up jobs that a node has yet to write. Their limit is like that on the disk."""

from collections import Counter, deque
from collections.abc import Iterable

from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, Job
from crdtpubsub._protocol.wire.messages import QueueName


class GivenUpJobs:
    def __init__(self) -> None:
        self._by_queue: dict[QueueName, deque[tuple[Job, str]]] = {}  # each with its cause
        self._bytes_by_queue = Counter[QueueName]()
        self._size_bytes = 0

    def add(self, entries: Iterable[tuple[Job, str]]) -> None:
        for job, cause in entries:
            self._by_queue.setdefault(job.queue, deque()).append((job, cause))
            self._bytes_by_queue[job.queue] += job.size_bytes + JOB_BYTES
            self._size_bytes += job.size_bytes + JOB_BYTES

    def evict(self, bytes_max: int) -> int:
        """Drop the oldest jobs of the largest groups, and return their number.

        The job that reaches the limit stays.
        """
        count = 0
        while self._size_bytes > bytes_max:
            ((largest, _),) = self._bytes_by_queue.most_common(1)
            oldest, _ = self._by_queue[largest][0]
            size_bytes = oldest.size_bytes + JOB_BYTES
            if self._size_bytes - size_bytes < bytes_max:
                break
            self._by_queue[largest].popleft()
            self._bytes_by_queue[largest] -= size_bytes
            self._size_bytes -= size_bytes
            count += 1
        return count

    def take_all(self) -> list[tuple[Job, str]]:
        entries = [entry for of_queue in self._by_queue.values() for entry in of_queue]
        self._by_queue.clear()
        self._bytes_by_queue.clear()
        self._size_bytes = 0
        return entries
