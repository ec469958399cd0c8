"""Two token buckets that limit the work one peer can cause with small requests.

The cost of most records is proportional to their size, and flow control limits the bytes of a peer.
But some requests amplify: a PULL of 60 bytes, which asks for memberships, is answered with 1,600 of
them. Such requests are dropped and counted once the allowance is spent. An honest peer retries a
gossip cycle later, and gossip repairs the rest.

    `TransferAllowance`   members and their repairs, which come in bulk
    `Allowance`           all else, such as digests, invitations and statistics

The rule: a peer that loads all members once reaches no limit, and no transfer makes its calls fail.
"""

from collections.abc import Callable, Iterable
from math import ceil, inf
from typing import Final

from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.wire.messages import (
    Creators,
    Deltas,
    Digest,
    Groups,
    Live,
    Record,
    SegmentHashes,
)

PER_S: Final = 100_000
"""Refill rate. A unit is one member, digest entry or hash sent, about 2 us of work, so one peer can
use at most a fifth of a core with each bucket in the long run."""

BURST: Final = 500_000
"""Bucket size: a second of work. The bucket for transfers also has room for one whole load."""

RECORD_COST: Final = 10
"""The cost of a record, besides that of its items."""

LOAD_MEASURED_S: Final = 1.0
"""The cost of a load is measured at most this often for a peer, because that visits each owner."""

RELOAD_INTERVAL_S: Final = 60.0
"""A peer that opens a scope may load it anew, but only this often: it could reopen it endlessly."""

PROBE_FOR_COST: Final = 2_000
"""The cost of a request to probe a third node. A peer gets at most 50 such probes a second."""

STATS_COST: Final = 500
"""The cost of a reply with statistics or a list of nodes. A peer gets at most 200 a second."""


class Allowance:
    """The token bucket for calls. An answer is charged afterwards, and so may overdraw it."""

    __slots__ = ("_left", "_refilled_at")

    def __init__(self) -> None:
        self._left = float(BURST)  # units
        self._refilled_at = float("-inf")

    def refill(self, now: float) -> bool:
        """Refill the bucket and return whether any units are left."""
        if self._left < BURST:
            self._left = min(self._left + (now - self._refilled_at) * PER_S, BURST)
        self._refilled_at = now
        return self._left > 0

    def spend(self, units: int) -> None:
        self._left -= units


class TransferAllowance:
    """The token bucket for the members that a peer asks for. It counts the units that are spent.

    Its size is `BURST` plus the cost of a *load*: of all members that this node stores. So a first
    load fits in any order, with no record of which members the peer has pulled.
    """

    __slots__ = ("_load_units", "_measured_at", "_refilled_at", "_reset_at", "_spent_units")

    def __init__(self) -> None:
        self._spent_units = 0.0
        self._refilled_at = -inf
        self._load_units = 0
        self._measured_at = -inf
        self._reset_at = -inf

    def refill(self, now: float, measure_load: Callable[[], int]) -> bool:
        """Refill the bucket and return whether any units are left."""
        self._spent_units -= (now - self._refilled_at) * PER_S
        self._refilled_at = now
        if self._spent_units <= 0:
            self._reset()
        if self._spent_units < BURST:
            return True
        if now - self._measured_at >= LOAD_MEASURED_S:
            self._measured_at = now
            # The bucket shrinks only when it is full: members may leave after they were loaded.
            self._load_units = max(self._load_units, measure_load())
        return self._spent_units < BURST + self._load_units

    def spend(self, units: int) -> None:
        self._spent_units += units

    def on_scope_opened(self, now: float) -> None:
        """Allow another load: if the peer had the scope before, it has dropped those members."""
        if self._spent_units >= BURST and now - self._reset_at >= RELOAD_INTERVAL_S:
            self._reset_at = now
            self._reset()

    def _reset(self) -> None:
        self._spent_units = 0.0
        self._load_units = 0
        self._measured_at = -inf


def load_cost(members: MemberSet, members_per_record: int) -> int:
    """Return the `cost` of the answers that transfer a whole member set."""
    sizes = [members.size(owner) for owner in members.owners()]
    records = sum([ceil(size / members_per_record) for size in sizes])
    return sum(sizes) + records * (RECORD_COST + 2)  # a record has a range, which is two numbers


def cost(records: Iterable[Record]) -> int:
    """Return the cost of an answer in units: ten for each record, and more for each of its items.

    A member, a group, a sequence number or a range costs 1 unit, a digest's row 2, a checksum 4.
    """
    units = 0
    for record in records:
        units += RECORD_COST
        match record:
            case Deltas():
                for delta in record.deltas:
                    units += sum(map(len, delta.entries.values())) + len(delta.ranges)
            case Live():
                units += len(record.seqs) + len(record.ranges)
            case Digest():
                units += 1 if record.rows is None else 2 * len(record.rows)
            case Creators():
                units += 2 * len(record.rows)
            case Groups():
                units += len(record.remembered) + len(record.staffed)
            case SegmentHashes():
                units += 4 * len(record.sums)
    return units
