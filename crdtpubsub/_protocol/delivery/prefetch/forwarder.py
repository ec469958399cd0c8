"""Takes jobs out of their pool, and sends them to one worker with their age and their token.

They bypass the limits of the send buffer, since they need no more memory than before.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Final

from crdtpubsub._protocol.delivery.buffers.batch import NO_NUMBER, NO_VALUE, entries_of, entry_of
from crdtpubsub._protocol.delivery.buffers.entry import WaitedJobs
from crdtpubsub._protocol.delivery.buffers.outbox import STAMP_EVERY_S
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.driver import Driver
from crdtpubsub._protocol.delivery.prefetch.offers import Offers
from crdtpubsub._protocol.delivery.prefetch.pool import Pool, WaitingJob
from crdtpubsub._protocol.delivery.prefetch.signals import PoolName
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._protocol.wire.messages import MESSAGE, Envelope
from crdtpubsub.names import NodeId

RUN_BYTES_MAX: Final = 64 * 1024
"""Jobs share a record up to this size. Each counts at least 256 bytes, so they fit one batch."""


class Forwarder:
    """All methods require the lock."""

    def __init__(
        self,
        engine: Engine,
        sender: Sender,
        offers: Offers,
        driver: Driver,
        *,
        put_back: Callable[[WaitingJob], object],
        on_busy: Callable[[PoolName, GroupMember], object],
    ) -> None:
        """`put_back` gets a job that has left its pool, but has certainly reached no worker."""
        self._engine = engine
        self._sender = sender
        self._offers = offers
        self._driver = driver
        self._put_back = put_back
        self._on_busy = on_busy
        self._unsent_runs: deque[list[WaitingJob]] = deque()
        self._current_run: list[WaitingJob] = []

    def send(
        self,
        pool: Pool,
        jobs: Sequence[WaitingJob],
        member: GroupMember,
        *,
        ignores_prefetch: bool = False,
    ) -> None:
        _, owner = member
        is_local = owner == self._engine.me
        self._unsent_runs = runs = deque([[job] for job in jobs] if is_local else _runs(jobs))
        pool.remove_all(jobs)
        while runs:
            self._current_run = runs[0]
            self._send_run(runs.popleft(), member, ignores_prefetch=ignores_prefetch)
        self._current_run = []

    def recover(self, waiting: set[WaitingJob]) -> list[WaitingJob]:
        """After an interrupt, put the unsent jobs back; return those that may have been sent."""
        unsent = [job for job in chain(*self._unsent_runs) if job not in waiting]
        in_doubt = [job for job in self._current_run if job not in waiting and job not in unsent]
        self._unsent_runs.clear()
        self._current_run = []
        for job in unsent:
            self._put_back(job)
        return in_doubt

    def _send_run(
        self, run: list[WaitingJob], member: GroupMember, *, ignores_prefetch: bool
    ) -> None:
        client, owner = member
        first = run[0]
        if first.caller is not None:
            first.caller.send_to(member, first, ignores_prefetch=ignores_prefetch)
            return
        envelopes = [
            x.message.envelope(MESSAGE, client, x.group, None, ignores_prefetch) for x in run
        ]
        if owner == self._engine.me:
            self._deliver(first, envelopes[0])
        else:
            self._queue(run, envelopes, owner)

    def _deliver(self, job: WaitingJob, to: Envelope) -> None:
        me = self._engine.me
        message = job.message
        age_ms = int(1000 * (self._sender.clock() - job.since))
        if self._offers.own_takers(to, (to.client,), len(message.payload)) is None:
            self._on_busy(job.pool, (to.client, me))
            self._put_back(job)
        elif not self._driver.deliver_to(message, to.client, job.group, age_ms):
            job.returned_by += (me,)
            self._put_back(job)

    def _queue(self, run: list[WaitingJob], envelopes: list[Envelope], owner: NodeId) -> None:
        sender = self._sender
        first = run[0]
        rows = [
            (envelope, job.message.payload, job.message.headers, NO_NUMBER, NO_VALUE)
            for envelope, job in zip(envelopes, run, strict=True)
        ]
        if first.after:
            entry = entry_of(rows[0], first.since, first.after)
        else:
            (entry,) = entries_of(rows, first.since)
        for backlog in sender.outbound.backlogs:
            backlog.on_job_moved(owner, first.since)
        sender.seal()
        sender.add_unlimited(owner, WaitedJobs(entry, first.returned_by, [x.rank for x in run]))


def _runs(jobs: Sequence[WaitingJob]) -> Iterator[list[WaitingJob]]:
    """Split jobs into the parts that can share a record."""
    run: list[WaitingJob] = []
    size_bytes = 0
    for job in jobs:
        size_bytes += job.size_bytes
        if run and (size_bytes > RUN_BYTES_MAX or not _may_share_record(run[0], job)):
            yield run
            run = []
            size_bytes = job.size_bytes
        run.append(job)
    if run:
        yield run


def _may_share_record(first: WaitingJob, job: WaitingJob) -> bool:
    """A record has one age, and only that of a single job can carry a token."""
    if first.caller or job.caller or first.after or job.after:
        return False
    return job.since - first.since < STAMP_EVERY_S and job.returned_by == first.returned_by
