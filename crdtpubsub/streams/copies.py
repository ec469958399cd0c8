"""Keeps each stream on the two keepers that rank highest for it: see `placement.py`.

The origin sends them its new entries. When a keeper or a holder comes or goes, every holder sends
them what they lack. A holder drops its copy only after two keepers of higher rank have acknowledged
all of it, so the holders cannot all drop theirs. This runs in the thread of the service.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from crdtpubsub import Address, ClosedError, QueueFullError, RemoteError, UnreachableError
from crdtpubsub.internal import Throttle, child_log
from crdtpubsub.streams.directory import KEEPERS, newest
from crdtpubsub.streams.placement import Keepers
from crdtpubsub.streams.store import SHARE, Block, Store, StreamLog, size_of
from crdtpubsub.system import monotonic

logger: Final = child_log("streams")

COPIES: Final = 2
ANSWER_S: Final = 2.0
ANSWER_MAX_S: Final = 30.0
RETRY_S: Final = 0.2
NO_ANSWER: Final = (TimeoutError, UnreachableError, QueueFullError, RemoteError)


class Offer(NamedTuple):
    """The state of a log at its sender, and its entries from `start`."""

    channel: str
    epoch: str
    origin: str
    keep_s: float
    left_s: float
    size_bytes: int
    first: int
    total: int
    end: str | None
    start: int
    payloads: list[bytes]
    knows_hosts: bool = False  # release 0.3 lacks this field


class Due:
    """The logs that a keeper may lack.

    Those with a writer come first, and take turns. The others are sent whole, one after the other,
    so that an interrupted hand-over saves complete streams; the sole copies first.
    """

    def __init__(self) -> None:
        self._queues: list[OrderedDict[StreamLog, None]] = [OrderedDict() for _ in range(3)]
        self._queue_of: dict[StreamLog, OrderedDict[StreamLog, None]] = {}

    def add(self, log: StreamLog, *, is_begun: bool) -> None:
        chosen = self._queues[0 if log.has_writer else 1 + log.has_copy]
        if (queue := self._queue_of.get(log, chosen)) is not chosen:
            del queue[log]
        chosen[log], self._queue_of[log] = None, chosen
        if is_begun and not log.has_writer:
            chosen.move_to_end(log, last=False)

    def remove(self, log: StreamLog) -> None:
        del self._queue_of.pop(log)[log]

    def first(self) -> StreamLog | None:
        live, sole, copied = self._queues
        return next(iter(live or sole or copied), None)


class Copies:
    def __init__(self, store: Store, tasks: asyncio.TaskGroup) -> None:
        self._store, self._tasks = store, tasks
        self._due: dict[Address, Due] = {}  # each keeper here has a task
        self._silent: set[Address] = set()
        self._throttle = Throttle()
        self.had_other_keepers = False
        self._view = Keepers(())

    # ---------------------------------------------------------------- sending

    async def review(self, logs: Iterable[StreamLog] | None = None) -> None:
        """Choose the keepers of these logs, or of all, again, and check what they hold."""
        self.had_other_keepers |= any(x != self._store.address for x in self._keepers().hosts)
        for number, log in enumerate(self._store.snapshot() if logs is None else logs, 1):
            log.targets, log.acked, log.refused, log.copied = None, {}, (), -1
            await self.plan(log)
            if number % 256 == 0:
                await asyncio.sleep(0)

    async def plan(self, log: StreamLog, begun_at: Address | None = None) -> None:
        """Queue `log` for the keepers that lack some of it, or drop it if it is a third copy."""
        store = self._store
        if log.dropped:
            return
        with store.lock:
            progress, has_ended = log.progress, log.end is not None
        if log.targets is None or has_ended:
            log.targets = self._keepers().ranking(log, self._silent)[:COPIES]
        lacking = [x for x in log.targets if log.acked.get(x, -1) < progress and x != store.address]
        if has_ended or not log.has_writer:
            has_copy = len(lacking) < len(log.targets) - (store.address in log.targets)
            if has_copy or all(x in log.acked for x in lacking):
                log.has_copy = has_copy
        for keeper in lacking:
            if (due := self._due.get(keeper)) is None:
                due = self._due[keeper] = Due()
                self._tasks.create_task(self._send(keeper, due))
            due.add(log, is_begun=keeper == begun_at)
        if not lacking or (len(lacking) < len(log.targets) and self._silent.issuperset(lacking)):
            log.copied = progress
            log.bell.ring()
        if not lacking and store.address not in (log.origin, *log.targets) and self._is_spare(log):
            await store.drop(log)

    def _is_spare(self, log: StreamLog) -> bool:
        keepers, here = self._keepers(), self._store.address
        ranking = keepers.ranking(log, self._silent)
        if ranking[:COPIES] != log.targets or here not in ranking:
            return False
        is_offered_again = here in keepers.ranking(log, self._silent, by_host=False)[:COPIES]
        return not (log.is_from_old_release and is_offered_again)

    def warn_of_last_copies(self, logs: Iterable[StreamLog]) -> None:
        """Log the streams that no keeper took over, unless this has always been the only server."""
        store, keepers = self._store, self._keepers().hosts
        last = [x for x in logs if x.targets == [] and x.origin not in keepers and not x.dropped]
        if last and self.had_other_keepers:
            logger.warning(
                "%s: %d stream(s), such as %r, may be lost: the other nodes with Streams have "
                "stopped or are full. Keep one running during a restart",
                store.scope.node.name,
                len(last),
                last[0].channel,
            )

    def _keepers(self) -> Keepers:
        if (members := self._store.scope.members(KEEPERS)) is not self._view.members:
            self._view = Keepers(members)
        return self._view

    async def _send(self, keeper: Address, due: Due) -> None:
        """Send one batch at a time, so that nothing piles up for a slow keeper."""
        scope, answer_s = self._store.scope, ANSWER_S
        while (due.first() or keeper in self._silent) and keeper in self._keepers().hosts:
            with self._store.lock:
                batch = self._take_batch(keeper, due)
            acks = [log.acked for log in batch]  # a review replaces them, and so voids the answers
            request = ["copy", [*batch.values()]]
            try:
                reply = await scope.request(keeper, request, timeout=answer_s, max_age_s=answer_s)
            except NO_ANSWER:
                answer_s = min(2 * answer_s, ANSWER_MAX_S)
                for log in reversed(batch):
                    due.add(log, is_begun=True)
                if keeper not in self._silent:
                    self._silent.add(keeper)
                    await self.review()
                await asyncio.sleep(RETRY_S)
                continue
            answers, now = [*zip(batch.items(), acks, reply.data, strict=True)], monotonic()
            for (log, offer), acked, progress in reversed(answers):  # each goes to the front
                if progress is None:
                    log.targets, log.refused = None, (*log.refused, keeper)
                elif progress != acked.get(keeper):
                    acked[keeper], log.block.progress_at = progress, now
                if progress != offer.total or not log.has_writer or offer.end is not None:
                    await self.plan(log, keeper)  # otherwise newer entries wait for the next round
            if keeper in self._silent:
                self._silent.remove(keeper)
                await self.review()
        self._silent.discard(keeper)
        del self._due[keeper]

    def _take_batch(self, keeper: Address, due: Due) -> dict[StreamLog, Offer]:
        store, now = self._store, monotonic()
        batch: dict[StreamLog, Offer] = {}
        room_bytes = store.page_bytes
        while (log := due.first()) is not None:
            if not log.dropped and log.expires_at > now and keeper in (log.targets or ()):
                count = log.count
                start = max(log.acked.get(keeper, count), log.first)  # unknown: only ask
                page = log.page(start, store.page_bytes)
                room_bytes -= 256 + 4 * len(log.channel + (log.end or "")) + size_of(page)
                if batch and room_bytes < 0:
                    break
                left_s = min(log.keep_s, log.expires_at - now)
                batch[log] = Offer(
                    log.channel, log.epoch, str(log.origin), log.keep_s, left_s,
                    log.size_bytes, log.first, count, log.end, start, page, True,
                )  # fmt: skip
            due.remove(log)
        return batch

    # ---------------------------------------------------------------- receiving

    async def accept(self, row: list[Any], sent_at: float, block: Block | None) -> int | None:
        """Merge an offer into `block`. Return the `progress` of the copy, or None to refuse it."""
        store, offer = self._store, Offer(*row[: len(Offer._fields)])
        if block is None or block.closed or store.closing:
            return None
        log = store.logs.get(offer.channel)
        if log is not None and log.epoch != offer.epoch:
            log = None
        try:
            if log is None and (log := await self._create(offer, sent_at, block)) is None:
                return None
            log.is_from_old_release |= not offer.knows_hosts
            with store.lock:
                return None if log.dropped else self._merge(log, offer, sent_at)
        except ClosedError:
            return None
        except QueueFullError as error:
            if self._throttle.allows("full"):
                logger.warning("no room for a copy of %r: %s", offer.channel, error)
            if log is not None:
                await store.drop(log)
            return None

    async def _create(self, offer: Offer, sent_at: float, block: Block) -> StreamLog | None:
        store = self._store
        latest = newest(store.scope, offer.channel)
        if store.scope.node.draining or (latest and latest.epoch > offer.epoch):
            return None
        self._check_room(block, offer.size_bytes)
        log = StreamLog(
            offer.channel, offer.epoch, Address.parse(offer.origin), offer.keep_s, block
        )
        log.expires_at = sent_at + offer.left_s
        return log if await store.add(log) else None

    def _merge(self, log: StreamLog, offer: Offer, sent_at: float) -> int:
        store = self._store
        if log.end is not None:
            return log.progress
        if offer.first > log.first:
            log.update(offer.first, ())
        if (known := log.count - offer.start) >= 0 and (new := offer.payloads[known:]):
            if max(map(len, new)) > store.entry_bytes_max:
                raise QueueFullError("an entry exceeds Config.payload_bytes_max of this node")
            self._check_room(log.block, size_of(new))
            log.update(0, new)
        log.expires_at = max(log.expires_at, sent_at + offer.left_s)
        if offer.end is not None and log.count == offer.total:
            log.end, log.expires_at = offer.end, sent_at + offer.left_s
            log.targets = None  # the sweep passes the end on to keepers that the sender ignores
        return log.progress

    def _check_room(self, block: Block, size_bytes: int) -> None:
        self._store.check_room(block, size_bytes + int(block.max_bytes * (1 - SHARE)))
