"""Batched delivery gives the same messages to the same clients, in the same order."""

import re
from itertools import groupby
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.delivery.receiver import Receiver
from crdtpubsub._protocol.delivery.slicing import slices
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.messaging.accounting import numbered
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import (
    MESSAGE,
    RESENT,
    RETAINED,
    Age,
    Batch,
    Deltas,
    Echo,
    Frame,
    FrameAck,
    Record,
    Removal,
)
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox
from crdtpubsub._runtime.clients.message import Message, Run
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from tests.fuzz.corpus import encode
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    PEER,
    engine,
    frame_from,
    linked,
)


def batch(scope, channel, payloads):
    return Batch((envelope_of(MESSAGE, scope, channel),), payloads)


def delivery(*payloads, first_number):
    sent = batch(DEFAULT_SCOPE, "room", payloads)
    return ef.Deliver(
        PEER,
        sent,
        [(sent.envelopes[0], 0, len(payloads), ("alice",))],
        first_number=first_number,
    )


together = st.builds(
    batch,
    st.just("default"),
    st.sampled_from(["a", "b"]),
    st.lists(st.binary(max_size=3), min_size=1, max_size=3).map(tuple),
)
others = st.just(Echo(1)) | st.just(Removal("default", (100, 101)))
pushes = st.builds(
    lambda seq, joins: Deltas(
        "default", (Delta(PEER, (seq, seq + 1), {"a": {f"c{seq}": seq}} if joins else {}),)
    ),
    st.integers(1, 3),
    st.booleans(),
)


@given(st.lists(st.sampled_from("ab"), min_size=1, max_size=30))
def test_segments_keep_the_order_and_have_one_envelope_each(channels: list[str]) -> None:
    to = [envelope_of(MESSAGE, DEFAULT_SCOPE, channel) for channel in channels]
    segments = engine().arrivals.route(to, len(to), "peer")
    assert [(at, x) for x, start, end, _ in segments for at in range(start, end)] == [
        *enumerate(to)
    ]
    assert len(segments) == len([*groupby(channels)])


@pytest.mark.parametrize("is_batch_lost", [False, True])
def test_messages_that_precede_their_senders_admission_are_not_acknowledged(is_batch_lost) -> None:
    """A WELCOME that was overtaken admits the sender, but is too late to be accounted for."""
    node = engine()
    if is_batch_lost:
        frame = frame_from(OTHER, seq=3, published=1, flags=RETAINED)
    else:
        first = batch(DEFAULT_SCOPE, "room", (b"1",))
        frame = frame_from(OTHER, first, seq=3)
    node.receive(frame, 100, 0.3)
    assert node.cluster.inbound.ack(OTHER) == FrameAck(1, 3, resend_from=0)


@given(
    st.lists(st.binary(max_size=20), max_size=12),
    st.lists(st.binary(max_size=20), min_size=2, max_size=12),
    st.integers(1, 12),
    st.integers(1, 120),
    st.sampled_from(["drop_oldest", "drop_newest", "close"]),
)
def test_batch_fits_into_a_queue_if_all_its_messages_fit(
    first: list[bytes], then: list[bytes], max_pending: int, max_bytes: int, overflow: str
) -> None:
    """A queue without room for the whole batch gets the messages one by one."""
    one, run = (
        Mailbox(
            options=ClientOptions(
                max_pending=max_pending, max_pending_bytes=max_bytes, overflow=overflow
            )
        )  # type: ignore[arg-type]
        for _ in range(2)
    )
    for box in (one, run):
        for payload in first:
            box.put(Message("a", payload, PEER, {}))
    several = Run("a", PEER, then)
    took = sum([one.put(Message("a", payload, PEER, {})) for payload in then])
    if run.put_run(several):
        assert took == len(then)
    else:
        assert sum(map(run.put, several.messages())) == took
    assert (len(run), run.dropped, run.closed) == (len(one), one.dropped, one.closed)
    assert run.pending_bytes == one.pending_bytes
    for left, right in zip(run.take_many(100), one.take_many(100), strict=True):
        assert isinstance(left, Message)
        assert isinstance(right, Message)
        assert (left.payload, left.sender, left.channel) == (right.payload, PEER, "a")
        assert (left.headers, left.size_bytes) == ({}, right.size_bytes)


def as_text(effects: list[ef.Effect]) -> str:
    """Return the effects as text, because lazy member lists compare by identity.

    The fast path acknowledges a frame before its records, in the same list of effects.
    """
    effects = sorted(effects, key=lambda x: isinstance(getattr(x, "record", None), FrameAck))
    return re.sub(" at 0x[0-9a-f]+", "", repr(effects))


def receive_in_order(node, frame, size_bytes, now):
    """Pass a frame to a `Receiver`; return the equivalent `Deliver`, if it takes the frame."""
    header, segments = replace(frame.header, cluster=bytes(8)), []
    data = encode(Frame(header, frame.records))
    driver = Mock(deliver=lambda _sender, segment, *_: segments.append(segment))
    if isinstance(arrival := Decoder(header.cluster).read(data), Frame):
        return None
    receiver = Receiver(node, Mock(), Mock(), driver)
    if not receiver.receive(arrival, size_bytes, now):
        return None
    return ef.Deliver(header.sender, frame.records[0], segments, first_number=header.published)


steps = st.tuples(
    st.sampled_from([PEER, PEER, PEER, PEER, OTHER]),
    together | others | pushes,
    st.sampled_from([0, 0, 0, 0, 1, -1]),  # offset from the expected frame number
    st.sampled_from([0, 0, 0, 0, 1, -1]),  # offset from the expected publication count
    st.sampled_from([ME, ME, ME, ME, OTHER]),
    st.sampled_from([100, 100, 9000]),  # bytes; every 16 KiB are acknowledged
    st.sampled_from([0.001, 0.001, 0.06, 30.0]),  # seconds; 30 counts as a pause of the node
)


@pytest.mark.slow
@given(st.lists(steps, min_size=1, max_size=30))
@example([(PEER, batch(DEFAULT_SCOPE, "a", (b"",)), 0, 0, ME, 100, x) for x in (0.001, 30.0)])
def test_fast_path_receives_the_same_as_the_normal_path(
    steps: list[tuple[NodeId, Record, int, int, NodeId, int, float]],
) -> None:
    short, long = engine(), engine()
    long.accept_in_order = lambda *_: False
    for node in (short, long):
        linked(node)
        node.writer(0.2).join(DEFAULT_SCOPE, "a", "alice")
        node.take()
    seq, published, now = 2, 0, 0.3
    for sender, message, off, miscounted, to, size_bytes, later_s in steps:
        now += later_s
        frame = frame_from(
            sender, message, to=to, seq=max(0, seq + off), published=max(0, published + miscounted)
        )
        header = frame.header
        run = receive_in_order(short, frame, size_bytes, now)
        if run is None:
            short.receive(frame, size_bytes, now)
        long.receive(frame, size_bytes, now)
        assert as_text([*([] if run is None else [run]), *short.take()]) == as_text(long.take())
        if sender == PEER and to == ME:
            seq, published = header.seq + 1, header.published + numbered(message)
        for node in (short, long):
            node.handle(ev.Tick(), now)
        assert as_text(short.take()) == as_text(long.take())
        assert short.counters == long.counters
        assert short.next_deadline() == long.next_deadline()


def test_publications_in_order_take_the_fast_path() -> None:
    node = engine()
    linked(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    for number in range(3):
        frame = frame_from(
            PEER, batch(DEFAULT_SCOPE, "room", (b"1",)), seq=2 + number, published=number
        )
        run = receive_in_order(node, frame, 100, 0.3)
        assert run == delivery(b"1", first_number=number)


@pytest.mark.parametrize("earlier", ["age", "repeats"])
def test_frame_that_starts_with_a_long_push_inherits_nothing(earlier: str) -> None:
    """Its first slice takes the fast path, and a later slice has the publication."""
    node = engine()
    linked(node)
    node.writer(0.2).join(DEFAULT_SCOPE, "room", "alice")
    two, one = (batch(DEFAULT_SCOPE, "room", (b"1",) * count) for count in (2, 1))
    node.receive(frame_from(PEER, two, seq=2), 100, 0.3)
    if earlier == "age":
        node.receive(frame_from(PEER, Age(40), one, seq=3, published=2), 100, 0.3)
    else:  # the sender repeats one of two, and then learns that the other has arrived
        node.receive(frame_from(PEER, one, seq=3, flags=RESENT), 100, 0.3)
    node.take()
    joins = Delta(PEER, (1, 21), {"a": {f"c{seq}": seq for seq in range(1, 21)}})
    published = 3 if earlier == "age" else 2
    frame = frame_from(PEER, Deltas(DEFAULT_SCOPE, (joins,)), one, seq=4, published=published)
    for part in slices(frame, 10):
        node.receive(part, 0 if part.part else 100, 0.3)
    delivered = [effect for effect in node.take() if isinstance(effect, ef.Deliver)]
    assert delivered == [delivery(b"1", first_number=published)]
