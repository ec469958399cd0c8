"""Collects messages in the open batch, and encodes them together, whatever their kind.

A *row* is one message. Its *receivers* are the set of nodes that get it. The batch keeps the rows
for all nodes in one list, in call order. When it is sealed, each node gets one record with its own
rows, and nodes that get the same rows share that record:

    row   receivers            record    nodes
    a     {A, B, C}            a, c      A, B
    b     {C}           ->     a, b, c   C
    c     {A, B, C}

The buffers are checked once for each set of receivers, and not for each row: `Sender._admit`
*admits* the set to the batch, and decides how many more bytes the batch takes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby, repeat
from operator import is_, itemgetter
from typing import Any, Final

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.buffers.entry import (
    MESSAGES,
    Audience,
    QueueEntry,
    Unrouted,
)
from crdtpubsub._protocol.engine.messaging.returns import is_returnable
from crdtpubsub._protocol.wire.batch import BATCH_PREFIX
from crdtpubsub._protocol.wire.decode import ONE_RECORD, Decoder
from crdtpubsub._protocol.wire.encode import encode_record, encode_row
from crdtpubsub._protocol.wire.envelope import ANSWER_ENVELOPE, DISCARD_ENVELOPE, NO_HEADERS
from crdtpubsub._protocol.wire.limits import BATCH_ROWS_MAX
from crdtpubsub._protocol.wire.messages import (
    ANSWER,
    CONFIRMED,
    DISCARD,
    JOB,
    MESSAGE,
    REPLY,
    Batch,
    Row,
)
from crdtpubsub.names import NodeId

BATCH_BYTES_MAX: Final = 512 * 1024
"""A batch fills a frame of up to this size, and up to a quarter of the send window. Much of
the cost of a long message is that of its frame and of the acknowledgement."""
ROW_BYTES: Final = 24
"""The most that a message needs on the wire besides its envelope, payload, headers and key."""
RECORD_BYTES: Final = 32
"""What a record needs on the wire besides its rows."""
_HEADER_BYTES: Final = 6
"""What one of a message's headers needs on the wire besides its name and value."""
_COUNT_BYTES: Final = 4

NO_NUMBER: Final = 0
"""The fourth field of a `Row` that needs no number to pair it with a response."""
NO_VALUE: Final = 0
"""The fifth field of a `Row` whose kind has no use for it."""

PUBLISHED: Final = (MESSAGE, REPLY)
"""The kinds that count as publications. No caller awaits their outcome, so a loss is reported."""
RESPONSES: Final = frozenset((REPLY, DISCARD, ANSWER))
"""The kinds that a caller on the receiving node waits for."""
_EXPIRING: Final = frozenset((MESSAGE, CONFIRMED))
"""The kinds that can expire in a send buffer. A request expires only at its receiver, which then
notifies the caller."""

_ENVELOPE_OF: Final = itemgetter(0)
_PAYLOAD_OF: Final = itemgetter(1)
_HEADERS_OF: Final = itemgetter(2)
_NUMBER_OF: Final = itemgetter(3)
_VALUE_OF: Final = itemgetter(4)

Receivers = frozenset[NodeId]


@dataclass(eq=False, repr=False, slots=True)
class OpenBatch:
    """The messages since the last `Queues.seal`, for all nodes, in call order.

    `Publisher.append` adds items without the lock if their receivers are `admitted`. `seal` first
    sets `closed`, and then takes the items. So a publisher that sees `closed` after its append
    checks under the lock whether its item was taken.
    """

    reserve_bytes: float
    """What the receivers' buffers could take beyond `room_bytes`. A later set of receivers that
    shares no node with the batch gets a frame of its own. So admitting it moves the size of one
    more frame from here to `room_bytes`."""
    room_bytes: float = 0.0
    """What the batch still takes. It starts at about one frame, and each message reduces it."""
    items: list[tuple[Receivers, Row]] = field(default_factory=list)
    for_replay: list[tuple[Audience, Row]] = field(default_factory=list)
    """The rows that also go into the replay log. The `Audience` names the row's scope and channel,
    so that it can be routed to a node that is found later."""
    admitted: dict[Receivers, None] = field(default_factory=dict)  # an ordered set
    nodes: set[NodeId] = field(default_factory=set)
    """The nodes of all admitted receivers. The buffer of each has room for `room_bytes`."""
    borrowers: dict[tuple[Receivers, bytes], Any] = field(default_factory=dict)
    """The `Worker` for the receivers and the packed envelope of each job."""
    counted: int = 0
    """How many items were added under the lock. The node's counter of messages includes these
    already, and `seal` adds the rest."""
    since: float = 0.0  # when the first message with an age limit was added; 0 if there is none
    closed: bool = False
    entries: list[tuple[NodeId | None, QueueEntry]] | None = None
    """The result of `encode`. `seal` removes each entry from the end once it has queued it."""

    def encode(self, count: int, since: float) -> list[tuple[NodeId | None, QueueEntry]]:
        """Encode the first `count` items, and the messages for the replay log.

        Later items come from publishers without the lock, which handle them when they see `closed`.
        All messages count as published at `since`, where their age limits begin.

        Return each entry with its node, or with None for the replay log. The list is reversed,
        because `seal` takes the entries from its end.
        """
        entries: list[tuple[NodeId | None, QueueEntry]] = []
        for nodes, rows in self.by_link(count):
            if not nodes:  # no known node gets these rows; the next loop handles the replay log
                continue
            for entry in entries_of(rows, since):
                entries += [(node_id, entry) for node_id in nodes]
        for audience, items in groupby(self.for_replay, key=itemgetter(0)):
            rows = [row for _, row in items]
            for entry in entries_of(rows, since):
                entries.append((None, Unrouted(entry, audience)))
        entries.reverse()
        return entries

    def by_link(self, count: int) -> Iterator[tuple[list[NodeId], list[Row]]]:
        """Split the first `count` items into records. Yield the nodes and the rows of each."""
        if len(self.admitted) == 1:  # the usual case: all rows have the same receivers
            (receivers,) = self.admitted
            yield sorted(receivers), [row for _, row in self.items[:count]]
            return

        # Find the sets of receivers that each node is in. In the module's example, A and B are only
        # in {A, B, C}, while C is also in {C}.
        sets_of_node: dict[NodeId, list[Receivers]] = {}
        for receivers in self.admitted:
            for node_id in receivers:
                sets_of_node.setdefault(node_id, []).append(receivers)

        # Nodes that are in the same sets get the same rows, so they share a record: A and B.
        nodes_in_sets: dict[tuple[Receivers, ...], list[NodeId]] = {}
        for node_id in sorted(sets_of_node):
            nodes_in_sets.setdefault(tuple(sets_of_node[node_id]), []).append(node_id)

        # Start the records, and note which of them a row must be added to. A row for {A, B, C}
        # belongs in both records, and a row for {C} only in the second.
        records: list[tuple[list[NodeId], list[Row]]] = []
        row_lists_for: dict[Receivers, list[list[Row]]] = {x: [] for x in self.admitted}
        for sets, nodes in nodes_in_sets.items():
            rows: list[Row] = []
            records.append((nodes, rows))
            for receivers in sets:
                row_lists_for[receivers].append(rows)

        # One pass over the items fills all records, in call order.
        for receivers, row in self.items[:count]:
            for rows in row_lists_for[receivers]:
                rows.append(row)
        yield from records


def headers_bytes(headers: dict[str, str]) -> int:
    size_bytes = 0
    for name, value in headers.items():
        size_bytes += len(name) + len(value) + _HEADER_BYTES
    return size_bytes


def entry_of(row: Row, since: float, after: tuple[Delta, ...] = ()) -> QueueEntry:
    """Encode one message. `after` has the membership changes that its receiver merges first."""
    envelope, payload, headers, number, value = row
    if after:
        numbers, values = ((), ()) if envelope.kind == MESSAGE else ((number,), (value,))
        record = encode_record(Batch((envelope,), (payload,), (headers,), numbers, values, after))
    else:
        record = encode_row(row)
    entry = QueueEntry(record, MESSAGES, since)
    entry.messages = 1
    kind = envelope.kind
    if kind == MESSAGE:
        entry.max_age_ms = envelope.max_age_ms
        entry.publications = 1
    elif kind == CONFIRMED:
        entry.max_age_ms = envelope.max_age_ms
        entry.confirmed = (number,)
    elif kind in RESPONSES:
        entry.has_responses = True
        entry.publications = 1 if kind == REPLY else 0
    elif kind == JOB:
        entry.has_jobs = True
    return entry


def entries_of(rows: Sequence[Row], since: float) -> list[QueueEntry]:
    """Encode many messages in each record: four times as fast as one record for each."""
    if len(rows) == 1:
        return [entry_of(rows[0], since)]
    entries: list[QueueEntry] = []
    for start in range(0, len(rows), BATCH_ROWS_MAX):
        part = rows[start : start + BATCH_ROWS_MAX]
        count = len(part)

        # A record has columns. Reading them one by one takes half as long as unpacking each row.
        envelopes = [*map(_ENVELOPE_OF, part)]
        payloads = [*map(_PAYLOAD_OF, part)]
        headers = [*map(_HEADERS_OF, part)]
        first = envelopes[0]
        has_one_envelope = all(map(is_, envelopes, repeat(first)))
        if has_one_envelope:
            envelopes = [first]  # it is sent once, for all rows
        kinds = [envelope.kind for envelope in envelopes]
        distinct_kinds = {*kinds}
        numbers: list[int] = []
        values: list[int] = []
        if distinct_kinds != {MESSAGE}:  # an unconfirmed message uses neither column
            numbers = [*map(_NUMBER_OF, part)]
            values = [*map(_VALUE_OF, part)]
        batch = Batch(envelopes, payloads, headers if any(headers) else (), numbers, values)

        entry = QueueEntry(encode_record(batch), MESSAGES, since)
        entry.messages = count
        if has_one_envelope:
            entry.publications = count if first.kind in PUBLISHED else 0
        else:
            entry.publications = sum(map(kinds.count, PUBLISHED))
        entry.has_responses = not distinct_kinds.isdisjoint(RESPONSES)
        entry.has_jobs = JOB in distinct_kinds
        if first.max_age_ms and distinct_kinds <= _EXPIRING:
            # An entry expires whole: with its last row, or never if a row has no limit.
            limits_ms = [envelope.max_age_ms for envelope in envelopes]
            entry.max_age_ms = 0 if 0 in limits_ms else max(limits_ms)
        if CONFIRMED in distinct_kinds:
            entry.confirmed = [number for to, _, _, number, _ in part if to.kind == CONFIRMED]
        entries.append(entry)
    return entries


def discard(number: int, *, read: bool) -> Row:
    """Return the response to request `number` that means: there will be no reply.

    `read` tells the caller whether the client had read the request.
    """
    return DISCARD_ENVELOPE, b"", NO_HEADERS, number, int(read)


def answer_row(number: int, took: int, full: int) -> Row:
    """Return the response to message `number`: `took` clients have it, and `full` had no room."""
    payload = full.to_bytes(_COUNT_BYTES) if full else b""
    return ANSWER_ENVELOPE, payload, NO_HEADERS, number, took


def full_count(payload: bytes) -> int:
    """Return `full` from the payload of an `answer_row`."""
    return int.from_bytes(payload[:_COUNT_BYTES])


def batch_in(entry: QueueEntry) -> Batch | None:
    """Decode an entry, if it is a batch. Entries keep no rows, which would double their memory."""
    if not entry.record.startswith(BATCH_PREFIX):
        return None
    # The decoder reads a list of records, so `ONE_RECORD` adds the prefix of a list of one.
    batch = Decoder(cluster=b"").record(ONE_RECORD + entry.record)
    assert isinstance(batch, Batch)
    return batch


def count_direct(entry: QueueEntry) -> int:
    """Count an entry's unconfirmed direct messages, which no other client gets."""
    batch = batch_in(entry) if entry.publications else None
    if batch is None:
        return 0
    return sum(1 for envelope, *_ in batch.rows() if is_returnable(envelope))
