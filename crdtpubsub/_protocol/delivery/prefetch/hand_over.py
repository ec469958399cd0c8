"""Hands waiting jobs over: sends them without an offer, evenly, and beyond the prefetch.

The rule: a flush, a drain, a close and the removal of a worker follow the jobs that were published
before them. So those jobs must not wait for a free worker, even if they are returned meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import cycle, takewhile
from typing import Final

from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.prefetch.forwarder import Forwarder
from crdtpubsub._protocol.delivery.prefetch.pool import Pool, WaitingJob
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade, GroupMember
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub.names import NodeId

RETURNS_MAX: Final = 2
"""A node that has returned a job so often, because its worker had closed, must offer a place."""


class HandOvers:
    """All methods require the lock."""

    def __init__(self, engine: Engine, sender: Sender, forwarder: Forwarder) -> None:
        self._engine = engine
        self._sender = sender
        self._forwarder = forwarder

    def hand_over(self, pool: Pool, router: Router, until: float) -> None:
        """Send the jobs that were published until then, except those without a reachable worker."""
        if not pool.jobs or pool.jobs[0].since > until:
            return
        _, channel, group = pool.name
        reachable = [
            (client, owner)
            for client, owner in router.eligible_members(channel, group, None, ())
            if owner == self._engine.me or self._sender.link_of(owner) is not None
        ]
        if not reachable:
            return
        turns: dict[tuple[frozenset[GroupMember], tuple[NodeId, ...]], Iterator[GroupMember]] = {}
        shares: dict[GroupMember, list[WaitingJob]] = {}
        for job in takewhile(lambda job: job.since <= until, pool.jobs):
            case = job.excluded, job.returned_by
            if case not in turns:
                turns[case] = cycle(self._takers(job, reachable, router))
            if (member := next(turns[case], None)) is not None:
                shares.setdefault(member, []).append(job)
                router.round_robin.advance_past(channel, group, member)
        for member, jobs in shares.items():
            self._engine.counters["jobs_handed_over"] += len(jobs)
            self._forwarder.send(pool, jobs, member, ignores_prefetch=True)
        if shares:
            self._sender.request_acks()

    def _takers(
        self, job: WaitingJob, reachable: list[GroupMember], router: Router
    ) -> list[GroupMember]:
        """Return the workers of other nodes, if possible of healthy ones; or else the own."""
        allowed = [member for member in reachable if _may_be_sent_unasked(job, member)]
        remote = [(client, owner) for client, owner in allowed if owner != self._engine.me]
        grade = router.round_robin.grade
        healthy = [(client, owner) for client, owner in remote if grade(owner) == Grade.GOOD]
        return healthy or remote or allowed


def _may_be_sent_unasked(job: WaitingJob, member: GroupMember) -> bool:
    _, owner = member
    return member not in job.excluded and job.returned_by.count(owner) < RETURNS_MAX
