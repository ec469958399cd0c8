"""Messages survive encoding and decoding, and every malformed frame is rejected."""

from __future__ import annotations

import json
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from struct import pack
from typing import Any, get_args

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._crdt.delta import INVISIBLE, PATTERN, Delta
from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.wire.decode import Decoder, decode
from crdtpubsub._protocol.wire.encode import Encoder, chunk, frame
from crdtpubsub._protocol.wire.envelope import (
    ANSWER_ENVELOPE,
    DISCARD_ENVELOPE,
    REPLY_ENVELOPE,
    envelope_of,
)
from crdtpubsub._protocol.wire.errors import FrameError
from crdtpubsub._protocol.wire.header import (
    HEADER_BYTES,
    cluster_tag,
    header_of,
    read_origin,
    split_header,
)
from crdtpubsub._protocol.wire.limits import (
    CHUNK,
    FRAME_BYTES_MAX,
    HEADER_TEXT_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    RECORD_BYTES_MAX,
    RECORDS_MAX,
    SEQ_MAX,
)
from crdtpubsub._protocol.wire.messages import (
    ANYBODY,
    CONFIRMED,
    DEMAND,
    GAP_STEP,
    MESSAGE,
    OFFER,
    REFUSALS,
    REQUEST,
    RESENT,
    RESUMES,
    RETAINED,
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
    Kind,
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
from crdtpubsub._protocol.wire.payload import pack as pack_payload
from crdtpubsub._protocol.wire.payload import unpack as unpack_payload
from crdtpubsub.errors import WireError
from tests.protocol.wire.samples import (
    CLUSTER,
    HEADER,
    INVITATION,
    PRICES,
    PROCESS,
    A,
    B,
    body,
    encode,
    outcome,
    raw,
    refused,
)
from tests.support.frames import header_bytes
from tests.support.strategies import frames, headers, messages, messages_by_kind

GOLDEN = Path(__file__).with_name("golden.json")
FLAGS = RESUMES | RESENT | RETAINED | 5 * GAP_STEP
FLAGGED = Header(CLUSTER, A, B, 7, 2**39 + 1, 2**33, FLAGS, 0xABCDEF)
INFO = NodeInfo(A, "web-1", "tcp://10.0.0.1:5555", 3, ("default", "jobs"))
DELTA = Delta(
    A, (1, 4, 6, 9), {"prices": {"": 1, "ann": 2}, "größe": {"bob": 7}}, {7: (2, "g", b"\xc0")}
)
EXAMPLES: tuple[Record, ...] = (
    Hello(INFO, 2**64 - 1, 5),
    Welcome(1, 2, INFO, (INFO,)),
    Echo(9),
    Goodbye(),
    Probe(4, (INFO,)),
    Ack(4, INFO),
    ProbeFor(5, B, (A,)),
    RelayedAck(5, B, None, refused=True),
    NodeInfos((INFO, INFO)),
    Accuse(B, 2, Opinion.DOWN),
    Departed((A, B)),
    FrameAck(7, 2**40),
    Deltas("default", (DELTA,), 6, more=True),
    Digest("default", 2**63, (DigestEntry(A, (1, 4), 3, 77),), reply=False, stamp=8),
    Pull("default", A, (2, 3, 5, 6), 11),
    SegmentHashes("default", A, (1, 5000), (1, 2**64 - 1)),
    Live("default", A, (1, 9), {2: 0, 5: 3}),
    Marks("chat", 7, 2**40, b"\0\0\0\1\xff\0\0\0", b"\0\0\0\2"),
    Follow("chat", "room", DigestEntry(B, (1, 4), 3, 77), groups_only=True),
    Members("chat", "room", Delta(A, (1, 9), {"room": {"ann": 2}}), list_end=12),
    Publication("default", "prices", b"\x01", "ann", {"traceparent": "00-1"}, (B, "bob")),
    Publications("default", "prices", (b"\x01", b"", b"\xc0")),
    Age(2300, 5000),
    Chunk(3, 300_000, 65_536, b"part"),
    Addressed(2**40, "default", "prices", "ann", b"\x01", {"k": "v"}, (B, "bob")),
    Request(2**40, "default", "prices", "ann", b"\x01", {"k": "v"}, id=7, within_ms=2500),
    Reply(2**40, 7, b"\x01", {"k": "v"}),
    Discard(2**40, 7, read=True),
    Invite(2**40, "default", "prices", "ann", b"\x01", "workers"),
    Terms(2**63, 17, 5),
    Answers(2**63, 5, ((17, 3, 1), (20, 1, REFUSALS + 1))),
    Ask("default", 7, (Writes(A, 12, (3, 5, 9, 10), (2, 3), ((3, 1), (9, 2))),)),
    Seen("default", 7, True),
    Rival("default", "ann", 2500),
    Creators("lasting:0a", 3, (CreatorRow(DigestEntry(A, (1, 4), 0, 0), 9000, 500),), 70, True),
    Closing("lasting:0a", 2**63),
    Resend(7, 2**39, 2**33),
    Returns(7, 2**39, None, 2**33, b"\x05\x80", 2**34),
    ReturnsAck(2**33),
    Busy(650),
    HiddenNodes((INFO,)),
    View(True, (INFO,)),
    AskAhead("default", 2**31, 2**40, DELTA),
    SeenAhead("default", 2**31, False, A, 2**33),
    DigestRequest("default", 7),
    DigestAhead("default", 7, (DigestEntry(A, (1, 4), 2, 2**63),), 2**63),
    PipeProbe("default", 2**63, 5),
    PipeProof("default", 2**63, 5, 2, 7),
    Dials(True, ("tcp://10.0.0.2:7400",), ("ipc:///run/a.sock",), (INFO,)),
    Renewals("chat", (("room", 4, 3, 77), ("hall", 9, 0, 0))),
    Removal("default", (3, 5, 9, 10)),
    Abandoned((A, B)),
    Summary("default", (1, 4, 6, 9), b"\0\0\0\1\xff\0\0\0"),
    CopiesRequest(7, "default", "room", (A, B)),
    Copies(7, (Copy(INFO, 2, is_whole=True),)),
    PageRequest(8, "default", "room", B, 1),
    Page(8, (("ann", "", b""), ("bob", "workers", b"\x01")), 9),
    StatsRequest(7, True, 5000),
    StatsReply(
        7,
        (("frames", 2**40),),
        (("clients", 3),),
        ((B, "web-2", PROCESS, Opinion.DOWN),),
        (("default", "prices", 9, 900),),
    ),
    Batch(
        (
            envelope_of(MESSAGE, "default", "jobs", "ann", "workers", (B, "bob"), 5000, b"key"),
            envelope_of(CONFIRMED, "default", "prices"),
            envelope_of(REQUEST, "default", "", "ann"),
            REPLY_ENVELOPE,
            DISCARD_ENVELOPE,
            ANSWER_ENVELOPE,
        ),
        (b"\x01", b"\x02", b"\x03", b"\x04", b"", b""),
        ({"k": "v"}, {}, {}, {}, {}, {}),
        (0, 2**40, 7, 8, 9, 10),
        (0, 0, 2500, 0, 1, REFUSALS + 1),
        (DELTA,),
    ),
)
PREFETCH_BATCH = Batch(
    (
        envelope_of(MESSAGE, "default", "jobs", "ann", "workers", ignores_prefetch=True),
        envelope_of(DEMAND, "default", "jobs", "ann", "workers"),
        envelope_of(OFFER, "default", "jobs", "bob"),
    ),
    (b"\x01", b"bob\ncid", (2**33).to_bytes(8)),
    (),
    (0, 7, 8),
    (0, 250, 2**32),
)
GOLDEN_FRAMES = {type(m).__name__: Frame(HEADER, (m,)) for m in EXAMPLES} | {
    "a summary with lasting channels": Frame(HEADER, (Summary("default", (), b"", (), 2**63),)),
    "a summary with an open time": Frame(HEADER, (Summary("default", (), b"", (), 0, 9000),)),
    "a digest with lasting channels": Frame(HEADER, (Digest("default", 5, None, False, 0, 2**63),)),
    "a request for links": Frame(HEADER, (StatsRequest(7, False, 0, links=True),)),
    "a reply with links": Frame(
        HEADER, (StatsReply(7, (), (), (), (), LinkReport((B,), (INFO.endpoint,))),)
    ),
    "returns of busy workers": Frame(HEADER, (Returns(7, 9, None, 2**33, b"\x05", None, b"\x04"),)),
    "a job that ignores the prefetch, a demand and an offer": Frame(HEADER, (PREFETCH_BATCH,)),
    "a header with flags": Frame(FLAGGED, (Echo(9),)),
    "a welcome with a process": Frame(HEADER, (Welcome(1, 2, INFO, (), PROCESS),)),
    "a welcome with capabilities": Frame(HEADER, (Welcome(1, 2, INFO, (), PROCESS, 31),)),
    "a welcome with groups": Frame(HEADER, (Welcome(1, 2, INFO, (), PROCESS, 1023, b"mark"),)),
    "a summary behind its workers": Frame(HEADER, (Summary("default", (1, 9), b"", (2, 4)),)),
    "a batch with one envelope": Frame(HEADER, (Batch((PRICES,), (b"\x01", b"\xc0")),)),
    "a batch with an invitation": Frame(
        HEADER, (Batch((INVITATION,), (b"\x01",), (), (7,), (1,)),)
    ),
}


# ---------------------------------------------------------------- what is said is heard


@pytest.mark.slow
@pytest.mark.parametrize("kind", get_args(Record))
def test_every_message_comes_back(kind: type[Record]) -> None:
    @given(messages_by_kind[kind])
    def check(message: Record) -> None:
        data = encode(Frame(HEADER, (message,)))
        assert decode(data, CLUSTER) == Frame(HEADER, (message,))

    check()


@pytest.mark.slow
@given(frames)
def test_every_frame_comes_back(frame_: Frame) -> None:
    data = encode(frame_)
    assert decode(data, frame_.header.cluster) == frame_


@given(headers)
def test_header_decodes_without_the_body(header: Header) -> None:
    origin, *position = split_header(header_bytes(header) + b"\xc1")
    assert header_of(read_origin(origin), *position) == header


@pytest.mark.parametrize("n", [0, 1, 15, 16, 65_535, RECORDS_MAX])
def test_the_claim_of_a_frame_has_any_length(n: int) -> None:
    said = Frame(HEADER, (Goodbye(),) * n)
    assert decode(encode(said), CLUSTER) == said


@pytest.mark.parametrize(
    "full", [Publications("s", "c", (b"",) * CHUNK), Batch((PRICES,), (b"",) * CHUNK)]
)
def test_payloads_in_a_row_are_as_many_as_records_may_be(full: Record) -> None:
    """Two bytes each: a frame of them would be half a million messages in one turn."""
    some = Frame(HEADER, (full,) * (RECORDS_MAX // CHUNK))
    assert decode(encode(some), CLUSTER) == some
    assert refused(encode(Frame(HEADER, (*some.records, Publications("s", "c", (b"",))))))


def test_frame_with_too_many_records_is_refused() -> None:
    assert refused(encode(Frame(HEADER, (Goodbye(),) * (RECORDS_MAX + 1))))


@pytest.mark.slow
@pytest.mark.parametrize("n", [CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK])
def test_lists_longer_than_a_chunk(n: int) -> None:
    entries = {"c": {str(i): i + 1 for i in range(n)}}
    extras = {i + 1: (i, "g", b"m") for i in range(n)}
    ranges = tuple(range(1, 2 * n + 1))
    said: tuple[Record, ...] = (
        NodeInfos((INFO,) * n),
        Deltas("s", (Delta(A, (1, n + 1), entries, extras),)),
        Deltas("s", (Delta(A, (1, 2), {}),) * n),
        Digest("s", 0, (DigestEntry(A, (1, 2), 1, 1),) * n, reply=True),
        Pull("s", A, ranges, 1),
        Live("s", A, (1, n + 1), {i + 1: i % 3 for i in range(n)}),
    )
    for message in said:
        assert decode(encode(Frame(HEADER, (message,))), CLUSTER).records == (message,)


@pytest.mark.slow
def test_small_names_in_a_large_delta_stay_within_the_budget() -> None:
    """Channels of one client each, by the thousand, in a frame that is guarded."""
    entries = {chr(0x4E00 + i): {"": i + 1} for i in range(20_000)}
    entries |= {
        a + b: {"": 20_001 + 90 * i + j}
        for i, a in enumerate(map(chr, range(33, 123)))
        for j, b in enumerate(map(chr, range(33, 123)))
    }
    said = Deltas("s", tuple(Delta(A, (1, 30_000), entries) for _ in range(2)))
    data = encode(Frame(HEADER, (said, *[Probe(1)] * 60_000)))
    assert len(data) > 256 * 1024
    assert decode(data, CLUSTER).records[0] == said


def test_payload_limit_is_exact() -> None:
    said = Publication("s", "c", bytes(PAYLOAD_BYTES_MAX))
    assert Decoder(CLUSTER).record(b"\x91" + Encoder().record(said)) == said
    more = Publication("s", "c", bytes(PAYLOAD_BYTES_MAX + 1))
    with pytest.raises(WireError):
        Decoder(CLUSTER).record(b"\x91" + Encoder().record(more))
    assert refused(encode(Frame(HEADER, (said,))))


def test_longest_publication_fits_into_a_record() -> None:
    """16 MiB of payload and long headers must not make a frame that the transport refuses."""
    texts = {f"{n:02}".ljust(HEADER_TEXT_BYTES_MAX): "v" * HEADER_TEXT_BYTES_MAX for n in range(64)}
    longest = "n" * 255
    said = Publication(longest, longest, bytes(PAYLOAD_BYTES_MAX), longest, texts, (A, longest))
    record = Encoder().record(said)
    assert len(record) <= RECORD_BYTES_MAX
    assert Decoder(CLUSTER).record(b"\x91" + record) == said


def test_a_frame_longer_than_any_may_be_is_refused() -> None:
    data = encode(Frame(HEADER, (Publication("s", "c", bytes(FRAME_BYTES_MAX - 200)),)))
    assert decode(data, CLUSTER).records
    assert refused(data + bytes(200))


def test_both_encoders_of_a_chunk_agree() -> None:
    said = Chunk(3, 300_000, 65_536, bytes(70_000))
    data = frame(header_bytes(HEADER), [chunk(3, 300_000, 65_536, memoryview(said.data))])
    assert (
        decode(data, CLUSTER)
        == Frame(HEADER, (said,))
        == decode(encode(Frame(HEADER, (said,))), CLUSTER)
    )


@pytest.mark.parametrize(
    "bad",
    [
        Chunk(1, 10, 0, b""),
        Chunk(1, 10, 8, b"123"),
        Chunk(1, RECORD_BYTES_MAX + 1, 0, b"1"),
        Chunk(2**32, 10, 0, b"1"),
        Chunk(1, 10, -1, b"1"),
    ],
)
def test_a_chunk_that_makes_no_sense_is_refused(bad: Chunk) -> None:
    assert refused(encode(Frame(HEADER, (bad,))))


def test_golden() -> None:
    """The wire changed? Then old peers do not understand it: see docs/dev/protocol.md.

    To write the file anew: `python -m tests.protocol.wire.test_codec`.
    """
    assert {type(example) for example in EXAMPLES} == set(get_args(Record))
    golden = json.loads(GOLDEN.read_text())
    assert golden == {name: encode(each).hex() for name, each in GOLDEN_FRAMES.items()}
    for name, each in GOLDEN_FRAMES.items():
        assert decode(bytes.fromhex(golden[name]), CLUSTER) == each


def test_each_kind_has_an_example() -> None:
    variants = {
        Kind.PICKED,
        Kind.PUBLICATION_AFTER,
        Kind.RETURNS_BUSY,
        Kind.SUMMARY_AHEAD,
        Kind.WELCOME_PROCESS,
        Kind.WELCOME_CAPABILITIES,
        Kind.WELCOME_GROUPS,
    }
    kinds = {msgpack.unpackb(Encoder().record(example))[0] for example in EXAMPLES}
    variants |= {Kind.SUMMARY_LASTING, Kind.SUMMARY_OPEN_TIME, Kind.DIGEST_LASTING}
    variants |= {Kind.STATS_REQUEST_LINKS, Kind.STATS_REPLY_LINKS}
    assert kinds == set(Kind) - variants


def test_marks_of_members_that_are_not_listed() -> None:
    """Nodes that do not know them show plain metadata, and no metadata of a user are equal."""
    for mark, meant in ((INVISIBLE, {"visible": False}), (PATTERN, {"pattern": True})):
        assert mark == b"\xde\x00\x01" + pack_payload(meant)[1:]
        assert unpack_payload(mark) == meant
        assert pack_payload(meant) != mark


def test_publication_after_a_token_has_its_own_kind() -> None:
    """Old nodes skip unknown kinds, so they never get the message without the changes."""
    delta = Delta(A, (3, 5), {"prices": {"ann": 4}}, {})
    said = Publication("default", "prices", b"\x01", exclude=(B, "bob"), after=(delta,))
    data = encode(Frame(HEADER, (said,)))
    assert decode(data, CLUSTER) == Frame(HEADER, (said,))
    assert data[HEADER_BYTES + 2] == Kind.PUBLICATION_AFTER
    assert encode(Frame(HEADER, (replace(said, after=()),)))[HEADER_BYTES + 2] == Kind.PUBLICATION
    assert refused(raw([26, [], "default", "prices", b"\x01", "", {}, None]))


def test_publication_to_one_of_a_group_has_its_own_kind() -> None:
    """Old nodes skip unknown kinds instead of delivering it to another member."""
    delta = Delta(A, (3, 5), {"prices": {"ann": 4}}, {})
    said = Addressed(7, "default", "jobs", "ann", b"\x01", {}, (B, "bob"), "workers", (delta,))
    data = encode(Frame(HEADER, (said,)))
    assert decode(data, CLUSTER) == Frame(HEADER, (said,))
    assert data[HEADER_BYTES + 2] == Kind.PICKED
    assert encode(Frame(HEADER, (replace(said, group="", after=()),)))[HEADER_BYTES + 2] == 19
    whole = [27, "workers", [], 0, "default", "jobs", "ann", b"\x01", {}, None]
    assert not refused(raw(whole))
    for at, wrong in ((1, ""), (1, 3), (2, None), (5, ""), (6, ""), (7, "text")):
        assert refused(raw([*whole[:at], wrong, *whole[at + 1 :]])), (at, wrong)


# ---------------------------------------------------------------- the header


def test_the_tag_of_a_cluster_never_changes() -> None:
    assert cluster_tag("test").hex() == "9daa43a48930148b"
    assert cluster_tag("test") != cluster_tag("tess")


def test_flags_are_valid_only_with_the_first_bit() -> None:
    data = encode(Frame(FLAGGED, (Goodbye(),)))
    valid = [flags for flags in range(256) if not refused(data[:3] + bytes([flags]) + data[4:])]
    assert valid == [0, *range(RESUMES, 256, 2)]


def test_every_refusal_has_its_counter() -> None:
    data = encode(Frame(HEADER, (Goodbye(),)))
    cases = {
        "header": [b"", data[:55], b"\xc6" + data[1:], data[:3] + b"\x02" + data[4:]],
        "version": [data[:2] + b"\x02" + data[3:]],
        "cluster": [data[:4] + bytes(8) + data[12:]],
        "body": [data[:HEADER_BYTES], data + b"\0", data[:-1]],
    }
    cases["header"].append(encode(Frame(Header(CLUSTER, ANYBODY, B, 0, 0), ())))
    for reason, many in cases.items():
        for one in many:
            with pytest.raises(WireError) as caught:
                decode(one, CLUSTER)
            assert isinstance(caught.value, FrameError)
            assert caught.value.reason == reason
    with pytest.raises(FrameError, match="wire version must be 1, got 2"):
        decode(cases["version"][0], CLUSTER)


def test_records_of_unknown_kinds_are_counted_and_skipped() -> None:
    decoder = Decoder(CLUSTER)
    data = raw([99], [-1, {"x": [None]}], [Kind.ECHO, 5], [2**40, "new"])
    assert decoder.decode(data).records == (Echo(5),)
    assert decoder.unknown_records == 3
    with pytest.raises(FrameError):
        decoder.decode(raw([99], [Kind.ECHO]))
    assert decoder.unknown_records == 3


# ---------------------------------------------------------------- hostile


@given(st.binary(max_size=200))
def test_random_bytes(data: bytes) -> None:
    outcome(data)
    outcome(header_bytes(HEADER) + data)


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda m: type(m).__name__)
def test_no_cut_frame_passes(message: Record) -> None:
    data = encode(Frame(HEADER, (message,)))
    assert all(refused(data[:size]) for size in range(len(data)))


@pytest.mark.slow
@pytest.mark.parametrize("message", EXAMPLES, ids=lambda m: type(m).__name__)
def test_every_flipped_bit(message: Record) -> None:
    """Some flips say something else, well formed; those must be sayable by an encoder."""
    data = encode(Frame(HEADER, (message,)))
    for bit in range(len(data) * 8):
        flipped = bytearray(data)
        flipped[bit // 8] ^= 1 << bit % 8
        if (heard := outcome(bytes(flipped))) is not None:
            assert decode(encode(heard), CLUSTER) == heard


@given(messages, st.data())
def test_no_byte_may_be_anything(message: Record, data: st.DataObject) -> None:
    mutated = bytearray(encode(Frame(HEADER, (message,))))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(HEADER_BYTES, len(mutated) - 1))
        mutated[at] = data.draw(st.integers(0, 255))
    outcome(bytes(mutated))


STRANGERS: tuple[object, ...] = (
    None, True, False, -1, 2**64 - 1, 1.0, float("nan"), float("inf"), "", "a\nb", "x" * 300,
    b"", b"x" * 15, bytes(16), [], [[]], [[[]]], [1, 2], {}, {"a": 1}, {"a": {}}, {b"k": {"a": 1}},
    msgpack.Timestamp(1), msgpack.ExtType(5, b"x"), msgpack.ExtType(5, b""),
)  # fmt: skip


def _swaps(value: Any) -> list[Any]:
    """`value` with one thing inside of it, or itself, replaced by each of the strangers."""
    made: list[Any] = list(STRANGERS)
    if isinstance(value, list):
        for i, inner in enumerate(value):
            made += [[*value[:i], other, *value[i + 1 :]] for other in _swaps(inner)]
        made += [[*value, None], value[:-1]]
    if isinstance(value, dict):
        for key, inner in value.items():
            made += [{**value, key: other} for other in _swaps(inner)]
    return made


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda m: type(m).__name__)
def test_swapped_types(message: Record) -> None:
    record = msgpack.unpackb(Encoder().record(message))
    for swapped in _swaps(record)[len(STRANGERS) :]:
        if (heard := outcome(raw(swapped))) is not None:
            assert decode(encode(heard), CLUSTER) == heard
    for stranger in STRANGERS:
        assert refused(raw(stranger))


def q(*numbers: int) -> bytes:
    return pack(f">{len(numbers)}Q", *numbers)


NODE_ID = bytes.fromhex(A)
K = Kind
DELTA_LIES: dict[str, list[object]] = {
    "twice": [NODE_ID, q(1, 9), [["a", 1, "x", 1, "b", 1, "x", 1]], []],
    "outside": [NODE_ID, q(1, 3), [["a", 1, "x", 3]], []],
    "between": [NODE_ID, q(1, 3, 5, 7), [["a", 1, "x", 3]], []],
    "no runs": [NODE_ID, b"", [["a", 1, "x", 1]], []],
    "zero": [NODE_ID, q(0, 3), [], []],
    "falling": [NODE_ID, q(3, 1), [], []],
    "touching": [NODE_ID, q(1, 3, 3, 4), [], []],
    "odd": [NODE_ID, q(1), [], []],
    "half a number": [NODE_ID, q(1, 2) + b"\0", [], []],
    "far": [NODE_ID, q(1, SEQ_MAX + 2), [], []],
    "bool": [NODE_ID, q(1, 3), [["a", 1, "x", True]], []],
    "float": [NODE_ID, q(1, 3), [["a", 1, "x", 1.0]], []],
    "nan": [NODE_ID, q(1, 3), [["a", 1, "x", float("nan")]], []],
    "nobody": [bytes(16), q(1, 3), [], []],
    "no clients": [NODE_ID, q(1, 3), [["a", 0]], []],
    "no channel": [NODE_ID, q(1, 3), [["", 1, "a", 1]], []],
    "control": [NODE_ID, q(1, 3), [["a\x1b", 1, "a", 1]], []],
    "control in a client": [NODE_ID, q(1, 3), [["a", 1, "ä\x9b", 1]], []],
    "long": [NODE_ID, q(1, 3), [["a", 1, "x" * 256, 1]], []],
    "long in bytes": [NODE_ID, q(1, 3), [["a", 1, "ä" * 128, 1]], []],
    "bytes for a name": [NODE_ID, q(1, 3), [["a", 1, b"x", 1]], []],
    "extra of nothing": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[2, 1, "", b""]]],
    "plain extra": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, 0, "", b""]]],
    "extra twice": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, 1, "", b"", 1, 2, "", b""]]],
    "extra of a bool": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[True, 1, "", b""]]],
    "version": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, 2**32, "", b""]]],
    "negative version": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, -1, "", b""]]],
    "group": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, 1, "\n", b""]]],
    "meta": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, 1, "", b"m" * 4097]]],
    "threes": [NODE_ID, q(1, 3), [["a", 1, "x", 1]], [[1, 1, ""]]],
    "a client too few": [NODE_ID, q(1, 3), [["a", 2, "x", 1]], []],
    "less than no client": [NODE_ID, q(1, 3), [["a", -1, "x", 1]], []],
    "a channel twice": [NODE_ID, q(1, 3), [["a", 1, "x", 1, "a", 1, "y", 2]], []],
    "a client twice": [NODE_ID, q(1, 3), [["a", 2, "x", 1, "x", 1]], []],
    "entries that are no list": [NODE_ID, q(1, 3), None, []],
    "a client without a birth": [NODE_ID, q(1, 3), [["a", 1, "x"]], []],
    "less than any birth": [NODE_ID, q(1, 3), [["a", 1, "x", -1]], []],
    "a map, as it was": [NODE_ID, q(1, 3), {"a": {"x": 1}}, []],
}


@pytest.mark.parametrize("lie", DELTA_LIES)
def test_a_delta_that_cannot_be(lie: str) -> None:
    assert not refused(
        raw([K.DELTAS, "s", [[[NODE_ID, q(1, 3), [["a", 1, "x", 1]], []]]], 0, False])
    )
    assert refused(raw([K.DELTAS, "s", [[DELTA_LIES[lie]]], 0, False]))


@pytest.mark.parametrize(
    "record",
    [
        [K.LIVE, "s", NODE_ID, q(1, 9), q(2, 2), b""],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(3, 2), b""],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(9), b""],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(2), q(3, 1)],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(2), q(2, 0)],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(2), q(2, 2**32)],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(2), q(2)],
        [K.LIVE, "s", NODE_ID, q(1, 9), q(2), q(2, 1, 2, 1)],
        [K.DIGEST, "s", 0, [[[NODE_ID, q(1, 3), 3, 0]]], True, 0],
        [K.DIGEST, "s", 0, None, 1, 0],
        [K.DIGEST, "s", 0, None, True, 2**32],
        [K.ACCUSE, NODE_ID, 2**32, 0],
        [K.ACCUSE, NODE_ID, 0, 3],
        [K.RESEND, 2**32, 0, 0],
        [K.RESEND, 0, 0, -1],
        [K.ABANDONED, [bytes(16)]],
        [K.SUMMARY, "s", q(3, 1), b""],
        [K.SUMMARY, "s", q(1, 3), b"odd"],
        [K.WELCOME_CAPABILITIES, 1, 2, [NODE_ID, "n", "tcp://x", 0, []], [], None, 0],
        [K.WELCOME_CAPABILITIES, 1, 2, [NODE_ID, "n", "tcp://x", 0, []], [], None, True],
        [K.WELCOME_GROUPS, 1, 2, [NODE_ID, "n", "tcp://x", 0, []], [], None, 1, b"odd"],
        [K.WELCOME_GROUPS, 1, 2, [NODE_ID, "n", "tcp://x", 0, []], [], None, 1, b"mark" * 65],
        [K.ECHO, True],
        [K.ECHO, -1],
        [True],
        [K.NODE_INFOS, [[[NODE_ID, "n", "tcp://x", 0, ["b", "a"]]]]],
        [K.NODE_INFOS, [[[NODE_ID, "n", "tcp://x", 0, ["a", "a"]]]]],
        [K.NODE_INFOS, [[[NODE_ID, "n", "tcp://x", 0, [f"{i:03}" for i in range(65)]]]]],
        [K.NODE_INFOS, [[[NODE_ID, "n", "", 0, []]]]],
        [K.NODE_INFOS, [[[NODE_ID, "n", "x" * 256, 0, []]]]],
        [K.NODE_INFOS, [[[NODE_ID, "n", "tcp://\x07", 0, []]]]],
        [K.ADDRESSED, 1, "s", "", "", b"", {}, None],
        [K.ADDRESSED, -1, "s", "c", "", b"", {}, None],
        [K.ADDRESSED, 1, "s", "c", "", "text", {}, None],
        [K.ADDRESSED, 1, "s", "c", "\n", b"", {}, None],
        [K.ADDRESSED, 1, "s", "c", "", b"", {"a": 1}, None],
        [K.ADDRESSED, 1, "s", "c", "", b"", {}, [NODE_ID]],
        [K.TERMS, 1, 2, -1],
        [K.TERMS, True, 2, 1],
        [K.ANSWERS, 1, 0, q(1, 2)],
        [K.ANSWERS, 1, 0, q(1, 8193, 1)],
        [K.ANSWERS, 1, 0, q(1, 8000, 1, 9000, 193, 1)],
        [K.PUBLICATION, "s", "c", b"", "", {str(i): "" for i in range(65)}, None],
        [K.PUBLICATION, "s", "c", b"", "", {"a": "x" * 4097}, None],
        [K.PUBLICATION, "s", "c", b"", "", {"a": b""}, None],
        [K.PUBLICATION, "s", "c", "text", "", {}, None],
        [K.PUBLICATION, "s", "c", b"", "", {}, [NODE_ID, ""]],
        [K.PUBLICATION, "s", "c", b"", None, {}, None],
        [K.PUBLICATIONS, "s", "c", []],
        [K.PUBLICATIONS, "s", "c", b"p"],
        [K.PUBLICATIONS, "s", "c", [b"p", "text"]],
        [K.PUBLICATIONS, "s", "c", [b"p", None]],
        [K.PUBLICATIONS, "s", "c", [b"p"] * 4097],
        [K.PUBLICATIONS, "s", "", [b"p"]],
        [K.PUBLICATIONS, None, "c", [b"p"]],
    ],
    ids=repr,
)
def test_a_record_that_cannot_be(record: list[object]) -> None:
    assert refused(raw(record))


BOMBS: dict[str, Callable[[], bytes]] = {
    "a megabyte of maps": lambda: b"\x80" * 2**20,
    "maps in a list": lambda: b"\x91\xdd\x00\x0f\x00\x00" + b"\x80" * 2**20,
    "maps in lists": lambda: b"\x91\x92\x0b" + (b"\xdc\x0f\xff" + b"\x80" * 4095) * 256,
    "maps in lists of lists": lambda: b"\x91\xdc\x01\x01\x63" + (
        b"\xdc\x0f\xff" + b"\x80" * 4095) * 256,
    "a map of maps": lambda: b"\x91\x92\x63\xdf\x00\x03\x00\x00" + b"".join(
        b"\xa4%04x\x80" % (i % 65536) for i in range(200_000)),
    "nested lists": lambda: b"\x91" * 2**20,
    "nested maps": lambda: b"\x91\x92\x63" + b"\x81\xa0" * 2**19,
    "towers": lambda: b"\xdc\x04\x00" + (b"\x92\x63" + b"\x91" * 900 + b"\xc0") * 1024,
    "claims": lambda: b"\xdd\x00\x0f\xff\xff" * 200_000,
    "claims in a record": lambda: b"\x91\x92\x63" + b"\xdd\x00\x0f\xff\xff" * 200_000,
    "lesser claims": lambda: b"\x91\x92\x63" + b"\xdc\x10\x00" * 300_000,
    "a claim of strings": lambda: b"\x91\x92\x63\xdb\xff\xff\xff\xff",
    "a claim of bytes": lambda: b"\x91\x92\x63\xc6\xff\xff\xff\xff",
    "a claim of pairs": lambda: b"\x91\x92\x63\xdf\xff\xff\xff\xff",
    "a claim of records": lambda: b"\xdd\xff\xff\xff\xff",
    "a claim of extension": lambda: b"\x91\x92\x63\xc9\xff\xff\xff\xff\x05",
    "empty messages": lambda: body([[47, [PRICES.packed], [b""] * CHUNK, [], [], [], []]] * 120),
    "claims in an envelope": lambda: body([[47, [b"\xdc\xff\xff" * 1300], [b""], [], [], [], []]]),
    "bad text": lambda: b"\x91\x92\x63\xa2\xff\xfe",
    "a surrogate": lambda: b"\x91\x92\x63\xa3\xed\xa0\x80",
    "a map with a map as key": lambda: b"\x91\x92\x63\x81\x80\x01",
    "a map with a number as key": lambda: b"\x91\x92\x63\x81\x01\x01",
    "the byte that is never used": lambda: b"\x91\x92\x63\xc1",
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("bomb", BOMBS)
def test_a_bomb_is_refused_and_costs_little(bomb: str) -> None:
    """Unbounded, a megabyte of 0x80 takes 73 MB, and nested claims take gigabytes."""
    data = header_bytes(HEADER) + BOMBS[bomb]()
    tracemalloc.start()
    try:
        assert refused(data)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 48 * 2**20


@pytest.mark.slow
def test_refused_frames_leave_no_memory_behind() -> None:
    """msgpack before 1.2.1 may keep what it had unpacked until then: 8 MB for each of these."""
    rows = b"\xdc\x03\xe8" + b"\x92\xa5hello\xce\x7f\xff\xff\xff" * 1000
    data = header_bytes(HEADER) + b"\x91\x92\x0a\xdc\x00\x32" + rows * 49 + b"\xc1"
    assert refused(data)
    tracemalloc.start()
    try:
        for _ in range(3):
            assert refused(data)
        left, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert left < 2**20


if __name__ == "__main__":
    told = {name: encode(each).hex() for name, each in GOLDEN_FRAMES.items()}
    GOLDEN.write_text(json.dumps(told, indent=1) + "\n")
