"""A simulated worker: a client with a queue, whose readers take simulated time for each job.

It counts its places as `_runtime/clients/prefetch_mailbox.py` does. Each reader is a loop:

    take a job   or else wait, which frees a place; a job wakes the reader in the next turn
    work         for the time that the payload names: see `job_payload`
    reply        if the job is a request
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._protocol.wire.messages import REQUEST, Row
from crdtpubsub.errors import QueueFullError
from crdtpubsub.names import NodeId
from crdtpubsub.sim.callers import TURN_S
from crdtpubsub.sim.process import Process, payload_of

REPLY_PREFIX: Final = b"done "


def job_payload(name: str, work_s: float) -> bytes:
    """Return the payload of a job that takes a worker so long. Spaces may be appended to it."""
    return f"{name} takes {work_s:g}".encode()


def _work_s(payload: bytes) -> float:
    _, has_time, seconds = payload.partition(b" takes ")
    return float(seconds) if has_time else 0.0


@dataclass(frozen=True, slots=True)
class Delivery:
    """A job or a request that a worker has accepted."""

    sender: NodeId
    row: Row
    at: float
    age_ms: int
    exceeds_prefetch: bool

    @property
    def payload(self) -> bytes:
        return payload_of(self.row)


class SimulatedWorker:
    """A member of one queue group. Implements `Worker` of `_protocol/delivery/prefetch/`."""

    def __init__(
        self,
        process: Process,
        scope: str,
        channel: str,
        client: str,
        *,
        group: str,
        prefetch: int | None,
        readers: int = 1,
    ) -> None:
        self.process = process
        self.scope = scope
        self.channel = channel
        self.client = client
        self.group = group
        self.prefetch = prefetch
        self.deliveries: list[Delivery] = []
        self._queue = deque[Delivery]()
        self._waiting_readers = readers
        process.queues[client] = self._put
        if self.prefetch is not None:
            process.dispatcher.offers.add_worker(client, self)
        traits = process.traits_of(client)
        process.feed(lambda writer: writer.join(scope, channel, client, group, traits=traits))

    @property
    def member(self) -> GroupMember:
        return self.client, self.process.node

    @property
    def is_member(self) -> bool:
        """Whether its process runs, and it has neither left nor been removed."""
        members = self.process.engine.member_set(self.scope)
        return self.process.running and members.is_member(members.me, self.channel, self.client)

    @property
    def is_idle(self) -> bool:
        return self._waiting_readers > len(self._queue)

    @property
    def channels(self) -> Collection[str]:
        return (self.channel,) if self.is_member else ()

    def free_places(self, size_bytes: int = 0) -> int:
        del size_bytes
        assert self.prefetch is not None
        return self.prefetch + self._waiting_readers - len(self._queue)

    def close(self) -> None:
        """Leave, and accept nothing more. The readers finish the queued jobs."""
        process = self.process
        process.closed.add(self.client)
        process.dispatcher.offers.remove_worker(self.client)
        process.feed(lambda writer: writer.leave(self.scope, self.channel, self.client))

    def _put(self, sender: NodeId, row: Row, age_ms: int) -> None:
        exceeds_prefetch = self.prefetch is not None and self.free_places() <= 0
        delivery = Delivery(sender, row, self.process.world.now, age_ms, exceeds_prefetch)
        self.deliveries.append(delivery)
        if self.is_idle:
            self._later(TURN_S, self._on_woken)
        self._queue.append(delivery)

    def _later(self, seconds: float, step: Callable[[], None]) -> None:
        """Run a step of a reader, but not while its process is paused."""
        self.process.world.later(seconds, self.process.feed, lambda _writer: step())

    def _on_woken(self) -> None:
        self._waiting_readers -= 1
        self._read()

    def _read(self) -> None:
        if self._queue:
            delivery = self._queue.popleft()
            self._later(_work_s(delivery.payload), partial(self._finish, delivery))
        else:
            self._waiting_readers += 1
        if self.prefetch is not None and self.free_places() > 0:
            self.process.dispatcher.waiting.on_place_freed(self.client)

    def _finish(self, delivery: Delivery) -> None:
        to, payload, _, _, _ = delivery.row
        if to.kind == REQUEST:
            with suppress(QueueFullError):
                self.process.reply(delivery.sender, delivery.row, REPLY_PREFIX + payload)
        self._read()
