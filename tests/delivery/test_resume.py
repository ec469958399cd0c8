"""A `Sender` and a receiver's `Inbound`, joined by frames that get lost, delayed and damaged."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from crdtpubsub.config import Config
from crdtpubsub.delivery.buffers.budget import ENTRY_BYTES
from crdtpubsub.delivery.buffers.entry import MESSAGES, QueueEntry
from crdtpubsub.delivery.buffers.held import Held
from crdtpubsub.delivery.buffers.outbox import RESENDS_MAX
from crdtpubsub.wire.assembly import Assemblies
from crdtpubsub.wire.decode import Decoder
from tests.conftest import NIGHTLY, scaled
from tests.delivery.helpers import send_counters
from tests.delivery.pair import CLUSTER, GAP, MIB, Publisher
from tests.engine.helpers import ME


def run_history(seed: int, *, lossy: bool) -> None:
    """With `lossy`, the sender also refuses, expires and gives up publications."""
    rng = Random(seed)
    limit_bytes = 30_000 if lossy else 16 * MIB
    config = Config(outbox_bytes_max=limit_bytes, outbox_high_water_bytes=9000, frame_bytes=2000)
    publisher = Publisher(config)
    peer, sender = publisher.add_peer(), publisher.sender
    published_at: dict[int, int] = {}  # number without an age limit -> `len(peer.got)` then

    def publish() -> None:
        max_age_ms = rng.choice((0, 0, 0, 50)) if lossy else 0
        size, count = rng.choice((0, 0, 300, 4500)), rng.choice((1, 1, 3))
        numbers = publisher.publish(peer, size=size, count=count, max_age_ms=max_age_ms)
        published_at.update(dict.fromkeys(() if max_age_ms else numbers, len(peer.got)))

    def give_up() -> None:
        if lossy and not peer.linked:
            sender.give_up(peer.id)

    def stall() -> None:
        sender.backpressure.stall(peer.id)
        if lossy and peer.linked and rng.random() < 0.5:
            sender.links[peer.endpoint].outbox.shed(rng.choice((1, 1000, 1 << 30)))

    steps: dict[Any, float] = {
        publish: 10,
        publisher.drain: 6,
        lambda: peer.frames and peer.receive(peer.frames.popleft()): 14,
        lambda: peer.acks and peer.acknowledge(): 10,
        lambda: peer.frames and peer.frames.popleft(): rng.choice((0, 0.5)),
        lambda: peer.acks and peer.acks.popleft(): rng.choice((0, 2)),
        lambda: peer.stray and peer.receive(peer.stray.pop(0)): 3,
        lambda: peer.linked and peer.unlink(visible=rng.random() < 0.5): rng.choice((0, 1)),
        peer.link: 2,
        peer.settle: 0.5,
        give_up: 0.5,
        stall: 0.3,
        sender.recover: 0.3,
    }
    for step in rng.choices([*steps], [*steps.values()], k=250):
        publisher.now += rng.random() * 0.01
        step()
    peer.settle()

    sent, numbers = sender.sent, [number for number in peer.got if number != GAP]
    assert numbers == sorted({*numbers}), "once and in order"
    if not lossy:
        assert peer.got == [*range(publisher.count)]
    for number in sorted(published_at.keys() - {*numbers}):
        later = next((n for n, other in enumerate(peer.got) if other > number), len(peer.got))
        assert GAP in peer.got[published_at[number] : later], f"no gap for {number}"
    queued = publisher.count - len(peer.refused)
    assert queued == sent.acknowledged + sent.unknown + sent.unsent + sent.expired
    assert sent.acknowledged <= len(numbers) <= sent.acknowledged + sent.unknown
    assert peer.lost <= sent.unknown + sent.unsent
    assert (sender.budget.bytes, sender.spare.bytes, sender.held) == (0, 0, {})
    assert sender.links[peer.endpoint].outbox.in_flight_bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("lossy", [False, True])
def test_publications_arrive_once_and_in_order_or_a_gap_is_signalled(lossy: bool) -> None:
    for seed in range(scaled(2500) if NIGHTLY else 100):
        try:
            run_history(seed, lossy=lossy)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.parametrize("reconnect", [False, True])
@pytest.mark.parametrize("gaps", [31, 32, 33, 64])
def test_gap_is_signalled_if_lost_frames_wrap_the_count(gaps: int, reconnect: bool) -> None:
    publisher = Publisher(Config())
    peer = publisher.add_peer()
    for _ in range(gaps):
        publisher.sender.flag_gap(peer.id)
        publisher.publish(peer)
        publisher.drain()
    peer.frames.clear()
    if reconnect:
        peer.unlink()
    peer.settle()
    assert [*dict.fromkeys(peer.got)] == [GAP, *range(gaps)]


def test_only_unsent_entries_of_a_held_queue_can_change() -> None:
    publisher = Publisher(Config())
    peer = publisher.add_peer()
    publisher.publish(peer, count=2)
    publisher.drain()
    peer.unlink()
    for _ in range(3):
        publisher.publish(peer)
    held = publisher.sender.held[peer.id]
    sent, two, three, four = held.entries
    assert [*map(held.withdraw, (sent, three, three))] == [False, True, False]
    assert held.unsent() == [two, four]
    held.replace({two: []})
    assert (held.publications, held.bytes) == (3, len(sent.record + four.record))
    peer.settle()
    assert (peer.got, publisher.memory_bytes) == ([0, 1, 4], 0)


def test_only_unacknowledged_publications_are_resent() -> None:
    publisher = Publisher(Config())
    peer = publisher.add_peer()
    for _ in range(5):
        publisher.publish(peer)
        publisher.drain()
    del peer.frames[2]
    peer.exchange()
    assert peer.got == [0, 1, 2, 3, 4]
    assert (publisher.sender.sent.publications, publisher.sender.sent.resent) == (5, 3)


def test_publication_that_the_receiver_cannot_take_is_given_up() -> None:
    publisher = Publisher(Config())
    peer = publisher.add_peer()
    peer.assemblies = Assemblies(
        peer.id, Decoder(CLUSTER), 50_000, held=lambda _: True, count=lambda *_: None
    )
    for size in (0, 100_000, 0):
        publisher.publish(peer, size=size)
    for _ in range(RESENDS_MAX + 2):
        peer.probe()
    assert (peer.got, peer.lost, publisher.sender.sent.unknown) == ([0, GAP, 2], 1, 1)


def test_expired_publications_are_no_loss_when_a_hold_ends() -> None:
    publisher = Publisher(Config())
    peer, sent = publisher.add_peer(), publisher.sender.sent
    peer.unlink()
    publisher.publish(peer, count=2, max_age_ms=100)
    publisher.publish(peer, count=3)
    assert publisher.sender.counters()["publications_held"] == 5
    publisher.now = 1.0
    publisher.sender.give_up(peer.id)
    assert (sent.expired, sent.unsent, publisher.memory_bytes) == (2, 3, 0)
    peer.settle()
    assert (peer.got, peer.lost) == ([GAP], 3)


# ---------------------------------------------------------------- memory


def test_held_queue_keeps_the_newest_and_never_slows_the_publisher() -> None:
    publisher = Publisher(Config(outbox_bytes_max=MIB))
    peer = publisher.add_peer()
    peer.unlink()
    for _ in range(30):
        publisher.publish(peer, size=100_000)
    assert (publisher.waits, peer.refused) == ([], [])
    peer.settle()
    assert (peer.got, peer.lost) == ([GAP, *range(20, 30)], 20)


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("stalled", [False, True])
def test_idle_queues_yield_their_memory_to_a_live_peer(stalled: bool, shared: bool) -> None:
    budget_bytes = 17 * MIB
    publisher = Publisher(Config(outboxes_bytes_max=budget_bytes))
    live, *idle = [publisher.add_peer() for _ in range(6)]
    for peer in idle:
        if stalled:
            publisher.now += 1
            publisher.sender.backpressure.stall(peer.id)
        else:
            peer.unlink()
    for to in [idle] * 150 if shared else [[peer] for peer in idle] * 30:
        publisher.publish(*to, size=100_000)
    assert publisher.memory_bytes > 14 * MIB
    assert not any(peer.refused for peer in idle)
    expected = []
    for _ in range(70):  # a burst that the live peer has not read yet
        expected += publisher.publish(live, size=100_000)
        assert publisher.memory_bytes <= budget_bytes
    assert {*publisher.waits} <= {live.id}
    for peer in (live, *idle):
        peer.settle()
    assert live.got == expected
    for peer in idle:
        assert GAP in peer.got or len(peer.got) == (150 if shared else 30)
    assert any(GAP in peer.got for peer in idle)
    assert publisher.memory_bytes == 0


def test_interrupted_add_to_a_held_queue_can_be_repeated() -> None:
    sent, budget = send_counters(), Publisher(Config()).sender.spare
    held, entry = Held(sent.stream(ME), sent, budget), QueueEntry(b"record", MESSAGES, 0.0, 0, 2, 2)
    held.add(entry)
    held.add(entry)
    assert (held.publications, held.bytes, budget.bytes) == (2, 6, 6 + ENTRY_BYTES)


# ---------------------------------------------------------------- damaged headers


@pytest.mark.parametrize("in_flight", [0, 2])
@pytest.mark.parametrize(("field", "bits"), [("published", 64), ("flags", 8)])
def test_one_flipped_bit_blocks_no_link(field: str, bits: int, in_flight: int) -> None:
    for bit in range(bits):
        publisher = Publisher(Config())
        peer = publisher.add_peer()
        publisher.publish(peer, count=5)
        peer.exchange()
        for _ in range(in_flight + 2):
            publisher.publish(peer)
            publisher.drain()
        frame = peer.frames[in_flight]
        damage: dict[str, Any] = {field: getattr(frame.header, field) ^ 1 << bit}
        peer.frames[in_flight] = replace(frame, header=replace(frame.header, **damage))
        peer.settle()
        missing = {*range(publisher.count)} - {*peer.got}
        assert GAP in peer.got or not missing, bit
        peer.got.clear()
        numbers = publisher.publish(peer, count=2)
        peer.exchange()
        assert peer.got == [*numbers], bit


def test_backlog_of_short_messages_fits_the_longest_frames() -> None:
    publisher = Publisher(Config(frame_bytes=512 * 1024))
    peer = publisher.add_peer()
    publisher.sender.links[peer.endpoint].outbox.window.bytes = MIB
    for _ in range(17):
        publisher.publish(peer, count=4096)
    peer.settle()
    assert peer.got == [*range(17 * 4096)]
