"""Copies each resumable stream to two other nodes, so that it outlives the node of its writer.

A stream is a list of numbered *entries*, followed by an *end* once its writer has finished.

    log       one stream as this node has it, a `StreamLog`
    holder    any node that has the stream
    origin    the holder at which the stream is written
    keeper    a node that accepts copies; it is *silent* while it does not answer
    targets   the two keepers that should have the stream

The targets are the first two keepers in a ranking by a hash of stream and keeper (`placement.py`).
The ranking puts one keeper of each host first, and silent keepers last. It omits the origin and the
keepers that have refused the stream.

A holder sends a target an `Offer`, and the target answers with its *progress*: the number of its
entries, plus one if it has the end. The first offer has no entries, and only asks for that number:

    offer                          answer
    total=3, no entries            0        the keeper creates an empty copy
    total=3, entries 0 to 2        3
    total=4, entry 3, the end      5        the copy is complete

The origin offers its new entries. When a keeper or a holder joins or leaves, every holder sends the
targets what they lack. A holder drops its copy only after two keepers of higher rank have
acknowledged all of it, so the holders cannot all drop theirs.

A log has these fields for copying:

    targets      its targets, or None if they must be chosen again
    acked        the progress that each keeper has last answered; no entry before its first answer
    refused      the keepers that have refused it, for example because they are full
    copied       the progress that needs no more copying; a writer that ends waits for this
    has_copy     another keeper had all of it, according to the latest answers
    has_writer   it is open on this node, or its writer waits for the copies

All of this runs in the thread of the node's `StreamService`. A *block* is one `with Streams(...)`
statement, which has a memory limit. An *epoch* identifies one stream among those of a name.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from crdtpubsub import Address, ClosedError, QueueFullError, RemoteError, UnreachableError
from crdtpubsub._api.for_integrations import (
    TRANSFER_TRIPS,
    Throttle,
    child_log,
    log_fields,
    with_round_trips,
)
from crdtpubsub._util.system import monotonic
from crdtpubsub.streams.directory import KEEPERS, newest
from crdtpubsub.streams.placement import Keepers
from crdtpubsub.streams.store import COPIES_SHARE, Block, Store, StreamLog, size_of

logger: Final = child_log("streams")

COPIES: Final = 2
ANSWER_S: Final = 2.0
"""The first timeout of a request, beyond its round trips. It doubles after each failure, up to
`ANSWER_MAX_S`."""
ANSWER_MAX_S: Final = 30.0
RETRY_S: Final = 0.2
NO_ANSWER: Final = (TimeoutError, UnreachableError, QueueFullError, RemoteError)

_OFFER_BYTES: Final = 256
"""What an offer needs besides its entries and its texts."""
_CHARACTER_BYTES_MAX: Final = 4  # in UTF-8
_LOGS_PER_YIELD: Final = 256


class Offer(NamedTuple):
    """The state of a log at its sender, and its entries from `start`."""

    channel: str
    epoch: str
    origin: str
    keep_s: float  # for how long it stays after its end
    left_s: float  # until it expires
    size_bytes: int
    first: int  # the position of the oldest entry that the sender still has
    total: int  # the number of entries so far, including dropped ones
    end: str | None  # None while open, '' if finished, or else the writer's error
    start: int  # the position of the first of `payloads`
    payloads: list[bytes]


class Due:
    """The logs that one keeper may lack, in the order in which they are sent.

    Logs with a writer come first, in round robin. The others are sent whole, one after the other,
    so that a node that stops halfway has saved whole streams. Of these, the logs that have no copy
    yet come first.
    """

    def __init__(self) -> None:
        self._live = OrderedDict[StreamLog, None]()
        self._sole = OrderedDict[StreamLog, None]()
        self._copied = OrderedDict[StreamLog, None]()
        self._queue_of: dict[StreamLog, OrderedDict[StreamLog, None]] = {}

    def add(self, log: StreamLog, *, is_begun: bool) -> None:
        """Queue `log`. `is_begun` means that the keeper was just sent a part of it."""
        if log.has_writer:
            queue = self._live
        elif log.has_copy:
            queue = self._copied
        else:
            queue = self._sole
        old_queue = self._queue_of.get(log)
        if old_queue is not None and old_queue is not queue:
            del old_queue[log]
        queue[log] = None
        self._queue_of[log] = queue
        if is_begun and not log.has_writer:
            queue.move_to_end(log, last=False)

    def remove(self, log: StreamLog) -> None:
        queue = self._queue_of.pop(log)
        del queue[log]

    def first(self) -> StreamLog | None:
        return next(iter(self._live or self._sole or self._copied), None)


class Copies:
    def __init__(self, store: Store, tasks: asyncio.TaskGroup) -> None:
        self._store = store
        self._tasks = tasks
        self._due: dict[Address, Due] = {}  # each keeper here has a task that runs `_send`
        self._silent: set[Address] = set()
        self._throttle = Throttle()
        self.had_other_keepers = False  # at any time so far
        self._view = Keepers(())  # the cache of `_keepers`

    # ---------------------------------------------------------------- sending

    async def review(self, logs: Iterable[StreamLog] | None = None) -> None:
        """Choose the targets of `logs` again, and ask them what they hold. None: all logs."""
        if any(keeper != self._store.address for keeper in self._keepers().hosts):
            self.had_other_keepers = True
        if logs is None:
            logs = self._store.snapshot()
        for number, log in enumerate(logs, 1):
            log.targets = None
            log.acked = {}
            log.refused = ()
            log.copied = -1  # below any progress, so a writer waits for the new answers
            await self.plan(log)
            if number % _LOGS_PER_YIELD == 0:
                await asyncio.sleep(0)

    async def plan(self, log: StreamLog, begun_at: Address | None = None) -> None:
        """Queue `log` for the targets that lack some of it, or drop it if it is a third copy.

        `begun_at` is the keeper that has just answered an offer of this log.
        """
        store = self._store
        if log.dropped:
            return
        with store.lock:
            progress = log.progress
            has_ended = log.end is not None
        if log.targets is None or has_ended:
            log.targets = self._keepers().ranking(log, self._silent)[:COPIES]
        others = [keeper for keeper in log.targets if keeper != store.address]
        lacking = [keeper for keeper in others if log.acked.get(keeper, -1) < progress]
        # Update `has_copy`, unless a writer here still appends. It keeps its old value while no
        # target has all of the log and some target has yet to answer.
        if has_ended or not log.has_writer:
            if len(lacking) < len(others):  # another target has all of it
                log.has_copy = True
            elif all(keeper in log.acked for keeper in lacking):  # all have answered
                log.has_copy = False
        for keeper in lacking:
            due = self._due.get(keeper)
            if due is None:
                due = self._due[keeper] = Due()
                self._tasks.create_task(self._send(keeper, due))
            due.add(log, is_begun=keeper == begun_at)
        # A writer does not wait for a silent target, if the other target has everything.
        only_silent_lack = len(lacking) < len(log.targets) and self._silent.issuperset(lacking)
        if not lacking or only_silent_lack:
            log.copied = progress
            log.bell.ring()  # wakes a writer that waits for the copies
        belongs_here = store.address == log.origin or store.address in log.targets
        if not lacking and not belongs_here and self._is_spare(log):
            await store.drop(log)

    def _is_spare(self, log: StreamLog) -> bool:
        """Return whether `log.targets` are still the best keepers, so that this copy may go."""
        ranking = self._keepers().ranking(log, self._silent)
        return ranking[:COPIES] == log.targets and self._store.address in ranking

    def warn_of_last_copies(self, logs: Iterable[StreamLog]) -> None:
        """Warn of the streams that no keeper took over, unless there never was another keeper."""
        keepers = self._keepers().hosts
        last = [
            log
            for log in logs
            # No keeper is left to take it, and its origin is not a keeper that would still have it.
            if log.targets == [] and log.origin not in keepers and not log.dropped
        ]
        if last and self.had_other_keepers:
            logger.warning(
                "%s: %d stream(s), such as %r, may be lost: the other nodes with Streams have "
                "stopped or are full. Keep one running during a restart",
                self._store.scope.node.name,
                len(last),
                last[0].channel,
                extra=log_fields("stream_without_copy", self._store.scope.node.name),
            )

    def _keepers(self) -> Keepers:
        """Return the members of the channel `KEEPERS`. `Keepers.hosts` maps each to its host."""
        members = self._store.scope.members(KEEPERS)
        if members is not self._view.members:  # it is the same object until something changes
            self._view = Keepers(members)
        return self._view

    async def _send(self, keeper: Address, due: Due) -> None:
        """Send one batch at a time, so that nothing piles up for a slow keeper."""
        scope = self._store.scope
        answer_s = with_round_trips(scope, ANSWER_S, TRANSFER_TRIPS)
        # A silent keeper is sent even empty batches, to learn when it answers again.
        while (due.first() or keeper in self._silent) and keeper in self._keepers().hosts:
            with self._store.lock:
                batch = self._take_batch(keeper, due)
            # A `review` during the request replaces each `log.acked`. The answers then go into
            # these old dicts, and so are ignored.
            acked_before = [log.acked for log in batch]
            request = ["copy", [*batch.values()]]
            try:
                reply = await scope.request(keeper, request, timeout=answer_s)
            except NO_ANSWER:
                answer_s = min(2 * answer_s, ANSWER_MAX_S)
                for log in reversed(batch):  # queue them again, in their old order
                    due.add(log, is_begun=True)
                if keeper not in self._silent:
                    self._silent.add(keeper)
                    await self.review()
                await asyncio.sleep(RETRY_S)
                continue
            answers = [*zip(batch.items(), acked_before, reply.data, strict=True)]
            now = monotonic()
            # The order is reversed because `plan` puts each log at the front of its queue.
            for (log, offer), acked, progress in reversed(answers):
                if progress is None:  # the keeper has refused the offer
                    log.targets = None
                    log.refused = (*log.refused, keeper)
                elif progress != acked.get(keeper):
                    acked[keeper] = progress
                    log.block.progress_at = now
                # Once a keeper has all that was offered of an open log, do not plan again. The
                # service calls `plan` at an interval, so that newer entries travel in batches.
                has_caught_up = progress == offer.total and log.has_writer and offer.end is None
                if not has_caught_up:
                    await self.plan(log, begun_at=keeper)
            if keeper in self._silent:  # it answers again
                self._silent.remove(keeper)
                await self.review()
        self._silent.discard(keeper)
        del self._due[keeper]

    def _take_batch(self, keeper: Address, due: Due) -> dict[StreamLog, Offer]:
        """Remove logs from `due` until their offers fill one message."""
        store = self._store
        now = monotonic()
        batch: dict[StreamLog, Offer] = {}
        room_bytes = store.page_bytes
        while (log := due.first()) is not None:
            if not log.dropped and log.expires_at > now and keeper in (log.targets or ()):
                count = log.count
                # If the keeper's progress is unknown, the offer has no entries, and only asks.
                start = max(log.acked.get(keeper, count), log.first)
                payloads = log.page(start, store.page_bytes)
                text_bytes = _CHARACTER_BYTES_MAX * len(log.channel + (log.end or ""))
                room_bytes -= _OFFER_BYTES + text_bytes + size_of(payloads)
                if batch and room_bytes < 0:
                    break
                batch[log] = Offer(
                    channel=log.channel,
                    epoch=log.epoch,
                    origin=str(log.origin),
                    keep_s=log.keep_s,
                    left_s=min(log.keep_s, log.expires_at - now),
                    size_bytes=log.size_bytes,
                    first=log.first,
                    total=count,
                    end=log.end,
                    start=start,
                    payloads=payloads,
                )
            due.remove(log)
        return batch

    # ---------------------------------------------------------------- receiving

    async def accept(self, row: list[Any], sent_at: float, block: Block | None) -> int | None:
        """Merge an offer into this node's copy. Return its progress, or None to refuse the offer.

        `sent_at` is when the offer was sent, on this node's clock. A new copy counts against the
        memory limit of `block`, which is None if no block here accepts copies.
        """
        store = self._store
        offer = Offer(*row)
        if block is None or block.closed or store.closing:
            return None
        log = store.logs.get(offer.channel)
        if log is not None and log.epoch != offer.epoch:  # another stream of the same name
            log = None
        try:
            if log is None:
                log = await self._create(offer, sent_at, block)
                if log is None:
                    return None
            with store.lock:
                return None if log.dropped else self._merge(log, offer, sent_at)
        except ClosedError:
            return None
        except QueueFullError as error:
            if self._throttle.allows("full"):
                logger.warning(
                    "no room for a copy of %r: %s",
                    offer.channel,
                    error,
                    extra=log_fields("streams_full", self._store.scope.node.name),
                )
            if log is not None:
                await store.drop(log)
            return None

    async def _create(self, offer: Offer, sent_at: float, block: Block) -> StreamLog | None:
        store = self._store
        latest = newest(store.scope, offer.channel)  # the latest of that name on any visible node
        if store.scope.node.draining or (latest and latest.epoch > offer.epoch):
            return None
        self._check_room(block, offer.size_bytes)
        log = StreamLog(
            channel=offer.channel,
            epoch=offer.epoch,
            origin=Address.parse(offer.origin),
            keep_s=offer.keep_s,
            block=block,
        )
        log.expires_at = sent_at + offer.left_s
        return log if await store.add(log) else None

    def _merge(self, log: StreamLog, offer: Offer, sent_at: float) -> int:
        store = self._store
        if log.end is not None:
            return log.progress
        if offer.first > log.first:  # drop the entries that the sender has dropped
            log.update(first=offer.first, payloads=())
        overlap = log.count - offer.start  # negative if entries are missing before the offered ones
        new = offer.payloads[overlap:] if overlap >= 0 else []
        if new:
            if max(map(len, new)) > store.entry_bytes_max:
                raise QueueFullError("an entry exceeds Config.payload_bytes_max of this node")
            self._check_room(log.block, size_of(new))
            log.update(first=0, payloads=new)  # appends, and drops nothing
        log.expires_at = max(log.expires_at, sent_at + offer.left_s)
        if offer.end is not None and log.count == offer.total:
            log.end = offer.end
            log.expires_at = sent_at + offer.left_s
            # This makes the service's next sweep call `plan`, which passes the end on to any
            # targets that the sender has not chosen.
            log.targets = None
        return log.progress

    def _check_room(self, block: Block, size_bytes: int) -> None:
        """Raise `QueueFullError` if `size_bytes` more would fill `block` beyond `COPIES_SHARE`."""
        reserved_bytes = int(block.max_bytes * (1 - COPIES_SHARE))  # for the block's own writers
        self._store.check_room(block, size_bytes + reserved_bytes)
