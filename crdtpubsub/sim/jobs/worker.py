"""A simulated worker: a client with a queue, whose readers take simulated time for each job.

It reports to the `Borrower` when `_runtime/clients/desk.py` would. Each reader is a loop:

    take a job   or else wait, which frees a place; a job wakes the reader in the next turn
    work         for the time that the payload names: see `job_payload`
    finish       or fail, if the payload says so; or reply, if it is a request
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final

from crdtpubsub._crdt.delta import Traits
from crdtpubsub._protocol.delivery.jobs.borrower import CREDIT_BYTES_MAX, Desk
from crdtpubsub._protocol.delivery.jobs.job import Ending, Job
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._protocol.wire.messages import QueueName, Row
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId
from crdtpubsub.sim.callers import TURN_S
from crdtpubsub.sim.process import Process, payload_of

REPLY_PREFIX: Final = b"done "


def job_payload(name: str, work_s: float, fails: int = 0) -> bytes:
    """Return a job that takes so long, and fails so often. Spaces may be appended to it."""
    return f"{name} fails {fails} takes {work_s:g}".encode()


@dataclass(slots=True, eq=False)
class Run:
    """A job or a request in the queue of a worker, and what has become of it."""

    worker: SimulatedWorker
    payload: bytes
    job: Job | None = None
    request: tuple[NodeId, Row] | None = None
    redelivered: bool = False
    started_at: float = inf
    ending: Ending | None = None  # None if it still runs, or its process was killed


class SimulatedWorker(Desk):
    """A member of one queue group."""

    def __init__(
        self,
        process: Process,
        queue: QueueName,
        client: str,
        *,
        prefetch: int | None,
        readers: int = 1,
        max_pending: int = 1000,
        on_start: Callable[[Run], object] = lambda _run: None,
    ) -> None:
        super().__init__(client, prefetch)
        self.process = process
        self.queue = queue
        self.runs: list[Run] = []  # in the order of their starts
        self.unread: list[Run] = []
        self.expired: list[bytes] = []
        self._max_pending = max_pending
        self.on_start = on_start
        self._waiting_readers = readers
        self._has_stopped = False
        self._borrower = process.dispatcher.jobs.borrower
        process.desks[client] = self
        process.request_queues[client] = self._put_request
        traits = Traits(has_prefetch=prefetch is not None)
        scope, channel, group = queue
        process.feed(lambda writer: writer.join(scope, channel, client, group, traits=traits))
        process.take_up(queue)

    @property
    def member(self) -> GroupMember:
        return self.client, self.process.node

    @property
    def is_member(self) -> bool:
        """Whether its process runs, and it has neither left nor been removed."""
        members = self.process.engine.member_set(self.queue.scope)
        is_listed = members.is_member(members.me, self.queue.channel, self.client)
        return self.process.running and is_listed

    @property
    def _is_open(self) -> bool:
        return self.process.is_open(self.client)

    def close(self) -> None:
        """Leave, and accept nothing more. The readers go on with the jobs that nobody recalls."""
        process = self.process
        scope, channel, _ = self.queue
        if self.prefetch is not None and self.is_member:
            process.dispatcher.jobs.before_leave(scope, channel, self.client)
        process.closed.add(self.client)
        self._borrower.on_closed(self)
        process.feed(lambda writer: writer.leave(scope, channel, self.client))

    def stop(self, ending: Ending = Ending.STOPPED) -> None:
        """End the readers within their jobs, as a cancellation or an exception does, and close."""
        self._has_stopped = True
        self._waiting_readers = 0
        for run in self.running.values():
            run.ending = ending
        ids = [*self.running]
        self.running.clear()
        self._borrower.end(ids, ending)
        self.close()

    # ---------------------------------------------------------------- for the node

    def put(self, jobs: Sequence[Job], *, goes_first: bool) -> int:
        fitting = jobs[: max(self._max_pending - len(self.unread), 0)]
        runs = [Run(self, job.payload, job, redelivered=job.redelivered) for job in fitting]
        self._queue(runs, at=0 if goes_first else len(self.unread))
        return len(runs)

    def _put_request(self, caller: NodeId, row: Row) -> bool:
        has_room = len(self.unread) < self._max_pending
        if has_room:
            self._queue([Run(self, payload_of(row), request=(caller, row))], at=len(self.unread))
        return has_room

    def _queue(self, runs: list[Run], at: int) -> None:
        self.unread[at:at] = runs
        if runs and self._waiting_readers:
            self._later(TURN_S, self._wake_readers)

    def take_back(self, ids: Collection[int]) -> list[int]:
        taken = {run: run.job.id for run in self.unread if run.job and run.job.id in ids}
        self.unread = [run for run in self.unread if run not in taken]
        return [*taken.values()]

    def room(self, size_bytes: int) -> tuple[int, int]:
        wanted = self._max_pending
        if self.prefetch is not None:
            wanted = min(wanted, self.prefetch + self._waiting_readers)
        jobs = max(wanted - len(self.unread), 0) if self._is_open else 0
        return jobs, max(size_bytes, CREDIT_BYTES_MAX)

    def count_unread(self) -> int:
        return len(self.unread)

    def is_idle(self) -> bool:
        return self._is_open and self._waiting_readers > len(self.unread)

    # ---------------------------------------------------------------- the readers

    def _later(self, seconds: float, step: Callable[[], None]) -> None:
        """Run a step of a reader, but not while its process is paused."""

        def run(_writer: object) -> None:
            if not self._has_stopped:
                step()

        self.process.world.later(seconds, self.process.feed, run)

    def _wake_readers(self) -> None:
        while self._waiting_readers and self.unread:
            self._waiting_readers -= 1
            self._read()

    def _read(self) -> None:
        self._discard_expired()
        if self.unread:
            self._start(self.unread.pop(0))
        else:
            self._waiting_readers += 1
        if not self.is_watched or self.demands or self.idle_demands:
            self._borrower.on_read(self)

    def _discard_expired(self) -> None:
        now = self.process.clock()
        while self.unread and (job := self.unread[0].job) and job.expires_at <= now:
            self.expired.append(self.unread.pop(0).payload)
            self._borrower.finished.append(job.id)

    def _start(self, run: Run) -> None:
        run.redelivered |= run.job is not None and run.job.is_stale
        run.started_at = self.process.world.now
        self.runs.append(run)
        if run.job is not None:
            self.running[run.job.id] = run
        self.on_start(run)
        *_, fails, _, work_s = run.payload.split()
        self._later(float(work_s), partial(self._end, run, int(fails)))

    def _end(self, run: Run, fails: int) -> None:
        run.ending = Ending.FINISHED
        if run.request is not None:
            with suppress(QueueFullError):
                self.process.reply(*run.request, REPLY_PREFIX + run.payload)
        elif run.job is not None:
            self.running.pop(run.job.id, None)
            if run.job.failures < fails:
                run.ending = Ending.FAILED
                self._borrower.end([run.job.id], Ending.FAILED)
            else:
                self._borrower.finished.append(run.job.id)
                if self.process.clock() >= self.report_at:
                    self._borrower.on_read(self)
        self._read()
