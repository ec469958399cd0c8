"""The outbox of one link: chunking, order, expiry, and the amount of data in flight."""

import random
from bisect import bisect
from itertools import accumulate
from statistics import mean

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.batch import entries_of
from crdtpubsub._protocol.delivery.buffers.entry import MESSAGES, QueueEntry, publications_in
from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.delivery.buffers.outbox import URGENT_BYTES_MAX, URGENT_MAX, Outbox
from crdtpubsub._protocol.delivery.buffers.window import WINDOW_MIN_BYTES
from crdtpubsub._protocol.engine.effects import Report
from crdtpubsub._protocol.wire.envelope import NO_HEADERS, envelope_of
from crdtpubsub._protocol.wire.messages import CONFIRMED, MESSAGE
from crdtpubsub.names import NodeId
from tests.protocol.delivery.helpers import publication, unbound_outbox

PEER = NodeId("02" * 16)
MIB = 1024 * 1024


def outbox(bytes_max: int = 64 * MIB) -> Outbox:
    box = unbound_outbox(bytes_max, MIB)
    box.connected(1)
    box.bind(PEER)
    return box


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


CONSUMER = f"specific.{'0' * 36}!inbox"


def mixed_entries() -> list[QueueEntry]:
    receivers = [
        (MESSAGE, "mails", "ann"),
        (MESSAGE, "payments", "ann"),
        (MESSAGE, "payments", "bob"),
        (MESSAGE, "", "ann"),
        (MESSAGE, "news", ""),
        (MESSAGE, "", CONSUMER),
        (CONFIRMED, "mails", "ann"),
    ]
    envelopes = [envelope_of(kind, "default", *to, max_age_ms=100) for kind, *to in receivers]
    return entries_of([(to, b"1", NO_HEADERS, 0, 0) for to in envelopes], since=0.0)


@pytest.mark.parametrize("buffer", ["outbox", "held"])
def test_expired_direct_messages_are_reported_by_receiver(buffer: str) -> None:
    reports: list[Report] = []
    box = unbound_outbox(MIB, MIB)
    box.outbound.report = reports.append
    if buffer == "outbox":
        box.bind(PEER)
        box.extend(mixed_entries())
        box.next_frame(MIB, now=1.0)
    else:
        held = Held(box.outbound.stream(PEER), box.outbound, box.budget)
        held.extend(mixed_entries())
        held.shrink(0, now=1.0)
    assert box.outbound.expired == 6
    assert reports == [
        Report("jobs_expired", "channel 'mails'", 1),
        Report("jobs_expired", "channel 'payments'", 2),
        Report("jobs_expired", f"client 'ann' on node {PEER[:8]}", 1),
    ]
