"""The outbox of one link: chunking, order, and the amount of data in flight."""

import random
from bisect import bisect
from itertools import accumulate
from statistics import mean

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.batch import BATCH_BYTES_MAX
from crdtpubsub._protocol.delivery.buffers.entry import MESSAGES, QueueEntry, publications_in
from crdtpubsub._protocol.delivery.buffers.outbox import URGENT_BYTES_MAX, URGENT_MAX, Outbox
from crdtpubsub._protocol.delivery.buffers.window import WINDOW_MIN_BYTES
from crdtpubsub._protocol.wire.encode import chunk, encode_record
from crdtpubsub._protocol.wire.messages import Age
from crdtpubsub.names import NodeId
from tests.protocol.delivery.helpers import gossip, publication, unbound_outbox

PEER = NodeId("02" * 16)
MIB = 1024 * 1024


def outbox(bytes_max: int = 64 * MIB) -> Outbox:
    box = unbound_outbox(bytes_max, MIB)
    box.connected(1)
    box.bind(PEER)
    return box


def next_records(box: Outbox, frame_bytes: int, now: float) -> tuple[list[bytes], int]:
    """Return the records of the next frame, and the number of its first message."""
    to, records, first_number, _ = box.next_frame(frame_bytes, now)
    assert to == PEER
    return records, first_number


def age(waited_ms: int) -> bytes:
    return encode_record(Age(waited_ms))


class SimulatedLink:
    """A link of `bytes_per_s` to a peer that acknowledges every 16 KiB."""

    def __init__(self, box: Outbox, bytes_per_s: float, rtt_s: float = 0.001) -> None:
        self.box, self.bytes_per_s, self.rtt_s = box, bytes_per_s, rtt_s
        self.now = self.free_at = 0.0
        self.acks: list[tuple[float, int]] = []  # (arrival time, frame number)
        self.unacked_bytes = 0
        self.longest_s = 0.0

    def run(self, until: float) -> list[bytes]:
        records: list[bytes] = []
        while self.now < until:
            while self.acks and self.acks[0][0] <= self.now:
                self.box.on_acknowledged(1, self.acks.pop(0)[1], self.now)
            drawn = self.box.next_frame(64 * 1024, self.now)
            if drawn is None:
                if not self.acks:
                    break
                self.now = self.acks[0][0]
                continue
            seq, size = self.box.next_seq(), sum(map(len, drawn[1]))
            self.free_at = max(self.free_at, self.now) + size / self.bytes_per_s
            self.longest_s = max(self.longest_s, self.free_at - self.now)
            self.unacked_bytes += size
            if self.unacked_bytes >= 16 * 1024:
                self.unacked_bytes = 0
                self.acknowledge(seq)
            records += drawn[1]
        return records

    def acknowledge(self, seq: int) -> None:
        self.acks.append((self.free_at + self.rtt_s, seq))


class LinkToBusyPeer(SimulatedLink):
    """The peer pauses for `pause_s` on average, and then acknowledges all frames at once."""

    def __init__(self, bytes_per_s: float, rtt_s: float, pause_s: float, seed: int) -> None:
        super().__init__(outbox(), 500 * MIB, rtt_s)
        self.wakes_at: list[float] = []
        self.box.add_if_room(publication(bytes(16 * 1024)))
        self.run(until=2.0)  # measures the round trip without load
        self.bytes_per_s = bytes_per_s
        rng = random.Random(seed)
        self.wakes_at = [*accumulate(rng.expovariate(1 / pause_s) for _ in range(1000))]

    def acknowledge(self, seq: int) -> None:
        at = self.free_at + self.rtt_s
        if self.wakes_at:
            at = self.wakes_at[bisect(self.wakes_at, at)]
        self.acks = [ack for ack in self.acks if ack[0] != at]
        self.acks.append((at, seq))

    def seconds_to_send(self, size_bytes: int) -> float:
        began_at = self.now
        self.box.add_if_room(publication(bytes(size_bytes)))
        self.run(until=100.0)
        assert not self.box.queued_bytes
        return self.now - began_at


def test_slow_link_keeps_little_data_in_flight() -> None:
    """At 1 Mbit/s a megabyte in flight delays probe replies by 8 s, so the node seems down."""
    box = outbox()
    box.add_if_room(publication(bytes(2 * MIB)))
    line = SimulatedLink(box, 125_000)
    line.run(until=8.0)
    assert box.window.bytes == WINDOW_MIN_BYTES
    assert line.longest_s < 0.4  # 0.53 if the first wait is taken for the base round trip


def test_light_traffic_does_not_open_the_window_for_a_later_burst() -> None:
    box = outbox()
    line = SimulatedLink(box, 125_000)
    for _ in range(200):  # 3 MiB, at an eighth of the link's speed
        box.add_if_room(publication(bytes(16 * 1024)))
        line.run(until=line.now + 1.0)
        line.now += 1.0
    box.add_if_room(publication(bytes(2 * MIB)))
    line.run(until=line.now + 20.0)
    assert line.longest_s < 2.0  # 8 s with the whole credit


def test_fast_link_uses_the_whole_credit() -> None:
    box = outbox()
    box.add_if_room(publication(bytes(16 * MIB)))
    line = SimulatedLink(box, 500 * MIB)
    line.run(until=0.2)
    assert not box.queued_bytes
    assert box.window.bytes == MIB


def test_long_round_trip_does_not_shrink_the_window() -> None:
    box = outbox()
    box.add_if_room(publication(bytes(16 * MIB)))
    SimulatedLink(box, 500 * MIB, rtt_s=0.3).run(until=9.0)
    assert box.window.bytes == MIB


def link_with_short_round_trip(bytes_per_s: float) -> SimulatedLink:
    line = SimulatedLink(outbox(), 500 * MIB)
    line.box.add_if_room(publication(bytes(16 * 1024)))
    line.run(until=1.0)
    line.bytes_per_s = bytes_per_s
    return line


@pytest.mark.parametrize("rtt_s", [0.15, 0.3, 2.0])
def test_window_opens_after_a_lasting_rise_of_the_round_trip(rtt_s: float) -> None:
    line = link_with_short_round_trip(500 * MIB)
    line.rtt_s = rtt_s
    line.box.add_if_room(publication(bytes(8 * MIB)))
    line.run(until=4.0 + 25 * rtt_s)
    assert line.box.window.bytes == MIB


@pytest.mark.parametrize("bytes_per_s", [30_000, 60_000, 125_000, 250_000])
def test_own_delay_never_opens_the_window(bytes_per_s: int) -> None:
    line = link_with_short_round_trip(bytes_per_s)
    line.box.add_if_room(publication(bytes(16 * MIB)))
    line.run(until=60.0)
    assert line.now >= 60.0
    assert line.longest_s * bytes_per_s < 2.5 * WINDOW_MIN_BYTES


@pytest.mark.parametrize(("rtt_s", "mean_max_s"), [(0.001, 2.5), (0.15, 3.5), (0.3, 5.0)])
def test_pauses_of_a_peer_do_not_keep_the_window_small(rtt_s: float, mean_max_s: float) -> None:
    lines = [LinkToBusyPeer(500 * MIB, rtt_s, 0.25, seed) for seed in range(20)]
    # This takes 5.7, 11.7 and 15.9 s if the pauses count as queueing.
    assert mean(line.seconds_to_send(2 * MIB) for line in lines) < mean_max_s


def test_window_of_a_peer_that_needs_seconds_for_each_turn_stays_small():
    line = LinkToBusyPeer(500 * MIB, 0.001, 0.25, seed=1)
    line.wakes_at = [2.0 * n for n in range(100)]
    line.box.add_if_room(publication(bytes(2 * MIB)))
    line.run(until=10.0)
    assert line.box.window.bytes <= 2 * WINDOW_MIN_BYTES


@pytest.mark.parametrize(("rtt_s", "mean_max_s"), [(0.001, 0.45), (0.3, 0.8)])
def test_pauses_of_the_peer_add_little_to_the_queue_of_a_slow_link(
    rtt_s: float, mean_max_s: float
) -> None:
    lines = [LinkToBusyPeer(250_000, rtt_s, 0.25, seed) for seed in range(20)]
    for line in lines:
        line.seconds_to_send(2 * MIB)
    assert mean(line.longest_s for line in lines) < mean_max_s


@given(st.lists(st.integers(0, 3000), max_size=12), st.randoms(use_true_random=False))
def test_long_messages_stay_in_order_and_probes_pass_between(
    sizes: list[int], rng: random.Random
) -> None:
    box = outbox()
    queued = [bytes([number % 100]) * size for number, size in enumerate(sizes)]
    for record in queued:
        assert box.add_if_room(publication(record))
    received: list[bytes] = []
    open_id, begun = -1, b""
    while box:
        if rng.random() < 0.5:
            box.put_urgent(b"urgent")
        drawn = box.next_frame(200, 0.0)
        assert drawn is not None
        box.on_acknowledged(1, box.next_seq(), 0.0)
        records = drawn[1]
        assert sum(len(record) for record in records) < 200 + 30
        if b"urgent" in records:
            assert records.pop(0) == b"urgent"
        for record in records:
            if not record.startswith(b"\x95"):  # a chunk is an array of five
                assert not begun, "a whole record between the chunks of another"
                received.append(record)
                continue
            _, number, size, at, data = msgpack.unpackb(record)
            if at == 0:
                assert not begun
                assert number > open_id
                open_id = number
            assert (number, at) == (open_id, len(begun))
            begun += data
            if len(begun) == size:
                received.append(begun)
                begun = b""
    assert received == queued
    assert (box.queued_bytes, box.in_flight_bytes) == (0, 0)


def test_dropping_a_partly_sent_record_resets_chunking() -> None:
    """Its gossip is dropped while the first half is out: the next record starts afresh."""
    box = outbox(bytes_max=1000)
    box.add_if_room(gossip(b"a" * 900))
    assert next_records(box, 300, 0.0) == ([chunk(0, 900, 0, b"a" * 300)], 0)
    assert box.queued_bytes == 600
    box.add_if_room(publication(b"c" * 400))
    assert not box.add_if_room(gossip(b"b" * 900))  # lagging: gossip goes, publications stay
    assert (box.lagging, box.queued_bytes) == (True, 400)
    assert next_records(box, 300, 0.0) == ([chunk(1, 400, 0, b"c" * 300)], 0)
    box.connected(2)
    box.bind(PEER)
    box.add_if_room(publication(b"d" * 400))
    # The lost message keeps its number, which shows the loss to the peer.
    assert next_records(box, 300, 0.0) == ([chunk(2, 400, 0, b"d" * 300)], 1)


def test_urgent_records_are_bounded_and_counted() -> None:
    box = outbox()
    for number in range(URGENT_MAX + 5):
        box.put_urgent(b"%d" % number)
    assert box.outbound.dropped_urgent == 5
    drawn = box.next_frame(1000, 0.0)
    assert drawn is not None
    assert drawn[1][0] == b"5"
    assert sum(map(len, drawn[1])) < 1010  # the rest is for the next frame
    for _ in range(20):
        box.put_urgent(bytes(URGENT_BYTES_MAX // 10))
    kept = []
    while drawn := box.next_frame(URGENT_BYTES_MAX, 0.0):
        kept += drawn[1]
    assert 0 < sum(map(len, kept)) <= URGENT_BYTES_MAX


def test_drain_does_not_count_confirmed_messages_as_publications() -> None:
    """They have their own acknowledgement; `DrainError` would name them twice."""
    box = outbox()
    box.add_if_room(QueueEntry(b"asked", MESSAGES, messages=1))
    assert (box.has_messages, publications_in(box.unacknowledged())) == (True, 0)
    box.add_if_room(publication(b"said"))
    assert (box.has_messages, publications_in(box.unacknowledged())) == (True, 1)
    assert box.next_frame(1000, 0.0) is not None
    assert (box.has_messages, publications_in(box.unacknowledged())) == (True, 1)


def test_batch_is_sent_whole_when_the_window_is_large() -> None:
    box = outbox()
    record = bytes(BATCH_BYTES_MAX)
    box.window.bytes = 2 * MIB
    assert box.batch_bytes(64 * 1024) == BATCH_BYTES_MAX
    box.add_if_room(publication(b"before"))
    batch = QueueEntry(record, MESSAGES, messages=30, publications=30)
    box.add_unlimited(batch)
    box.add_unlimited(batch)  # an interrupt came after the first time
    assert (box.queued_bytes, publications_in(box.unacknowledged())) == (6 + len(record), 31)
    assert next_records(box, 64 * 1024, 0.0) == ([b"before"], 0)
    assert next_records(box, 64 * 1024, 0.0) == ([record], 1)
    assert box.stream.next_number == 31
    assert (box.queued_bytes, box.stream.in_flight, publications_in(box.unacknowledged())) == (
        0,
        31,
        31,
    )
    box.on_acknowledged(1, 1, 0.0)
    assert (box.outbound.acknowledged, box.has_messages) == (31, False)


def test_batch_is_cut_when_the_link_is_slow() -> None:
    """The messages queued when the link breaks are counted one by one."""
    box = outbox()
    assert box.batch_bytes(64 * 1024) == WINDOW_MIN_BYTES // 2
    box.add_unlimited(
        QueueEntry(bytes(3 * WINDOW_MIN_BYTES // 4), MESSAGES, messages=30, publications=30)
    )
    drawn = box.next_frame(64 * 1024, 0.0)
    assert drawn is not None
    assert sum(map(len, drawn[1])) < WINDOW_MIN_BYTES // 2 + 30
    assert (box.stream.next_number, publications_in(box.unacknowledged())) == (0, 30)
    box.clear()
    assert (box.outbound.unsent, box.outbound.dropped_publications) == (30, 30)


def test_waiting_time_is_sent_once_for_messages_of_one_age() -> None:
    box = unbound_outbox(MIB, MIB)
    box.bind(PEER)
    box.add_if_room(QueueEntry(b"new", MESSAGES, 1.0, 0, 1, 1))
    assert next_records(box, MIB, 1.001) == ([b"new"], 0)
    for record, since in ((b"a", 2.0), (b"b", 2.0), (b"c", 5.0)):
        box.add_if_room(QueueEntry(record, MESSAGES, since, 0, 1, 1))
    box.add_if_room(gossip(b"gossip"))
    assert next_records(box, MIB, 5.0) == ([age(3000), b"a", b"b", age(0), b"c", b"gossip"], 1)
    assert (box.queued_bytes, box.budget.bytes) == (0, 0)


def test_expired_messages_leave_no_trace() -> None:
    box = unbound_outbox(MIB, MIB)
    box.bind(PEER)
    box.add_if_room(QueueEntry(b"old", MESSAGES, 1.0, 1000, 1, 1))
    box.add_if_room(QueueEntry(b"asked", MESSAGES, 1.0, 1000, 1, 0))
    box.add_if_room(QueueEntry(b"kept", MESSAGES, 1.0, 0, 1, 1))
    assert publications_in(box.unacknowledged()) == 2
    assert next_records(box, MIB, 2.5) == ([age(1500), b"kept"], 0)
    assert (publications_in(box.unacknowledged()), box.outbound.expired) == (1, 1)
    assert box.outbound.dropped_publications == 0
    assert (box.queued_bytes, box.budget.bytes) == (0, 0)
