"""The layout of each kind of record: one row of `LAYOUTS`, from which it is read and written.

On the wire, a record is the array `[kind, ...fields]`, called `items` here. For example, the layout

    Kind.FRAME_ACK: Layout(msg.FrameAck, URGENT, CHEAP, link=U32, seq=U64)

reads `[17, 3, 40]` as `FrameAck(link=3, seq=40)`, and checks the range of both numbers.

The file defines functions that build types of fields, then those types in capitals, then `LAYOUTS`,
and last `read_record` and `write_record`, which apply a layout. `bad` and `refuse` raise
`FrameError`. This file only checks the form of a record; `messages.py` says what its fields mean.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import partial
from operator import attrgetter, call, lt
from typing import Any, Final, NamedTuple

from crdtpubsub._crdt.intervals import pairs
from crdtpubsub._crdt.token import TOKEN_NUMBERS_MAX, numbers
from crdtpubsub._protocol.wire import fields
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.batch import read_batch, write_batch
from crdtpubsub._protocol.wire.errors import bad, refuse
from crdtpubsub._protocol.wire.limits import (
    META_BYTES_MAX,
    PAGE_ROWS_MAX,
    RECORD_BYTES_MAX,
    RENEWALS_MAX,
    RETURNS_BYTES_MAX,
    SEQ_MAX,
    STARTED_MS_MAX,
    STATS_NUMBERS_MAX,
    STATS_ROWS_MAX,
    U32_MAX,
    U64_MAX,
    WELCOME_MARKS_MAX,
)
from crdtpubsub._protocol.wire.messages import Kind, Live, Record


class Field(NamedTuple):
    """A type of field.

    `read` validates and converts what msgpack has decoded. `write` converts a value for msgpack;
    without `write`, the value is packed as it is.
    """

    read: Callable[[Any], Any]
    write: Callable[[Any], object] | None = None


class Rule(NamedTuple):
    """A check of a decoded record as a whole, and the text of the error if it fails."""

    holds: Callable[[Any], object]
    error: str


class Queueing(Enum):
    """How the sender queues a record."""

    URGENT = auto()
    """Skips the queue, so it must depend on no other record."""
    GOSSIP = auto()
    """Keeps its place in the queue, and is dropped if the queue is full."""
    OWN_PATH = auto()
    """Is never in a `Send` effect: it is a greeting, or `delivery` queues it itself."""


class Cost(Enum):
    """Whether a short record can need a long answer. If so, it ends its slice of a frame."""

    CHEAP = auto()
    COSTLY = auto()


URGENT: Final = Queueing.URGENT
GOSSIP: Final = Queueing.GOSSIP
OWN_PATH: Final = Queueing.OWN_PATH
CHEAP: Final = Cost.CHEAP
COSTLY: Final = Cost.COSTLY


class Layout:
    """One kind of record: its class, queueing, cost and fields."""

    def __init__(
        self, cls: type, queueing: Queueing, cost: Cost, rule: Rule | None = None, /, **types: Field
    ) -> None:
        self.cls = cls
        self.queueing = queueing
        self.cost = cost
        self.rule = rule
        self.names = names = tuple(types)
        assert names == cls.__match_args__  # type: ignore[attr-defined]
        self.readers = tuple([field.read for field in types.values()])
        self.writers = tuple([(name, field.write) for name, field in types.items()])


def _number(maximum: int) -> Field:
    return Field(lambda x: x if type(x) is int and 0 <= x <= maximum else bad("number", x))


def _bytes(what: str, is_valid: Callable[[int], bool] = lambda _size: True) -> Field:
    """Return a type for bytes. `is_valid` tests their size, which msgpack has limited already."""
    return Field(lambda x: x if type(x) is bytes and is_valid(len(x)) else bad(what, x))


def _name(what: str, *, or_empty: bool = False) -> Field:
    read = partial(fields.name, what)
    if or_empty:
        return Field(lambda value: "" if value == "" else read(value))
    return Field(read)


def _optional(field: Field) -> Field:
    read, write = field

    def read_optional(value: object) -> object:
        return None if value is None else read(value)

    if write is None:
        return Field(read_optional)
    return Field(read_optional, lambda value: None if value is None else write(value))


def _list(read: Callable[[Any], Any], write: Callable[[Any], object]) -> Field:
    """Return a type for a list. Arrays have a length limit, so it travels as an array of arrays."""
    return Field(
        lambda chunks: (*map(read, fields.unchunked(chunks)),),
        lambda items: fields.chunked([*map(write, items)]),
    )


def _row(*columns: Field) -> Field:
    """Return a type for a tuple with these fields."""

    def read(row: object) -> tuple[Any, ...]:
        if type(row) is not tuple or len(row) != len(columns):
            bad("row", row)
        return (*map(call, [column.read for column in columns], row),)

    def write(row: tuple[Any, ...]) -> list[object]:
        return [
            value if column.write is None else column.write(value)
            for column, value in zip(columns, row, strict=True)
        ]

    return Field(read, write)


def _table(rows_max: int, *columns: Field) -> Field:
    """Return a type for up to `rows_max` tuples with these fields."""
    read_row, write_row = _row(*columns)
    assert write_row is not None

    def read(rows: object) -> tuple[Any, ...]:
        if type(rows) is not tuple or len(rows) > rows_max:
            bad("table", rows)
        return (*map(read_row, rows),)

    return Field(read, lambda rows: [*map(write_row, rows)])


U32: Final = _number(U32_MAX)
U64: Final = _number(U64_MAX)
SEQ: Final = _number(SEQ_MAX)  # up to the highest sequence number of a join
FLAG: Final = Field(fields.flag)
SCOPE: Final = _name("scope")
CHANNEL: Final = _name("channel")
CLIENT: Final = _name("client id")
NODE: Final = Field(fields.node_id, bytes.fromhex)
NODES: Final = Field(fields.node_ids, lambda node_ids: bytes.fromhex("".join(node_ids)))
INFO: Final = Field(fields.read_info, fields.write_info)
INFOS: Final = _list(fields.read_info, fields.write_info)
DELTA: Final = Field(fields.read_delta, fields.write_delta)
DIGEST_ROWS: Final = _list(fields.read_digest_entry, fields.write_digest_entry)
DELTAS: Final = _list(fields.read_delta, fields.write_delta)
RANGES: Final = Field(fields.ranges, fields.write_u64s)
MARKS: Final = _bytes("sequence of marks", lambda size: size % 4 == 0)  # a mark has 4 bytes
FEW_MARKS: Final = _bytes(
    "short sequence of marks", lambda size: size % 4 == 0 and size <= 4 * WELCOME_MARKS_MAX
)
BITMAP: Final = _bytes("bitmap", lambda size: size <= RETURNS_BYTES_MAX)
OPINION: Final = Field(lambda value: msg.Opinion(U32.read(value)))  # alive, suspect or down
_PROCESS: Final = _row(  # the fields of `ProcessInfo`, in their order
    _name("host"), U32, _name("program"), _name("version"), _number(STARTED_MS_MAX)
)
PROCESS: Final = Field(
    lambda value: msg.ProcessInfo(*_PROCESS.read(value)),
    attrgetter("host", "pid", "program", "version", "started_ms"),
)
DIGEST_ENTRY: Final = Field(fields.read_digest_entry, fields.write_digest_entry)
_CREATOR_ROW: Final = _row(DIGEST_ENTRY, U64, U64)
CREATOR_ROWS: Final = _list(
    lambda row: msg.CreatorRow(*_CREATOR_ROW.read(row)),
    lambda row: [fields.write_digest_entry(row.entry), row.age_ms, row.kept_ms],
)
ENDPOINTS: Final = _list(_name("endpoint").read, str)
NODE_LIST: Final = _list(NODE.read, bytes.fromhex)  # unlike `NODES`, of any length
_LINKS: Final = _row(NODE_LIST, ENDPOINTS)
LINKS: Final = Field(lambda value: msg.LinkReport(*_LINKS.read(value)), _LINKS.write)
NAMED_NUMBERS: Final = _table(STATS_NUMBERS_MAX, _name("name of a number"), U64)
_COPY: Final = _row(INFO, U64, FLAG)
COPIES: Final = _list(
    lambda row: msg.Copy(*_COPY.read(row)),
    lambda row: [fields.write_info(row.owner), row.size, row.is_whole],
)
GROUP_OR_EMPTY: Final = _name("queue group", or_empty=True)
META: Final = _bytes("metadata", lambda size: size <= META_BYTES_MAX)

# Groups of consecutive fields that several layouts share.
_OWNED: Final = {"scope": SCOPE, "owner": NODE, "ranges": RANGES}

LAYOUTS: Final[Mapping[int, Layout]] = {
    # The handshake, failure detection, flow control and statistics.
    Kind.HELLO: Layout(msg.Hello, OWN_PATH, COSTLY, info=INFO, nonce=U64),
    Kind.WELCOME: Layout(
        msg.Welcome,
        OWN_PATH,
        CHEAP,
        echo=U64,
        nonce=U64,
        info=INFO,
        known=INFOS,
        process=_optional(PROCESS),
        flags=U32,
        groups=_optional(FEW_MARKS),
    ),
    Kind.ECHO: Layout(msg.Echo, OWN_PATH, CHEAP, echo=U64),
    Kind.GOODBYE: Layout(msg.Goodbye, GOSSIP, CHEAP),
    Kind.PROBE: Layout(msg.Probe, URGENT, CHEAP, nonce=U64, infos=INFOS),
    Kind.ACK: Layout(msg.Ack, URGENT, CHEAP, nonce=U64, info=INFO),
    Kind.PROBE_FOR: Layout(msg.ProbeFor, URGENT, COSTLY, nonce=U64, target=NODE, through=NODES),
    Kind.RELAYED_ACK: Layout(
        msg.RelayedAck, URGENT, CHEAP, nonce=U64, target=NODE, info=_optional(INFO), refused=FLAG
    ),
    Kind.NODE_INFOS: Layout(msg.NodeInfos, GOSSIP, CHEAP, infos=INFOS),
    Kind.ACCUSE: Layout(msg.Accuse, GOSSIP, CHEAP, target=NODE, incarnation=U32, opinion=OPINION),
    Kind.DEPARTED: Layout(msg.Departed, GOSSIP, CHEAP, nodes=NODES),
    Kind.FRAME_ACK: Layout(msg.FrameAck, URGENT, CHEAP, link=U32, seq=U64),
    Kind.RESEND: Layout(msg.Resend, URGENT, CHEAP, link=U32, seq=U64, published=U64),
    Kind.RETURNS: Layout(
        msg.Returns,
        OWN_PATH,
        CHEAP,
        link=U32,
        seq=U64,
        resend_from=_optional(U64),
        first=U64,
        bitmap=BITMAP,
        closed_at=_optional(U64),
        busy=BITMAP,
    ),
    Kind.RETURNS_ACK: Layout(msg.ReturnsAck, URGENT, CHEAP, below=U64),
    Kind.BUSY: Layout(msg.Busy, URGENT, CHEAP, turn_ms=U32),
    Kind.VIEW: Layout(msg.View, GOSSIP, CHEAP, complete=FLAG, known=INFOS),
    Kind.DIALS: Layout(
        msg.Dials, GOSSIP, CHEAP, reply=FLAG, awaited=ENDPOINTS, given_up=ENDPOINTS, known=INFOS
    ),
    Kind.HIDDEN_NODES: Layout(msg.HiddenNodes, GOSSIP, CHEAP, infos=INFOS),
    Kind.ABANDONED: Layout(msg.Abandoned, GOSSIP, CHEAP, nodes=NODES),
    Kind.CHUNK: Layout(
        msg.Chunk,
        OWN_PATH,
        CHEAP,
        Rule(lambda x: x.at + len(x.data) <= x.size, "a chunk ends beyond the end of its record"),
        id=U32,
        size=_number(RECORD_BYTES_MAX),
        at=U32,
        data=_bytes("part of a record", is_valid=bool),  # any size but 0
    ),
    Kind.STATS_REQUEST: Layout(
        msg.StatsRequest, URGENT, COSTLY, id=U64, census=FLAG, count_ms=U32, links=FLAG
    ),
    Kind.STATS_REPLY: Layout(
        msg.StatsReply,
        URGENT,
        CHEAP,
        id=U64,
        counters=NAMED_NUMBERS,
        gauges=NAMED_NUMBERS,
        troubled=_table(STATS_ROWS_MAX, NODE, _name("name of a node"), _optional(PROCESS), OPINION),
        busiest=_table(STATS_ROWS_MAX, SCOPE, CHANNEL, U64, U64),  # messages and payload bytes
        links=_optional(LINKS),
    ),
    Kind.COPIES_REQUEST: Layout(
        msg.CopiesRequest, GOSSIP, COSTLY, id=U64, scope=SCOPE, channel=CHANNEL, skipped=NODE_LIST
    ),
    Kind.COPIES: Layout(msg.Copies, GOSSIP, CHEAP, id=U64, rows=COPIES),
    Kind.PAGE_REQUEST: Layout(
        msg.PageRequest,
        GOSSIP,
        COSTLY,
        id=U64,
        scope=SCOPE,
        channel=CHANNEL,
        owner=NODE,
        first_seq=SEQ,
    ),
    Kind.PAGE: Layout(
        msg.Page,
        GOSSIP,
        CHEAP,
        id=U64,
        rows=_table(PAGE_ROWS_MAX, CLIENT, GROUP_OR_EMPTY, META),
        next_seq=SEQ,
    ),
    # Replication.
    Kind.SUMMARY: Layout(
        msg.Summary,
        GOSSIP,
        CHEAP,
        scope=SCOPE,
        ranges=RANGES,
        groups=MARKS,
        ahead=RANGES,
        lasting=U64,
        open_ms=U64,
    ),
    Kind.CLOSING: Layout(msg.Closing, GOSSIP, CHEAP, scope=SCOPE, saved_root=U64),
    Kind.DELTAS: Layout(
        msg.Deltas, GOSSIP, CHEAP, scope=SCOPE, deltas=DELTAS, answers=U64, more=FLAG
    ),
    Kind.DIGEST: Layout(
        msg.Digest,
        GOSSIP,
        COSTLY,
        scope=SCOPE,
        root=U64,
        rows=_optional(DIGEST_ROWS),
        reply=FLAG,
        stamp=U32,
        lasting=U64,
    ),
    Kind.CREATORS: Layout(
        msg.Creators,
        GOSSIP,
        COSTLY,
        scope=SCOPE,
        id=U64,
        rows=CREATOR_ROWS,
        open_ms=U64,
        reply=FLAG,
    ),
    Kind.PULL: Layout(msg.Pull, GOSSIP, COSTLY, **_OWNED, id=U64),
    Kind.SEGMENT_HASHES: Layout(
        msg.SegmentHashes, GOSSIP, COSTLY, **_OWNED, sums=Field(fields.u64s, fields.write_u64s)
    ),
    Kind.ASK: Layout(
        msg.Ask,
        GOSSIP,
        CHEAP,
        # `numbers` counts the range bounds, sequence numbers and versions in the token's changes.
        Rule(lambda x: numbers(x.writes) <= TOKEN_NUMBERS_MAX, "a token names too many numbers"),
        scope=SCOPE,
        id=U32,
        writes=_list(fields.read_writes, fields.write_writes),
    ),
    Kind.SEEN: Layout(msg.Seen, GOSSIP, CHEAP, scope=SCOPE, id=U32, seen=FLAG),
    Kind.ASK_AHEAD: Layout(msg.AskAhead, URGENT, COSTLY, scope=SCOPE, id=U32, top=U64, joins=DELTA),
    Kind.SEEN_AHEAD: Layout(
        msg.SeenAhead, URGENT, COSTLY, scope=SCOPE, id=U32, seen=FLAG, owner=NODE, known_below=U64
    ),
    Kind.DIGEST_REQUEST: Layout(msg.DigestRequest, URGENT, COSTLY, scope=SCOPE, stamp=U32),
    Kind.DIGEST_AHEAD: Layout(
        msg.DigestAhead, URGENT, COSTLY, scope=SCOPE, stamp=U32, rows=DIGEST_ROWS, lasting=U64
    ),
    Kind.PIPE_PROBE: Layout(msg.PipeProbe, GOSSIP, CHEAP, scope=SCOPE, nonce=U64, pushes=U64),
    Kind.PIPE_PROOF: Layout(
        msg.PipeProof,
        GOSSIP,
        CHEAP,
        scope=SCOPE,
        nonce=U64,
        pushes=U64,
        generation=U64,
        known_below=U64,
    ),
    Kind.REMOVAL: Layout(msg.Removal, OWN_PATH, CHEAP, scope=SCOPE, ranges=RANGES),
    Kind.RIVAL: Layout(msg.Rival, GOSSIP, CHEAP, scope=SCOPE, client=CLIENT, age_ms=U64),
    Kind.MARKS: Layout(
        msg.Marks,
        GOSSIP,
        CHEAP,
        # The record lists the changes between two versions. If `since` is 0, it is a full list.
        Rule(
            lambda x: x.since < x.version and (x.since > 0 or not x.absent),
            "marks must change a version, and a full list has no absent ones",
        ),
        scope=SCOPE,
        since=SEQ,
        version=SEQ,
        present=MARKS,
        absent=MARKS,
    ),
    Kind.FOLLOW: Layout(
        msg.Follow,
        GOSSIP,
        CHEAP,
        scope=SCOPE,
        channel=CHANNEL,
        row=DIGEST_ENTRY,
    ),
    Kind.RENEWALS: Layout(
        msg.Renewals, GOSSIP, CHEAP, scope=SCOPE, rows=_table(RENEWALS_MAX, CHANNEL, U64, U64, U64)
    ),
    Kind.MEMBERS: Layout(
        msg.Members,
        GOSSIP,
        CHEAP,
        Rule(lambda x: x.delta.entries.keys() <= {x.channel}, "MEMBERS lists another channel"),
        scope=SCOPE,
        channel=CHANNEL,
        delta=DELTA,
        list_end=SEQ,
    ),
    Kind.AGE: Layout(msg.Age, OWN_PATH, CHEAP, waited_ms=U32, max_ms=U32),
}
"""All kinds but BATCH and LIVE. Their fields depend on each other, so they have own functions."""

QUEUEING: Final[Mapping[type, Queueing]] = {
    **{layout.cls: layout.queueing for layout in LAYOUTS.values()},
    msg.Batch: OWN_PATH,
    Live: GOSSIP,
}
COSTLY_CLASSES: Final = frozenset(
    [Live, *[layout.cls for layout in LAYOUTS.values() if layout.cost is COSTLY]]
)

# Keyed by plain ints: an `IntEnum` takes twice as long to find.
_LAYOUTS: Final = {int(kind): layout for kind, layout in LAYOUTS.items()}
_KINDS: Final = {layout.cls: kind for kind, layout in _LAYOUTS.items()}
_BATCH: Final = int(Kind.BATCH)
_LIVE: Final = int(Kind.LIVE)


def read_record(items: Any) -> Record | None:
    """Return the record that `items` encode, or None if its kind is unknown.

    An invalid record raises `FrameError`, or any other exception.
    """
    kind = items[0] if type(items) is tuple and items else None
    if type(kind) is not int:
        refuse("a record is no array that starts with its kind")
    if kind == _BATCH:
        return read_batch(items)
    if (layout := _LAYOUTS.get(kind)) is None:
        return _read_live(items) if kind == _LIVE else None
    if len(items) != len(layout.names) + 1:
        refuse(f"a record of kind {kind} has {len(items)} items, not {len(layout.names) + 1}")
    record: Record = layout.cls(*map(call, layout.readers, items[1:]))
    if layout.rule is not None and not layout.rule.holds(record):
        refuse(layout.rule.error)
    return record


def write_record(record: Record) -> list[object]:
    if type(record) is msg.Batch:
        return write_batch(record)
    if type(record) is Live:
        return _write_live(record)
    kind = _KINDS[type(record)]
    items: list[object] = [kind]
    for name, write in _LAYOUTS[kind].writers:
        value = getattr(record, name)
        items.append(value if write is None else write(value))
    return items


def _read_live(items: tuple[Any, ...]) -> Live:
    """Read a LIVE record: the sequence numbers in its ranges that are live, with their versions.

    The version of a membership is 0 until it is updated, and the wire lists only the others. So
    `{5: 0, 7: 2}` travels as the seqs `5, 7` and the versions `7, 2`.
    """
    _kind, scope, owner, packed_ranges, packed_seqs, packed_versions = items
    ranges = fields.ranges(packed_ranges)
    seqs = fields.u64s(packed_seqs)
    if not all(map(lt, seqs, seqs[1:])):
        refuse("live sequence numbers do not rise")
    fields.check_inside(seqs, ranges)
    live = dict.fromkeys(seqs, 0)
    versions = fields.u64s(packed_versions)  # seq, version, seq, ...; a version 0 is left out
    updated_seqs = versions[0::2]
    if len(versions) % 2 or not all(map(lt, updated_seqs, updated_seqs[1:])):
        refuse("versions are not rising sequence numbers with one each")
    for seq, version in pairs(versions):
        if seq not in live:
            refuse(f"version of sequence number {seq}, which is not listed")
        if not 0 < version <= U32_MAX:
            bad("version to tell", version)
        live[seq] = version
    return Live(fields.name("scope", scope), fields.node_id(owner), ranges, live)


def _write_live(live: Live) -> list[object]:
    seqs = tuple(sorted(live.seqs))
    versions: list[int] = []
    for seq in seqs:
        if version := live.seqs[seq]:
            versions += (seq, version)
    packed = map(fields.write_u64s, (live.ranges, seqs, tuple(versions)))
    return [_LIVE, live.scope, bytes.fromhex(live.owner), *packed]
