"""The thread of a `Streams`: it answers readers, sends copies, and drops expired streams.

In a thread of its own, it does so while the application computes or blocks its event loop.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any, Final
from weakref import WeakValueDictionary

from crdtpubsub import (
    Address,
    ClosedError,
    ForkedError,
    Message,
    Node,
    QueueFullError,
    Snapshot,
)
from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.native import thread
from crdtpubsub.concurrency.waits import next_signal, wait_until
from crdtpubsub.names import STREAMS_SCOPE
from crdtpubsub.runtime.reports.throttle import Throttle
from crdtpubsub.streams import directory
from crdtpubsub.streams.copies import Copies, logger
from crdtpubsub.streams.store import ENTRY_BYTES, Log, Store
from crdtpubsub.system import monotonic

ROUND_S: Final = 0.05
"""New entries of all streams are copied together at this interval. Readers get them at once."""
LIVE_BYTES: Final = 32 * 1024
"""A stream publishes this much in a round. Readers fetch the rest at their own pace, so a fast
writer does not fill the send buffers."""
SWEEP_S: Final = 1.0
REVIEW_SWEEPS: Final = 30
DISCOVERY_S: Final = 5.0
HANDOVER_S: Final = 5.0


class _WeakBell(Bell):
    __slots__ = ("__weakref__",)


class Service:
    """Any thread may use the public names."""

    def __init__(self, node: Node, max_bytes: int, *, keep_copies: bool) -> None:
        self.scope = node.scope(STREAMS_SCOPE)
        self._client = self.scope.client()
        self.store = Store(self.scope, self._client.address, max_bytes)
        self._keep_copies = keep_copies
        self._pid = os.getpid()
        self._changed: dict[Log, None] = {}
        self._awaited = WeakValueDictionary[str, Bell]()
        self._urgent = self._ended = False
        self._bell = Bell()
        self._throttle = Throttle()
        self._drain = node._runtime.drain  # noqa: SLF001  (the API has no such hook)
        self._thread = thread(self._run, "crdtpubsub-streams")

    async def start(self) -> None:
        try:
            self._thread.start()
            if self._keep_copies:
                await self._client.join(directory.KEEPERS)
            # This waits for the scope's members. `met` would also wait for all churn to stop.
            await self.scope.publish("nobody", None, confirm=DISCOVERY_S)
            with suppress(TimeoutError):
                await self.scope.synced(timeout=0.5)
        except BaseException:
            await self._client.close()  # ends the thread
            raise

    async def close(self) -> None:
        if not self.is_forked():
            self._stop()
            await wait_until(self._bell, lambda: self._ended)

    def _stop(self) -> None:
        self.store.closing = True
        self._bell.ring()

    def is_forked(self) -> bool:
        return os.getpid() != self._pid

    def check(self) -> None:
        if self.is_forked():
            raise ForkedError("this Streams was opened before os.fork; open one in each process")
        if self.store.closing:
            raise ClosedError("this Streams, or its node, is closed")

    async def fetch(
        self, holder: Address, channel: str, epoch: str, start: int, timeout_s: float
    ) -> Any:
        """Return the holder's `[start, payloads, total, end]`, or None if it lacks the stream."""
        if holder == self.store.address:
            return self._page(channel, epoch, start)
        ask = ["fetch", channel, epoch, start]
        return (await self.scope.request(holder, ask, timeout=timeout_s, max_age_s=timeout_s)).data

    async def next_listing(self, channel: str, ready: Callable[[], bool], timeout_s: float) -> None:
        """Wait for a new holder. `wait_for` would leave the channel in the node's cache."""
        with self.store.lock:
            bell = self._awaited.setdefault(channel, _WeakBell())
        await next_signal(bell, ready, timeout_s)

    def append(self, log: Log, payload: bytes, limit_bytes: int) -> int:
        """Return the number of entries so far, or 0 if the log is no longer open."""
        store, size_bytes = self.store, len(payload) + ENTRY_BYTES
        with store.lock:
            if log.dropped or log.end is not None:
                return 0
            first, freed_bytes = log.excess(limit_bytes - size_bytes)
            store.check_room(size_bytes - freed_bytes)
            was_idle, self._changed[log] = not self._changed, None
            store.used_bytes += log.update(first, (payload,))
            log.live_bytes += size_bytes
            total, is_live = log.count, log.live_bytes <= LIVE_BYTES
        if is_live:
            self._publish(log, total, [payload], None)
        if was_idle:
            self._bell.ring()
        return total

    def finish(self, log: Log, end: str) -> bool:
        """End the log, unless it is no longer open; return whether it was."""
        with self.store.lock:
            if log.dropped or log.end is not None:
                return False
            log.end, log.expires_at = end, monotonic() + log.keep_s
        self.copy_now(log)
        self._publish(log, log.count, [], end)
        return True

    def copy_now(self, log: Log) -> None:
        with self.store.lock:
            self._changed[log], self._urgent = None, True
        self._bell.ring()

    async def wait_for_copies(self, log: Log, waited_s: float = 0.0) -> None:
        timeout_s = HANDOVER_S - waited_s
        try:
            await wait_until(
                log.bell, lambda: log.dropped or log.copied >= log.progress, timeout_s=timeout_s
            )
        except TimeoutError:
            self._warn_of_loss(log, f"its copies were not complete after {HANDOVER_S:g} s")
        if log.targets == [] and not self._keep_copies:  # a server may well be the only one
            self._warn_of_loss(log, "no other node with Streams keeps a copy")

    def _warn_of_loss(self, log: Log, cause: str) -> None:
        if self._throttle.allows(cause):
            text = "%s: %r may end with this process: %s"
            logger.warning(text, self.scope.node.name, log.channel, cause)

    def _publish(self, log: Log, total: int, payloads: list[bytes], end: str | None) -> None:
        page = [total - len(payloads), payloads, total, end]
        try:
            self.scope.publish_nowait(directory.live_channel(log.epoch), page)
        except QueueFullError:
            return  # readers fetch what they miss

    def _page(self, channel: str, epoch: str, start: int) -> list[object] | None:
        with self.store.lock:
            if (log := self.store.logs.get(channel)) is None or log.epoch != epoch:
                return None
            if start < log.first:
                return [log.first, [], log.count, log.end]
            return [start, log.page(start, self.store.page_bytes), log.count, log.end]

    # ---------------------------------------------------------------- in the thread

    def _run(self) -> None:
        self._drain.services.add(self._stop)
        try:
            asyncio.run(self._serve())
        except* ClosedError:
            pass
        except* Exception:  # noqa: BLE001  (all later calls raise `ClosedError`)
            logger.exception("%s: Streams has failed", self.scope.node.name)
        finally:
            self._drain.services.discard(self._stop)
            self.store.closing = self._ended = True
            self._bell.ring()

    async def _serve(self) -> None:
        store = self.store
        try:
            async with self._client, asyncio.TaskGroup() as tasks:
                self._copies = Copies(store, tasks)
                for work in (self._answer, self._copy, self._sweep, self._keepers, self._holders):
                    tasks.create_task(work())
                await wait_until(self._bell, lambda: store.closing)
                await self._hand_over()
                raise ClosedError  # ends the other tasks
        finally:
            store.closing = True
            for log in store.snapshot():
                await store.drop(log)

    async def _hand_over(self) -> None:
        await self._client.leave(directory.KEEPERS)
        logs, began_at = self.store.snapshot(), monotonic()
        own = [log for log in logs if log.origin == self.store.address]
        if failed := [log for log in own if self.finish(log, "its Streams was closed")]:
            logger.warning(
                "%s: Streams closed with %d open writer(s), such as %r, so their readers fail; "
                "let the writers finish first. A worker does so by calling drain before it closes "
                "Streams",
                self.scope.node.name,
                len(failed),
                failed[0].channel,
            )
        await self._copies.review()
        for log in logs:
            await self.wait_for_copies(log, monotonic() - began_at)
        if self._keep_copies:  # otherwise `wait_for_copies` has warned
            self._copies.warn_of_last_copies()

    async def _answer(self) -> None:
        while True:
            if isinstance(request := await self._client.get(), Message) and request.wants_reply:
                with suppress(QueueFullError):  # the caller asks again
                    await self._reply(request)
            del request  # it may be large
            await asyncio.sleep(0)

    async def _reply(self, request: Message) -> None:
        """The replies are not awaited: a slow caller must not delay the others."""
        match request.data:
            case ["fetch", str(channel), str(epoch), int(start), *_]:
                request.reply(self._page(channel, epoch, start))
            case ["copy", list(rows), *_]:
                sent_at = monotonic() - request.age_s
                request.reply([await self._copies.accept(row, sent_at) for row in rows])
            case _:
                request.fail("unknown request")

    async def _copy(self) -> None:
        while True:
            await wait_until(self._bell, lambda: bool(self._changed), again_s=SWEEP_S)
            with suppress(TimeoutError):
                await wait_until(self._bell, lambda: self._urgent, timeout_s=ROUND_S)
            with self.store.lock:
                changed, self._changed, self._urgent = self._changed, {}, False
                totals = [(log, log.count, log.live_bytes) for log in changed]
                for log in changed:
                    log.live_bytes = 0
            for log, total, live_bytes in totals:
                if live_bytes > LIVE_BYTES:  # some entries were not published
                    self._publish(log, total, [], None)
            for log in changed:
                await self._copies.plan(log)
            await asyncio.sleep(0)

    async def _sweep(self) -> None:
        for number in count(1):
            await asyncio.sleep(SWEEP_S)
            now = monotonic()
            for log in self.store.snapshot():
                if log.end is None and self._is_idle(log, now) and self._has_writer(log):
                    log.expires_at = now + log.keep_s + SWEEP_S
                elif log.expires_at <= now:
                    await self.store.drop(log)
                if log.refused and number % REVIEW_SWEEPS == 0:  # they may have room by now
                    log.targets, log.refused = None, ()
                if log.targets is None:  # also a new copy: its sender may have died, or chosen anew
                    await self._copies.plan(log)

    def _is_idle(self, log: Log, now: float) -> bool:
        """Each offer renews an open copy. At its origin, an open log has no expiry."""
        return log.expires_at - now <= max(log.keep_s - 2 * SWEEP_S, 0)

    def _has_writer(self, log: Log) -> bool:
        return directory.is_origin_listed(self.scope, log.channel, log.epoch, log.origin)

    async def _keepers(self) -> None:
        async for _ in self.scope.watch(directory.KEEPERS):
            await self._copies.review()

    async def _holders(self) -> None:
        """Wake early readers, drop replaced streams, and repair those that have lost a holder."""
        logs = self.store.logs
        async for item in self.scope.watch(prefix=directory.PREFIX, interval=ROUND_S):
            joined = item.members if isinstance(item, Snapshot) else item.joined
            for listing in directory.read_listings(joined):
                if (bell := self._awaited.get(listing.channel)) is not None:
                    bell.ring()
                if (log := logs.get(listing.channel)) and log.epoch < listing.epoch:
                    await self.store.drop(log)
            if isinstance(item, Snapshot):
                await self._copies.review()
                continue
            for listing in directory.read_listings(item.left):
                if (log := logs.get(listing.channel)) and listing.holder != self.store.address:
                    log.acked = {}
                    await self._copies.plan(log)
