"""The entries that one node holds, within the memory limits of its `Streams` blocks.

A resumable stream is a sequence of *entries* that one node writes, and other nodes copy. A *log* is
one stream as this node holds it: the original, or a copy. A *block* is one `with Streams(...)`
statement. Each log counts against the memory limit of one block. A block ends in three steps:

    1. It is `closed`, and waits until other nodes have copied its logs.
    2. `Store.retire` moves the logs that it has written to `Store.leftovers`, a block that stands
       for all ended ones. Its copies move to another block, or are dropped.
    3. `Store.trim_leftovers` enforces the limit of the leftovers. The block has then `handed_over`.

Further terms:

    channel   each stream name has one, so the channel stands for the name
    epoch     identifies one stream among those of a name; a later stream has a greater one
    service   the thread that serves the streams of a node; it has one client `Address`
    origin    the address of the service at which a stream is written
    listing   a member of the stream's channel, by which this node announces that it holds the log
    keeper    a node that accepts copies; `copies.py` sends them, and sets the fields about them
"""

from array import array
from bisect import bisect
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, pairwise
from math import inf
from typing import Final, NamedTuple

from crdtpubsub import Address, Client, ClosedError, NodeId, QueueFullError, Scope
from crdtpubsub._api.for_integrations import open_client
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub.streams.directory import listing_id

ENTRY_BYTES: Final = 64
LOG_BYTES: Final = 4096
"""What an entry counts besides its payload, and a stream besides its entries."""
HEADER_BYTES: Final = 2048
"""The most that a message needs for one stream, besides its entries."""
PAGE_BYTES: Final = 256 * 1024  # a *page* is the entries that travel in one message
COPIES_SHARE: Final = 0.75
"""A block accepts copies up to this share of `max_bytes`. The rest is for its own writers."""


def size_of(payloads: Sequence[bytes]) -> int:
    return sum(map(len, payloads)) + ENTRY_BYTES * len(payloads)


@dataclass(slots=True, eq=False)
class Block:
    """The share of one `Streams` block in the store: what it has written, or taken as copies."""

    max_bytes: int
    keeps_copies: bool
    logs: dict[StreamLog, None] = field(default_factory=dict)
    used_bytes: int = 0
    closed: bool = False
    handed_over: bool = False  # it has ended, so its `with` statement may return
    progress_at: float = -inf  # when a keeper last acknowledged more of its logs


class ReaderReport(NamedTuple):
    """How far the fastest reader of one node is."""

    position: int  # of the first entry that it lacks
    until: float  # when this report lapses


@dataclass(slots=True, eq=False)
class StreamLog:
    """The entries `first` to `count - 1` of a stream. All nodes number the entries alike."""

    channel: str
    epoch: str
    origin: Address
    keep_s: float  # for how long it stays after its end
    block: Block
    first: int = 0  # earlier entries were dropped at the size limit
    end: str | None = None  # None while open, '' if finished, or else the writer's error
    size_bytes: int = LOG_BYTES
    expires_at: float = inf
    listing: Client | None = None
    dropped: bool = False
    # Appended since the last round of copying. Entries beyond `LIVE_BYTES` are not published, so
    # the readers must fetch them.
    live_bytes: int = 0
    has_writer: bool = False  # a local writer still appends to it, or waits for its copies
    # At the origin, by node; see `pacing.py`. None stands for readers that have yet to find it.
    readers: dict[NodeId | None, ReaderReport] = field(default_factory=dict)

    targets: list[Address] | None = None  # the keepers that should hold it; None: not chosen yet
    acked: dict[Address, int] = field(default_factory=dict)  # each keeper's `progress`
    refused: tuple[Address, ...] = ()  # the keepers that have refused it
    copied: int = -1  # the `progress` that needs no more copying; an ending writer waits for it
    has_copy: bool = False  # another keeper has all of it, according to the latest answers
    bell: Bell = field(default_factory=Bell)  # rings when `copied`, `dropped` or `readers` is set

    # All entries share one buffer: an object for each small entry would triple the memory, and
    # fragment the heap. `_bounds` has the byte offsets of the entries, counted from the start of
    # the whole stream. For example, after the entries b"ab", b"c" and b"def", of which the first
    # was removed: `_data` is b"cdef", `_bounds` is [2, 3, 6], and `_offset` is 1. Dropped entries
    # stay in the buffer until it is compacted, so `_offset` can be less than `first`.
    _data: bytearray = field(default_factory=bytearray, init=False)
    _bounds: array[int] = field(default_factory=lambda: array("Q", [0]), init=False)
    _offset: int = field(default=0, init=False)  # the number of the first entry in `_data`

    @property
    def count(self) -> int:
        return self._offset + len(self._bounds) - 1

    @property
    def progress(self) -> int:
        """The number of entries, plus one for the end."""
        return self.count if self.end is None else self.count + 1

    def size_between(self, start: int, stop: int) -> int:
        """Return the bytes that the entries `start` to `stop - 1` count."""
        data_bytes = self._bounds[stop - self._offset] - self._bounds[start - self._offset]
        return data_bytes + ENTRY_BYTES * (stop - start)

    def page(self, start: int, limit_bytes: int) -> list[bytes]:
        """Return as many entries from `start` as fit in the limit, but at least one if any."""
        count = self.count
        if start >= count:
            return []
        base = self._bounds[0]
        if start == count - 1:  # a shortcut for the usual case: only the last entry
            return [bytes(self._data[self._bounds[-2] - base : self._bounds[-1] - base])]
        # Find the first `stop` at which the page is too large. One entry is always allowed.
        size_until = partial(self.size_between, start)
        too_far = bisect(range(count + 1), limit_bytes, lo=start + 2, key=size_until)
        stop = too_far - 1
        bounds = self._bounds[start - self._offset : stop - self._offset + 1]
        data = bytes(self._data[bounds[0] - base : bounds[-1] - base])
        page_base = bounds[0]
        return [data[left - page_base : right - page_base] for left, right in pairwise(bounds)]

    def excess(self, limit_bytes: int) -> tuple[int, int]:
        """Return the `first` at which the entries would fit, and the bytes that this would free."""
        first = self.first
        freed_bytes = 0
        while self.size_bytes - LOG_BYTES - freed_bytes > limit_bytes and first < self.count:
            first += 1
            freed_bytes = self.size_between(self.first, first)
        return first, freed_bytes

    def update(self, first: int, payloads: Sequence[bytes]) -> None:
        """Drop the entries before `first`, and append `payloads`."""
        if first > self.first:
            keep_from = min(first, self.count)  # a copy may be told to drop more than it has
            self.first = first
            # Compacting the buffer copies all remaining entries. So it is done only once the
            # dropped entries take an eighth of the space of those.
            unused_bytes = self.size_between(self._offset, keep_from)
            if unused_bytes * 8 >= self.size_between(keep_from, self.count):
                rest = self._bounds[keep_from - self._offset :]
                data = self._data[rest[0] - self._bounds[0] :]
                # This is one statement, so that an interrupt cannot separate the three stores.
                self._data, self._bounds, self._offset = data, rest, first
        bounds = self._bounds
        for payload in payloads:
            # Unlike `+=`, this overwrites any bytes that an interrupted append has left.
            self._data[bounds[-1] - bounds[0] :] = payload
            bounds.append(bounds[-1] + len(payload))
        size_bytes = LOG_BYTES + self.size_between(self.first, self.count)
        if not self.dropped:
            self.block.used_bytes += size_bytes - self.size_bytes
        self.size_bytes = size_bytes

    def charge(self) -> None:
        """Add this log and its size to its block. `refund` undoes that."""
        self.block.logs[self] = None
        self.block.used_bytes += self.size_bytes

    def refund(self) -> None:
        del self.block.logs[self]
        self.block.used_bytes -= self.size_bytes

    def move_to(self, block: Block) -> None:
        self.refund()
        self.block = block
        self.charge()


class Store:
    """The latest log of each name. `lock` guards them; never call the node while holding it."""

    def __init__(self, scope: Scope, address: Address) -> None:
        self.scope = scope
        self.address = address  # of this node's service: the origin of the logs written here
        self.lock = RLock()
        self.logs: dict[str, StreamLog] = {}  # by channel
        self.blocks: dict[Block, None] = {}  # those that are not retired yet
        # Has the logs that outlive their blocks. Its limit is the largest limit of those blocks.
        self.leftovers = Block(0, keeps_copies=False, closed=True)
        self.closing = False  # the node drains, or the service has ended
        self.entry_bytes_max = scope.node.config.payload_bytes_max - HEADER_BYTES
        self.page_bytes = min(PAGE_BYTES, self.entry_bytes_max)

    def snapshot(self) -> list[StreamLog]:
        with self.lock:
            return [*self.logs.values()]

    def keeping_block(self) -> Block | None:
        """Return the block that accepts copies at the moment, if any."""
        with self.lock:
            blocks = () if self.closing else self.blocks
            return next(
                (block for block in blocks if block.keeps_copies and not block.closed), None
            )

    async def retire(self, block: Block) -> None:
        """Keep what a block has written. Its copies move to another block, or are dropped."""
        with self.lock:
            self._pass_on(block)
            self.blocks.pop(block, None)
            self.leftovers.max_bytes = max(self.leftovers.max_bytes, block.max_bytes)
        for log in [*block.logs]:
            await self.drop(log)

    def _pass_on(self, block: Block) -> None:
        """Move the logs that outlive `block`. The caller drops those that stay in it.

        A log that was written here becomes a leftover. A copy moves to the block that accepts
        copies, if there is one. If that is full, the copy becomes a leftover unless another keeper
        has it too.
        """
        heir = self.keeping_block()
        for log in [*block.logs]:
            if log.origin == self.address:
                log.move_to(self.leftovers)
            elif heir is not None:
                if heir.used_bytes + log.size_bytes <= COPIES_SHARE * heir.max_bytes:
                    log.move_to(heir)
                elif not log.has_copy:
                    log.move_to(self.leftovers)

    async def trim_leftovers(self) -> list[StreamLog]:
        """Drop the oldest leftovers beyond their budget, and return those that had no copy.

        Logs that have a copy on another node are dropped first.
        """
        with self.lock:
            excess = self._excess_leftovers()
        for log in excess:
            await self.drop(log)
        return [log for log in excess if not log.has_copy]

    def _excess_leftovers(self) -> list[StreamLog]:
        leftovers = self.leftovers
        copied = (log for log in leftovers.logs if log.has_copy)
        sole = (log for log in leftovers.logs if not log.has_copy)
        candidates = chain(copied, sole)
        excess_bytes = leftovers.used_bytes - leftovers.max_bytes
        excess = []
        while excess_bytes > 0:
            log = next(candidates)
            excess.append(log)
            excess_bytes -= log.size_bytes
        return excess

    def check_room(self, block: Block, size_bytes: int) -> None:
        if block.used_bytes + size_bytes > block.max_bytes:
            raise QueueFullError(
                f"the streams of this block on node {self.scope.node.name!r} have reached "
                f"max_bytes={block.max_bytes}; raise it, or lower keep_s"
            )

    async def add(self, log: StreamLog) -> bool:
        """Hold and list `log`, in place of an earlier log of that name.

        Return False if the name has a later stream, or both logs have an open writer on this node.
        """
        with self.lock:
            if self.closing or log.block.closed:
                raise ClosedError("this Streams is closed")
            old = self.logs.get(log.channel)
            if old and (old.epoch > log.epoch or self._are_open_here(old, log)):
                return False
            freed_bytes = old.size_bytes if old and old.block is log.block else 0
            self.check_room(log.block, LOG_BYTES - freed_bytes)
            if old:
                self._remove(old)
            self.logs[log.channel] = log
            log.charge()
        id = listing_id(log.epoch, self.address, log.origin)
        # This client receives no messages, and stays listed while the node drains.
        log.listing = open_client(self.scope, id, max_pending=0, outlives_drain=True)
        with suppress(ClosedError):  # another thread has dropped `log`
            await log.listing.join(log.channel)
        if old and old.dropped:
            await self.drop(old)  # `_remove` has left its listing open; this closes it
        if log.dropped:  # another thread may have dropped it before it had a listing to close
            await self.drop(log)
        return True

    def _are_open_here(self, *logs: StreamLog) -> bool:
        return all(log.origin == self.address and log.end is None for log in logs)

    async def drop(self, log: StreamLog) -> None:
        with self.lock:
            self._remove(log)
        log.bell.ring()
        if log.listing is not None:
            await log.listing.close()

    def _remove(self, log: StreamLog) -> None:
        log.dropped = True
        if self.logs.get(log.channel) is log:
            del self.logs[log.channel]
            log.refund()
            # Free the entries, because a `Writer` may keep the log alive for long.
            log.update(first=log.count, payloads=())
