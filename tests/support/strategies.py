"""Hypothesis strategies for all protocol messages."""

from __future__ import annotations

from hypothesis import strategies as st

from crdtpubsub._crdt.delta import PLAIN, Delta
from crdtpubsub._crdt.intervals import Ranges, count, pairs
from crdtpubsub._crdt.token import Token, Writes
from crdtpubsub._protocol.wire.envelope import (
    ANSWER_ENVELOPE,
    DISCARD_ENVELOPE,
    REPLY_ENVELOPE,
    envelope_of,
)
from crdtpubsub._protocol.wire.header import SEQ_MASK
from crdtpubsub._protocol.wire.limits import RELAYS_MAX, SENT_CS_MAX, STARTED_MS_MAX
from crdtpubsub._protocol.wire.messages import (
    ANYBODY,
    CONFIRMED,
    DEMAND,
    INVITE,
    MESSAGE,
    OFFER,
    REQUEST,
    RESUMES,
    Abandoned,
    Accuse,
    Ack,
    Addressed,
    Age,
    Answers,
    Ask,
    AskAhead,
    Batch,
    Busy,
    Chunk,
    Closing,
    Copies,
    CopiesRequest,
    Copy,
    CreatorRow,
    Creators,
    Deltas,
    Departed,
    Dials,
    Digest,
    DigestAhead,
    DigestEntry,
    DigestRequest,
    Discard,
    Echo,
    Follow,
    Frame,
    FrameAck,
    Goodbye,
    Header,
    Hello,
    HiddenNodes,
    Invite,
    LinkReport,
    Live,
    Marks,
    Members,
    NodeInfo,
    NodeInfos,
    Opinion,
    Page,
    PageRequest,
    PipeProbe,
    PipeProof,
    Probe,
    ProbeFor,
    ProcessInfo,
    Publication,
    Publications,
    Pull,
    Record,
    RelayedAck,
    Removal,
    Renewals,
    Reply,
    Request,
    Resend,
    Returns,
    ReturnsAck,
    Rival,
    Seen,
    SeenAhead,
    SegmentHashes,
    StatsReply,
    StatsRequest,
    Summary,
    Terms,
    View,
    Welcome,
)
from crdtpubsub.names import NAME_BYTES_MAX, NodeId

SEQ_MAX = 2**62

u32s = st.integers(0, 2**32 - 1)
u64s = st.integers(0, 2**64 - 1)
rising = st.integers(1, 2**64 - 1)
node_ids = st.binary(min_size=16, max_size=16).filter(any).map(lambda raw: NodeId(raw.hex()))
"""Every `NodeId` there can be."""

names = st.one_of(
    st.sampled_from(["a", "prices", "user:7", "größe", "𝄞", "x" * NAME_BYTES_MAX]),
    st.text(st.characters(codec="utf-8", exclude_categories=("Cc", "Cs")), min_size=1, max_size=20),
)
clients = st.one_of(st.just(""), names)
texts = st.text(st.characters(codec="utf-8"), max_size=20)


@st.composite
def ranges(draw: st.DrawFn) -> Ranges:
    """Well-formed ranges: mostly one, at times many, at times up to the last sequence number."""
    bounds = draw(
        st.one_of(
            st.sets(st.integers(1, 60), max_size=8),
            st.sets(st.integers(1, SEQ_MAX + 1), max_size=4),
        )
    )
    flat = sorted(bounds)
    return tuple(flat[: len(flat) // 2 * 2])


def _inside(given: Ranges) -> st.SearchStrategy[set[int]]:
    if not given:
        return st.just(set())
    return st.sets(st.one_of([st.integers(lo, hi - 1) for lo, hi in pairs(given)]), max_size=8)


extras = st.tuples(u32s, st.one_of(st.just(""), names), st.binary(max_size=20)).filter(
    lambda extra: extra != PLAIN
)


@st.composite
def deltas(draw: st.DrawFn) -> Delta:
    """Deltas with and without bodies, removals, declarations and metadata."""
    said = draw(ranges())
    entries: dict[str, dict[str, int]] = {}
    for seq in draw(_inside(said)):
        entries.setdefault(draw(names), {})[draw(clients)] = seq
    live = [seq for held in entries.values() for seq in held.values()]
    told = draw(st.dictionaries(st.sampled_from(live), extras, max_size=3)) if live else {}
    return Delta(draw(node_ids), said, entries, told)


infos = st.builds(
    NodeInfo,
    node=node_ids,
    name=names,
    endpoint=st.one_of(
        st.just("tcp://127.0.0.1:5555"),
        st.text(st.characters(codec="ascii", exclude_categories=["Cc"]), min_size=1, max_size=40),
    ),
    incarnation=u32s,
    scopes=st.sets(names, max_size=4).map(lambda scopes: tuple(sorted(scopes))),
)
_infos = st.lists(infos, max_size=3).map(tuple)
_processes = st.none() | st.builds(
    ProcessInfo, names, u32s, names, names, st.integers(0, STARTED_MS_MAX)
)
_packed_marks = st.lists(st.binary(min_size=4, max_size=4), max_size=5).map(b"".join)


@st.composite
def _rows(draw: st.DrawFn) -> DigestEntry:
    said = draw(ranges())
    return DigestEntry(draw(node_ids), said, draw(st.integers(0, count(said))), draw(u64s))


@st.composite
def _writes(draw: st.DrawFn) -> Writes:
    updates = draw(st.dictionaries(st.integers(1, SEQ_MAX), st.integers(1, 9), max_size=3))
    top = draw(st.integers(1, SEQ_MAX))
    return Writes(
        draw(node_ids), top, draw(ranges()), draw(ranges()), tuple(sorted(updates.items()))
    )


tokens = st.builds(Token, names, st.lists(_writes(), max_size=3).map(tuple))


@st.composite
def _node_ids(draw: st.DrawFn) -> Live:
    said = draw(ranges())
    versions = st.one_of(st.just(0), u32s)
    held = {seq: draw(versions) for seq in draw(_inside(said))}
    return Live(draw(names), draw(node_ids), said, held)


@st.composite
def _marks(draw: st.DrawFn) -> Marks:
    version = draw(st.integers(1, SEQ_MAX))
    since = draw(st.just(0) | st.integers(0, version - 1))
    return Marks(
        draw(names), since, version, draw(_packed_marks), draw(_packed_marks) if since else b""
    )


@st.composite
def _members(draw: st.DrawFn) -> Members:
    delta, channel = draw(deltas()), draw(names)
    clients = {client: seq for some in delta.entries.values() for client, seq in some.items()}
    entries = {channel: clients} if clients else {}
    extras = {seq: e for seq, e in delta.extras.items() if seq in clients.values()}
    one = Delta(delta.owner, delta.ranges, entries, extras)
    return Members(draw(names), channel, one, draw(st.integers(0, 2**40)))


def _table(*columns: st.SearchStrategy[object]) -> st.SearchStrategy[tuple[object, ...]]:
    return st.lists(st.tuples(*columns), max_size=3).map(tuple)


_NONE = st.just("")
_payloads = st.binary(max_size=60)
_message_headers = st.dictionaries(texts, texts, max_size=3)
_options = st.none() | st.tuples(node_ids, names), st.just(0) | u32s, st.none() | _payloads
_sent = st.sampled_from([MESSAGE, CONFIRMED])
envelopes = st.one_of(
    st.builds(envelope_of, _sent, names, names, _NONE, _NONE, *_options),
    st.builds(envelope_of, _sent | st.just(REQUEST), names, clients, names, _NONE, *_options),
    st.builds(envelope_of, _sent, names, names, names, names, *_options, st.booleans()),
    st.builds(envelope_of, st.sampled_from([DEMAND, OFFER]), names, names, clients, clients),
    st.sampled_from([REPLY_ENVELOPE, DISCARD_ENVELOPE, ANSWER_ENVELOPE]),
)
"""Of every kind but invitations, which travel alone."""

rows = st.tuples(envelopes, _payloads, _message_headers, u64s, u64s).map(
    lambda row: (*row[:3], 0, 0) if row[0].kind == MESSAGE else row
)


@st.composite
def _batches(draw: st.DrawFn) -> Batch:
    some = draw(st.lists(rows, min_size=1, max_size=4))
    to, payloads, headers, numbers, values = zip(*some, strict=True)
    to = to[:1] if draw(st.booleans()) else to
    if all(envelope.kind == MESSAGE for envelope in to):
        numbers = values = ()
    after = tuple(draw(st.lists(deltas(), max_size=2)))
    return Batch(to, payloads, headers if any(headers) else (), numbers, values, after)


_invitations = st.builds(
    Batch,
    st.tuples(st.builds(envelope_of, st.just(INVITE), names, names, names, clients)),
    st.tuples(_payloads),
    st.just(()),
    st.tuples(u64s),
    st.tuples(st.integers(0, 1)),
    st.just(()),
)

messages_by_kind: dict[type[Record], st.SearchStrategy[Record]] = {
    Hello: st.builds(Hello, infos, u64s, u64s),
    Welcome: st.builds(
        Welcome, u64s, u64s, infos, _infos, _processes, st.just(0) | u64s, st.none() | _packed_marks
    ),
    Echo: st.builds(Echo, u64s),
    Goodbye: st.builds(Goodbye),
    Probe: st.builds(Probe, u64s, _infos),
    Ack: st.builds(Ack, u64s, infos),
    ProbeFor: st.builds(
        ProbeFor, u64s, node_ids, st.lists(node_ids, max_size=RELAYS_MAX).map(tuple)
    ),
    RelayedAck: st.builds(RelayedAck, u64s, node_ids, st.none() | infos, st.booleans()),
    NodeInfos: st.builds(NodeInfos, _infos),
    FrameAck: st.builds(FrameAck, u32s, u64s),
    Resend: st.builds(Resend, u32s, u64s, u64s),
    Returns: st.builds(
        Returns,
        u32s,
        u64s,
        st.none() | u64s,
        u64s,
        st.binary(max_size=8),
        st.none() | u64s,
        st.binary(max_size=8),
    ),
    ReturnsAck: st.builds(ReturnsAck, u64s),
    AskAhead: st.builds(AskAhead, names, u32s, u64s, deltas()),
    SeenAhead: st.builds(SeenAhead, names, u32s, st.booleans(), node_ids, u64s),
    DigestRequest: st.builds(DigestRequest, names, u32s),
    DigestAhead: st.builds(
        DigestAhead, names, u32s, st.lists(_rows(), max_size=3).map(tuple), u64s
    ),
    Busy: st.builds(Busy, u32s),
    Closing: st.builds(Closing, names, u64s),
    HiddenNodes: st.builds(HiddenNodes, _infos),
    View: st.builds(View, st.booleans(), _infos),
    PipeProbe: st.builds(PipeProbe, names, *2 * [st.integers(0, 2**64 - 1)]),
    PipeProof: st.builds(PipeProof, names, *4 * [st.integers(0, 2**64 - 1)]),
    Dials: st.builds(Dials, st.booleans(), st.tuples(names), st.tuples(names), _infos),
    Abandoned: st.builds(Abandoned, st.lists(node_ids, max_size=RELAYS_MAX).map(tuple)),
    Removal: st.builds(Removal, names, ranges()),
    Rival: st.builds(Rival, names, names, st.integers(0, 2**64 - 1)),
    Summary: st.builds(
        Summary, names, ranges(), _packed_marks, ranges(), st.just(0) | u64s, st.just(0) | u64s
    ),
    Accuse: st.builds(Accuse, node_ids, u32s, st.sampled_from(Opinion)),
    Departed: st.builds(Departed, st.lists(node_ids, max_size=RELAYS_MAX).map(tuple)),
    Deltas: st.builds(
        Deltas, names, st.lists(deltas(), max_size=3).map(tuple), u64s, st.booleans()
    ),
    Digest: st.builds(
        Digest,
        names,
        u64s,
        st.none() | st.lists(_rows(), max_size=3).map(tuple),
        st.booleans(),
        u32s,
        st.just(0) | u64s,
    ),
    Creators: st.builds(
        Creators,
        names,
        u64s,
        st.lists(st.builds(CreatorRow, _rows(), u64s, u64s), max_size=3).map(tuple),
        u64s,
        st.booleans(),
    ),
    Pull: st.builds(Pull, names, node_ids, ranges(), u64s),
    SegmentHashes: st.builds(
        SegmentHashes, names, node_ids, ranges(), st.lists(u64s, max_size=4).map(tuple)
    ),
    Live: _node_ids(),
    Marks: _marks(),
    Follow: st.builds(Follow, names, names, _rows(), st.booleans()),
    Renewals: st.builds(
        Renewals, names, st.lists(st.tuples(names, u64s, u64s, u64s), max_size=3).map(tuple)
    ),
    Members: _members(),
    Batch: _batches() | _invitations,
    Publication: st.builds(
        Publication,
        names,
        names,
        st.binary(max_size=60),
        clients,
        st.dictionaries(texts, texts, max_size=3),
        st.none() | st.tuples(node_ids, names),
        st.lists(deltas(), max_size=2).map(tuple),
    ),
    Publications: st.builds(
        Publications, names, names, st.lists(st.binary(max_size=60), min_size=1).map(tuple)
    ),
    Age: st.builds(Age, u32s, u32s),
    Ask: st.builds(Ask, names, u32s, st.lists(_writes(), max_size=3).map(tuple)),
    Seen: st.builds(Seen, names, u32s, st.booleans()),
    Addressed: st.builds(
        Addressed,
        u64s,
        names,
        names,
        clients,
        st.binary(max_size=60),
        st.dictionaries(texts, texts, max_size=3),
        st.none() | st.tuples(node_ids, names),
    )
    | st.builds(
        Addressed,
        u64s,
        names,
        names,
        names,
        st.binary(max_size=60),
        st.dictionaries(texts, texts, max_size=3),
        st.none() | st.tuples(node_ids, names),
        names,
        st.lists(deltas(), max_size=2).map(tuple),
    ),
    Request: st.builds(
        Request,
        rising,
        names,
        clients,
        names,
        st.binary(max_size=60),
        st.dictionaries(texts, texts, max_size=3),
        st.none(),
        id=rising,
        within_ms=u32s,
    ),
    Reply: st.builds(
        Reply,
        rising,
        rising,
        st.binary(max_size=60),
        st.dictionaries(texts, texts, max_size=3),
    ),
    Discard: st.builds(Discard, rising, rising, read=st.booleans()),
    Invite: st.builds(
        Invite,
        rising,
        names,
        names,
        names,
        st.none() | st.binary(max_size=60),
        st.just("") | names,
    ),
    Terms: st.builds(Terms, u64s, u64s, u64s),
    Answers: st.builds(
        Answers,
        u64s,
        u64s,
        st.lists(st.tuples(u64s, st.integers(0, 500), u64s), max_size=6).map(tuple),
    ),
    StatsRequest: st.builds(StatsRequest, u64s, st.booleans(), u32s, st.booleans()),
    StatsReply: st.builds(
        StatsReply,
        u64s,
        _table(names, u64s),
        _table(names, u64s),
        _table(node_ids, names, _processes, st.sampled_from(Opinion)),
        _table(names, names, u64s, u64s),
        st.none() | st.builds(LinkReport, st.tuples(node_ids, node_ids), st.tuples(names)),
    ),
    CopiesRequest: st.builds(CopiesRequest, u64s, names, names, st.tuples(node_ids, node_ids)),
    Copies: st.builds(Copies, u64s, st.tuples(st.builds(Copy, infos, u64s, st.booleans()))),
    PageRequest: st.builds(PageRequest, u64s, names, names, node_ids, u32s),
    Page: st.builds(Page, u64s, _table(names, st.just("") | names, st.binary(max_size=20)), u32s),
    Chunk: st.builds(
        lambda id_, before, data, after: Chunk(id_, before + len(data) + after, before, data),
        u32s,
        st.integers(0, 2**20),
        st.binary(min_size=1, max_size=60),
        st.integers(0, 2**20),
    ),
}

messages: st.SearchStrategy[Record] = st.one_of(list(messages_by_kind.values()))

_link = st.binary(min_size=8, max_size=8), node_ids, st.just(ANYBODY) | node_ids, u32s
headers = st.builds(Header, *_link, u64s, u64s) | st.builds(
    Header,
    *_link,
    st.integers(0, SEQ_MASK),
    u64s,
    st.integers(0, 255).map(lambda flags: flags | RESUMES),
    st.integers(0, SENT_CS_MAX),
)

frames = st.builds(Frame, headers, st.lists(messages, max_size=20).map(tuple))

_scalars = texts | st.integers(-(2**63), 2**64 - 1) | st.binary(max_size=5)
_keys = _scalars | st.recursive(st.tuples(_scalars), lambda inner: st.tuples(_scalars, inner))
plain_data: st.SearchStrategy[object] = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | texts
    | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(_keys, inner, max_size=4),
    max_leaves=20,
)
"""What a user may publish. A dictionary key may be what msgpack takes and Python hashes."""
