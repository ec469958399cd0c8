"""A writer waits for its fastest live reader, before it drops entries at its size limit.

Readers also fetch from copies, so the *origin*, the node of the writer, cannot see how far they
are. The node of a reader therefore *reports* that, for each stream: the position of its fastest
reader, or None if it has no live reader left. It repeats that at each sweep.

The writer waits until one reader lacks at most half of the limit. So other readers may be behind
that one by the other half. It does not wait for a reader that

- is closed, or garbage-collected;
- has read nothing for `Config.resume_s`;
- is on a node that has ended, or has sent no report for `LAPSE_S`;
- has lost entries already;
- is the writer's own task or thread.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from crdtpubsub import Address, NodeId
from crdtpubsub._api.for_integrations import TRANSFER_TRIPS, runtime_of, with_round_trips
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.callers import Caller
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub._util.system import monotonic
from crdtpubsub.streams.copies import ANSWER_S, NO_ANSWER
from crdtpubsub.streams.store import HEADER_BYTES, LOG_BYTES, Block, ReaderReport, Store, StreamLog

LAPSE_S: Final = 10.0
FIRST_REPORT_S: Final = 0.5
"""A new stream drops nothing for this long, beyond the round trips, unless a reader has got it.
The readers that were waiting for it to begin have yet to find it."""
CHECK_S: Final = 0.1
"""A waiting writer checks at this interval whether its readers are still live."""

_ROW_BYTES: Final = HEADER_BYTES // 2  # the most that one stream needs in a report


class StreamId(NamedTuple):
    origin: Address
    channel: str
    epoch: str


@dataclass(eq=False)
class Reading:
    """The progress of one reader, which alone keeps this object alive."""

    block: Block
    received: int  # the position of the first entry that it lacks
    read_at: float = -inf  # when it last took an entry, or waited for one
    caller: Caller | None = None


class Pacing:
    """Both sides of the reports. Any thread may use it, but only the service's calls `run`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._runtime = runtime_of(store.scope)
        self._readings: dict[StreamId, WeakSet[Reading]] = {}
        self._due: dict[Address, dict[StreamId, None]] = {}  # the streams to report, by origin
        self._reporting: set[Address] = set()  # each of these origins has a task
        self._bell = Bell()

    # ---------------------------------------------------------------- the reader's node

    def report_soon(self, stream: StreamId, reading: Reading) -> None:
        with self._store.lock:
            log = self._store.logs.get(stream.channel)
            if log is not None and log.epoch == stream.epoch and log.end is not None:
                return  # a writer that has ended waits for no reader
            self._readings.setdefault(stream, WeakSet()).add(reading)
            self._due.setdefault(stream.origin, {})[stream] = None
        self._bell.ring()

    def report_all(self) -> None:
        with self._store.lock:
            for stream in self._readings:
                self._due.setdefault(stream.origin, {})[stream] = None
        self._bell.ring()

    async def run(self, tasks: asyncio.TaskGroup) -> None:
        """Send the reports, one at a time to each origin, so that none delays another."""
        while True:
            await wait_until(self._bell, lambda: bool(self._new_origins()))
            for origin in self._new_origins():
                self._reporting.add(origin)
                tasks.create_task(self._report_to(origin))

    def _new_origins(self) -> set[Address]:
        with self._store.lock:
            return self._due.keys() - self._reporting

    async def _report_to(self, origin: Address) -> None:
        scope = self._store.scope
        rows = self._take_rows(origin)
        if origin == self._store.address:
            self.on_report(origin.node, rows)
        else:
            timeout_s = with_round_trips(scope, ANSWER_S, TRANSFER_TRIPS)
            with suppress(*NO_ANSWER):  # the next sweep reports again
                await scope.request(origin, ["read", rows], timeout=timeout_s)
        self._reporting.remove(origin)
        self._bell.ring()

    def _take_rows(self, origin: Address) -> list[Any]:
        """Return as many due reports as fit in a message, and forget streams without a reader."""
        with self._store.lock:
            due = self._due[origin]
            streams = [*islice(due, self._store.page_bytes // _ROW_BYTES)]
            rows = [self._take_row(origin, stream) for stream in streams]
            if not due:
                del self._due[origin]
        return rows

    def _take_row(self, origin: Address, stream: StreamId) -> list[Any]:
        del self._due[origin][stream]
        position = max([x.received for x in self._live_readings(stream)], default=None)
        if position is None:
            self._readings.pop(stream, None)
        return [stream.channel, stream.epoch, position]

    def _live_readings(self, stream: StreamId) -> list[Reading]:
        stalled_at = monotonic() - self._runtime.config.resume_s
        with self._store.lock:
            readings = [*self._readings.get(stream, ())]
        return [x for x in readings if x.read_at > stalled_at and not x.block.closed]

    # ---------------------------------------------------------------- the origin

    def on_report(self, node_id: NodeId, rows: list[Any]) -> None:
        for channel, epoch, position in rows:
            with self._store.lock:
                log = self._store.logs.get(channel)
                if log is None or log.epoch != epoch:
                    continue
                if position is None or position > log.count:  # a cursor can have any position
                    log.readers.pop(node_id, None)
                else:
                    log.readers[node_id] = ReaderReport(position, monotonic() + LAPSE_S)
            log.bell.ring()

    def expect_readers(self, log: StreamLog) -> None:
        first_report_s = with_round_trips(self._store.scope, FIRST_REPORT_S, TRANSFER_TRIPS)
        with self._store.lock:
            log.readers[None] = ReaderReport(0, monotonic() + first_report_s)

    def must_wait(self, log: StreamLog, size_bytes: int, limit_bytes: int) -> bool:
        """Return whether an entry of this size would drop others, while all live readers lag."""
        if log.size_bytes - LOG_BYTES + size_bytes <= limit_bytes or not log.readers:
            return False
        with self._store.lock:
            fastest = _fastest_position(log)
            if log.end is not None or not log.first <= fastest < log.count:
                return False
            return log.size_between(fastest, log.count) + size_bytes > limit_bytes / 2

    async def wait_for_reader(self, log: StreamLog, size_bytes: int, limit_bytes: int) -> None:
        stream = StreamId(log.origin, log.channel, log.epoch)
        writer = Caller()
        for reading in self._live_readings(stream):
            if reading.caller is not None and writer.blocks(reading.caller):
                reading.read_at = -inf
                self.report_soon(stream, reading)
        await wait_until(
            log.bell,
            lambda: not self.must_wait(log, size_bytes, limit_bytes),
            again_s=CHECK_S,
            again=lambda: self.forget_gone_readers(log),
        )

    def forget_gone_readers(self, log: StreamLog) -> None:
        may_be_alive = self._runtime.lookups.may_be_alive
        now = monotonic()
        for node_id, report in log.readers.copy().items():
            if now >= report.until or (node_id is not None and may_be_alive(node_id) is False):
                with self._store.lock:
                    log.readers.pop(node_id, None)


def _fastest_position(log: StreamLog) -> int:
    now = monotonic()
    return max([x.position for x in log.readers.values() if now < x.until], default=-1)
