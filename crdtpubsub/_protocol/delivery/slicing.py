"""Cuts big received frames into slices, so that a caller never waits long for the lock.

The engine handles a frame under the lock, and the driver can release the lock between two slices.
The *cost* of a record is about the number of memberships that it adds or removes. With a limit of
400, for example:

    frame    Deltas of 1,000 joins, Digest, Digest
    slices   Deltas of 400 | Deltas of 400 | Deltas of 200, Digest | Digest
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from crdtpubsub._crdt.delta import CHECKS_PER_INSERT
from crdtpubsub._crdt.intervals import count
from crdtpubsub._protocol.wire.messages import Deltas, Frame, Record, Removal

_DELTA_SEQS = 8
"""Merging any delta costs at least as much as merging this many sequence numbers."""


def slices(frame: Frame, seqs_max: int) -> Iterable[Frame]:
    """Split `frame` into frames with at most `seqs_max` sequence numbers to merge each.

    A slice also has at most `seqs_max` records, and at most one of them is costly.

    The slices share one header. Pass them to the engine in order, with no other frame of the same
    sender in between. If a `Deltas` answers a request, only its last slice names that request.
    """
    is_big = len(frame.records) > seqs_max or _is_big(frame.records, seqs_max)
    return _sliced(frame, seqs_max) if is_big else (frame,)


def _sliced(frame: Frame, seqs_max: int) -> Iterator[Frame]:
    gathered: list[Record] = []
    gathered_cost = 0
    part = 0  # numbers the slices
    for record, cost in _pieces_with_costs(frame.records, seqs_max):
        is_full = gathered_cost + cost > seqs_max or len(gathered) >= seqs_max
        if gathered and is_full:
            yield Frame(frame.header, tuple(gathered), part)
            part += 1
            gathered = []
            gathered_cost = 0
        gathered.append(record)
        if record.is_costly:
            gathered_cost += seqs_max + 1  # over the limit, so this record ends its slice
        else:
            gathered_cost += cost
    if gathered:
        yield Frame(frame.header, tuple(gathered), part)


def _pieces_with_costs(records: Iterable[Record], seqs_max: int) -> Iterator[tuple[Record, int]]:
    for record in records:
        seqs = _merge_cost(record)
        if not isinstance(record, Deltas) or seqs <= seqs_max:
            yield record, seqs
            continue
        parts = [part for delta in record.deltas for part in delta.slices(seqs_max)]
        for part in parts[:-1]:
            piece = Deltas(record.scope, (part,), deletion=record.deletion)
            yield piece, _merge_cost(piece)
        last_piece = replace(record, deltas=(parts[-1],))  # keeps the record's other fields
        yield last_piece, _merge_cost(last_piece)


def _is_big(records: Sequence[Record], seqs_max: int) -> bool:
    seqs = costly = 0
    for record in records:
        if record.is_costly:
            costly += 1
        else:
            seqs += _merge_cost(record)
    return costly > 1 or seqs > seqs_max


def _merge_cost(record: Record) -> int:
    """Estimate the cost of merging `record`, in sequence numbers added or removed."""
    if not isinstance(record, Deltas):
        return max(_DELTA_SEQS, count(record.ranges)) if isinstance(record, Removal) else 0
    cost = 0
    for delta in record.deltas:
        added = sum(map(len, delta.entries.values()))
        # `width` counts the numbers in the delta's ranges. A merge checks each for a removal.
        cost += max(_DELTA_SEQS, added, delta.width // CHECKS_PER_INSERT)
    return cost
