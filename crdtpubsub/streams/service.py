"""The streams of one node: a thread answers readers, sends copies, and drops expired streams.

In a thread of its own, it does so while the application computes or blocks its event loop. The
first `Streams` block starts it, and it ends with the node. A stream has four stages:

    1. A writer calls `append` for each entry, which stores it and publishes it *live* to the
       readers that listen. A reader that is late or has missed entries calls `fetch`. At its
       size limit, the writer first waits for its fastest reader: see `pacing.py`.
    2. In each *round* of `_copy_changes`, the thread copies the new entries to other nodes.
    3. When the writer's block ends or its node drains, `_hand_over` waits until they have it all.
    4. `keep_s` after the stream's end, `_sweep` drops it on each node.

The terms:

    block       one `with Streams(...)` statement, as an account for the memory of its logs
    log         one stream as this node holds it: the original, or a copy
    leftovers   the logs that stay after their block has ended
    epoch       identifies one stream among those of a name; a later stream has a greater one
    channel     the channel that is named after a stream, in the scope `STREAMS_SCOPE`
    holder      a node that has a log of a stream. It announces that by a *listing*, which is a
                member of the stream's channel.
    origin      the holder at which the stream is written
    keeper      a node that accepts copies: a member of `directory.KEEPERS`
    targets     the keepers that should hold a log. `Copies.plan` sends them what they lack, and
                `Copies.review` chooses them anew first.

Readers get entries in *pages*. A page is the list `[start, payloads, total, end]`:

    start       the position of the first of `payloads`
    payloads    packed entries, perhaps none
    total       the number of entries that the sender knows of
    end         None while the stream is open, "" if it has finished, or else the writer's error

The answer to a fetch has a fifth item: whether the writer's process may still run.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any, Final
from weakref import WeakValueDictionary

from crdtpubsub import Address, ClosedError, ForkedError, Message, Node, QueueFullError, Snapshot
from crdtpubsub._api.for_integrations import (
    log_fields,
    open_client,
    runtime_of,
    wait_for_all_members,
    with_round_trips,
    without_first_wait,
)
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.conditions import next_signal, wait_until
from crdtpubsub._util.concurrency.native import thread
from crdtpubsub._util.system import monotonic
from crdtpubsub.names import STREAMS_SCOPE
from crdtpubsub.streams import directory
from crdtpubsub.streams.copies import Copies, logger
from crdtpubsub.streams.handover import Handover
from crdtpubsub.streams.pacing import Pacing
from crdtpubsub.streams.placement import host_of
from crdtpubsub.streams.store import ENTRY_BYTES, Block, Store, StreamLog

ROUND_S: Final = 0.05
"""New entries of all streams are copied together at this interval. Readers get them at once."""
LIVE_BYTES: Final = 32 * 1024
"""A stream publishes this much in a round. Readers fetch the rest at their own pace, so a fast
writer does not fill the send buffers."""
SYNCED_S: Final = 0.5
"""A new keeper waits this long, beyond the round trips, for the other nodes to learn of it."""
SWEEP_S: Final = 1.0
"""The interval at which expired streams are dropped, and the readers' positions are reported."""
REVIEW_SWEEPS: Final = 30
"""After this many sweeps, the keepers that have refused a copy are asked again."""


class _WeakBell(Bell):
    """A bell that can be a value of a `WeakValueDictionary`."""

    __slots__ = ("__weakref__",)


class StreamService:
    """What all `Streams` blocks of one node share. Any thread may use the public names."""

    def __init__(self, node: Node) -> None:
        self.scope = without_first_wait(node.scope(STREAMS_SCOPE))
        # This client answers requests, and is the member of the keepers. A drain should end that
        # membership; requests still reach the client's address then. Only a client that is created
        # during a drain needs `outlives_drain`, or the node would refuse it.
        self._client = open_client(self.scope, overflow="drop_oldest", outlives_drain=node.draining)
        self.store = Store(self.scope, self._client.address)
        self.handover = Handover(self.store)
        self.pacing = Pacing(self.store)
        self.runtime = runtime_of(node)
        self._pid = os.getpid()
        self._changed: dict[StreamLog, None] = {}  # the logs to copy in the next round
        self._urgent = False  # the next round does not wait for `ROUND_S`
        self._closed_blocks = deque[Block]()  # the thread has yet to hand these over
        self._listing_bells = WeakValueDictionary[str, Bell]()  # of waiting readers, by channel
        self._knows_members = False  # a block has already waited for the other nodes' members
        self._ended = False  # the thread has ended
        self._bell = Bell()

    @classmethod
    async def of(cls, node: Node) -> StreamService:
        """Return the service of a node; start it if there is none."""
        runtime = runtime_of(node)
        runtime.status.check()
        service: StreamService | None = runtime.singletons.get(cls)
        if service is None:
            new = cls(node)
            try:
                service = runtime.singletons.setdefault(cls, new)
                if service is new:
                    # A drain calls `_stop`, and waits until `_on_ended` removes it from this set.
                    runtime.drain.services.add(new._stop)
                    thread(new._run, "crdtpubsub-streams").start()
                else:  # another thread was faster
                    await new._client.close()
            except BaseException:
                new._on_ended()
                await new._client.close()  # ends the thread, if it runs
                raise
        assert service is not None
        return service

    async def open(self, block: Block) -> None:
        with self.store.lock:
            self.check(block)
            self.store.blocks[block] = None
        try:
            if block.keeps_copies:
                await self._join_keepers()
            if block.keeps_copies or not self._knows_members:
                # Learn the listings and keepers of the other nodes, and let them learn this keeper.
                # `Node.met` would also wait for the members of all other scopes.
                await wait_for_all_members(self.scope)
                with suppress(TimeoutError):
                    await self.scope.synced(timeout=with_round_trips(self.scope, SYNCED_S))
                self._knows_members = True
        except BaseException:
            self._begin_closing(block)
            raise

    async def close(self, block: Block) -> None:
        if not self.is_forked():
            self._begin_closing(block)
            await wait_until(self._bell, lambda: block.handed_over or self._ended)

    def _begin_closing(self, block: Block) -> None:
        with self.store.lock:
            if not block.closed:
                self._closed_blocks.append(block)
                block.closed = True
        self._bell.ring()

    async def _join_keepers(self) -> None:
        if not self.scope.node.draining:
            with suppress(ClosedError):  # the drain has just begun
                await self._client.join(
                    directory.KEEPERS, meta=host_of(self.scope.node.endpoint), wait=False
                )

    def _stop(self) -> None:
        """Make the thread hand over all logs and end. The node calls this when it drains."""
        self.store.closing = True
        self._bell.ring()

    def is_forked(self) -> bool:
        return os.getpid() != self._pid

    def check(self, block: Block) -> None:
        if self.is_forked():
            raise ForkedError("this Streams was opened before os.fork; open one in each process")
        if block.closed or self.store.closing:
            raise ClosedError("this Streams, or its node, is closed")

    async def fetch(
        self, holder: Address, channel: str, epoch: str, start: int, timeout_s: float
    ) -> Any:
        """Return the holder's page, as `_page` does."""
        if holder == self.store.address:
            return self._page(channel, epoch, start)
        request = ["fetch", channel, epoch, start]
        reply = await self.scope.request(holder, request, timeout=timeout_s)
        return reply.data

    async def next_listing(self, channel: str, ready: Callable[[], bool], timeout_s: float) -> None:
        """Wait for a new holder of a stream, unless `ready()` is true already.

        This avoids `wait_for`, which would leave the channel's member list in the node's cache.
        """
        with self.store.lock:
            bell = self._listing_bells.setdefault(channel, _WeakBell())
        await next_signal(bell, ready, timeout_s)

    def append(self, log: StreamLog, payload: bytes, limit_bytes: int) -> int:
        """Append an entry. Return the number of entries so far, or 0 if the log is not open."""
        store = self.store
        size_bytes = len(payload) + ENTRY_BYTES
        with store.lock:
            if log.dropped or log.end is not None:
                return 0
            # To make room within the stream's limit, the entries before `first` are dropped.
            first, freed_bytes = log.excess(limit_bytes - size_bytes)
            store.check_room(log.block, size_bytes - freed_bytes)
            was_idle = not self._changed
            self._changed[log] = None
            log.update(first, (payload,))
            log.live_bytes += size_bytes
            total = log.count
            is_live = log.live_bytes <= LIVE_BYTES
        if is_live:
            self._publish(log, total, [payload], end=None)
        if was_idle:
            self._bell.ring()
        return total

    async def wait_for_reader(self, log: StreamLog, size_bytes: int, limit_bytes: int) -> None:
        if self.pacing.must_wait(log, size_bytes, limit_bytes):
            self._publish(log, log.count, [], end=None)  # readers that have caught up report that
            await self.pacing.wait_for_reader(log, size_bytes, limit_bytes)

    def finish(self, log: StreamLog, end: str) -> bool:
        """End the log, unless it is no longer open; return whether it was."""
        with self.store.lock:
            if log.dropped or log.end is not None:
                return False
            now = monotonic()  # first, so that no interrupt can fall between the two stores
            log.end = end
            log.expires_at = now + log.keep_s
        self.copy_now(log)
        self._publish(log, log.count, [], end)
        return True

    def copy_now(self, log: StreamLog) -> None:
        with self.store.lock:
            self._changed[log] = None
            self._urgent = True
        self._bell.ring()

    def _publish(self, log: StreamLog, total: int, payloads: list[bytes], end: str | None) -> None:
        page = [total - len(payloads), payloads, total, end]
        try:
            self.scope.publish_nowait(directory.live_channel(log.epoch), page)
        except QueueFullError:
            return  # readers fetch what they miss

    def _page(self, channel: str, epoch: str, start: int) -> list[object] | None:
        """Return the answer to a fetch, or None if this node does not hold that stream."""
        with self.store.lock:
            log = self.store.logs.get(channel)
            if log is None or log.epoch != epoch:
                return None
            payloads = [] if start < log.first else log.page(start, self.store.page_bytes)
            page: list[object] = [max(start, log.first), payloads, log.count, log.end]
        origin_may_run = bool(self.runtime.lookups.may_be_alive(log.origin.node))
        return [*page, origin_may_run]

    # ---------------------------------------------------------------- in the thread

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        except* ClosedError:
            pass
        except* Exception:  # noqa: BLE001  (all later calls of its blocks raise `ClosedError`)
            logger.exception(
                "%s: Streams has failed",
                self.scope.node.name,
                extra=log_fields("internal_error", self.scope.node.name),
            )
        finally:
            self._on_ended()

    def _on_ended(self) -> None:
        # Unregister this service, so that the next block starts a new one. During a drain it stays
        # registered, so that `check` refuses new blocks.
        singletons = self.runtime.singletons
        if singletons.get(StreamService) is self and not self.scope.node.draining:
            del singletons[StreamService]
        self.runtime.drain.services.discard(self._stop)
        self.store.closing = self._ended = True
        self._bell.ring()

    async def _serve(self) -> None:
        store = self.store
        tasks = asyncio.TaskGroup()
        self._copies = Copies(store, tasks)
        try:
            async with self._client, tasks:
                tasks.create_task(self._answer_requests())
                tasks.create_task(self._copy_changes())
                tasks.create_task(self._sweep())
                tasks.create_task(self.pacing.run(tasks))
                tasks.create_task(self._watch_keepers())
                tasks.create_task(self._watch_holders())
                await self._retire_blocks_until_closing(tasks)
                with store.lock:
                    blocks = [*store.blocks]
                await self._hand_over(blocks, may_hold_copies=True)
                raise ClosedError  # ends the other tasks
        finally:
            self.handover.warn_of_dropped(is_last=True)
            if not store.closing and self._copies.had_other_keepers:
                self.handover.warn_of_sole_leftovers()
            store.closing = True
            for log in store.snapshot():
                await store.drop(log)

    async def _retire_blocks_until_closing(self, tasks: asyncio.TaskGroup) -> None:
        while not self.store.closing:
            await wait_until(self._bell, lambda: self.store.closing or bool(self._closed_blocks))
            while self._closed_blocks:
                tasks.create_task(self._retire(self._closed_blocks.popleft()))

    async def _retire(self, block: Block) -> None:
        await self._hand_over([block], may_hold_copies=block.keeps_copies)
        await self.store.retire(block)
        self.handover.count_dropped(await self.store.trim_leftovers())
        block.handed_over = True
        self._bell.ring()

    async def _hand_over(self, blocks: list[Block], *, may_hold_copies: bool) -> None:
        """End the open streams of `blocks`, and wait until other nodes hold all their logs.

        `may_hold_copies`: the blocks may have accepted copies, so their logs need new targets.
        """
        store = self.store
        with store.lock:
            # After the last block that keeps copies, this node leaves the keepers. Its process may
            # end next, so it also hands over what other ended blocks have left.
            is_leaving = may_hold_copies and store.keeping_block() is None
            if is_leaving:
                closed = (block for block in store.blocks if block.closed)
                blocks = list({*blocks, *closed, store.leftovers})
            logs = [log for block in blocks for log in block.logs]
        own = [log for log in logs if log.origin == store.address]
        were_open = [log for log in own if self.finish(log, end="its Streams was closed")]
        if were_open:
            self.handover.warn_of_open_writers(were_open)
        if is_leaving:
            await self._client.leave(directory.KEEPERS)
            if store.keeping_block() is not None:  # another block has just begun
                await self._join_keepers()
        if may_hold_copies:
            await self._copies.review(logs)
        await self.handover.wait(logs, blocks)
        # Warn of the logs that no other keeper has taken. `handover.wait` has done that only for
        # the blocks that keep no copies.
        if is_leaving:
            kept = [log for log in logs if log.block.keeps_copies or log.block is store.leftovers]
            self._copies.warn_of_last_copies(kept)

    async def _answer_requests(self) -> None:
        while True:
            request = await self._client.get()
            if isinstance(request, Message) and request.wants_reply:
                with suppress(QueueFullError):  # the caller asks again
                    await self._reply(request)
            del request  # it may be large
            await asyncio.sleep(0)

    async def _reply(self, request: Message) -> None:
        """The replies are not awaited: a slow caller must not delay the others."""
        match request.data:
            case ["fetch", str(channel), str(epoch), int(start)]:
                request.reply(self._page(channel, epoch, start))
            case ["copy", list(rows)]:
                sent_at = monotonic() - request.age_s
                block = self.store.keeping_block()
                request.reply([await self._copies.accept(row, sent_at, block) for row in rows])
            case ["read", list(rows)]:
                self.pacing.on_report(request.sender, rows)
                request.reply(None)
            case _:
                request.fail("unknown request")

    async def _copy_changes(self) -> None:
        while True:
            # `again_s` also checks without a ring, which an interrupt in `append` can skip.
            await wait_until(self._bell, lambda: bool(self._changed), again_s=SWEEP_S)
            with suppress(TimeoutError):
                await wait_until(self._bell, lambda: self._urgent, timeout_s=ROUND_S)
            with self.store.lock:
                changed, self._changed = self._changed, {}
                self._urgent = False
                totals = [(log, log.count, log.live_bytes) for log in changed]
                for log in changed:
                    log.live_bytes = 0
            for log, total, live_bytes in totals:
                if live_bytes > LIVE_BYTES:
                    # Some entries were not published. An empty page makes the readers fetch them.
                    self._publish(log, total, [], end=None)
            for log in changed:
                await self._copies.plan(log)
            await asyncio.sleep(0)

    async def _sweep(self) -> None:
        for number in count(1):
            await asyncio.sleep(SWEEP_S)
            self.handover.warn_of_dropped()
            self.pacing.report_all()
            now = monotonic()
            for log in self.store.snapshot():
                if log.readers:
                    self.pacing.forget_gone_readers(log)
                # The copy of an open stream expires too, in case its origin has died. While the
                # origin is up, renew the copy: its writer may append nothing for a long time.
                if log.end is None and self._needs_renewal(log, now) and self._origin_is_up(log):
                    log.expires_at = now + log.keep_s + SWEEP_S
                elif log.expires_at <= now:
                    await self.store.drop(log)
                if log.refused and number % REVIEW_SWEEPS == 0:  # they may have room by now
                    log.targets = None
                    log.refused = ()
                # A new copy has no targets either. It needs them, because its sender may have died
                # or chosen other keepers.
                if log.targets is None:
                    await self._copies.plan(log)

    def _needs_renewal(self, log: StreamLog, now: float) -> bool:
        """Return whether an open copy was last renewed two sweeps ago, or has expired.

        Whenever the origin sends entries, the copy's expiry moves to `keep_s` from then. At the
        origin itself, an open log has no expiry.
        """
        return log.expires_at - now <= max(log.keep_s - 2 * SWEEP_S, 0)

    def _origin_is_up(self, log: StreamLog) -> bool:
        return directory.is_origin_listed(self.scope, log.channel, log.epoch, log.origin)

    async def _watch_keepers(self) -> None:
        async for _ in self.scope.watch(directory.KEEPERS):
            await self._copies.review()

    async def _watch_holders(self) -> None:
        """Wake readers that await a stream, drop replaced logs, and replace lost copies."""
        logs = self.store.logs
        async for item in self.scope.watch(prefix=directory.PREFIX, interval=ROUND_S):
            joined = item.members if isinstance(item, Snapshot) else item.joined
            for listing in directory.read_listings(joined):
                bell = self._listing_bells.get(listing.channel)
                if bell is not None:
                    bell.ring()
                log = logs.get(listing.channel)
                if log is not None and log.epoch < listing.epoch:
                    await self.store.drop(log)
            if isinstance(item, Snapshot):
                await self._copies.review()
                continue
            for listing in directory.read_listings(item.left):
                log = logs.get(listing.channel)
                if log is not None and listing.holder != self.store.address:
                    log.acked = {}  # a holder is gone, so ask the targets again what they have
                    await self._copies.plan(log)
