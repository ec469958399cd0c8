"""A `Sender` and a receiver's `Inbound`, joined by frames that get lost, delayed and damaged."""

from itertools import count
from typing import Any

import pytest
from msgspec.structs import replace

from crdtpubsub._protocol.delivery.buffers.entry import Barrier, QueueEntry
from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.delivery.buffers.outbox import RESENDS_MAX
from crdtpubsub._protocol.wire.assembly import Assemblies
from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub.config import Config
from tests.conftest import NIGHTLY, scaled
from tests.protocol.delivery.history import QUICK_SEEDS, Mode, State, run_histories
from tests.protocol.delivery.pair import CLUSTER, GAP, MIB, Publisher

LINK_BREAKS = {
    State.TRIMMED,
    State.ROUTED_WITHOUT_LINK,
    State.LINK_BROKE_WITH_QUEUED_AND_HELD,
    State.LINK_BROKE_WITH_QUEUED_GAP,
    State.LINK_BROKE_WITH_LINE,
}
EXPECTED_STATES = {
    Mode.LOSSLESS: {
        State.HELD_BEHIND_BARRIER,
        State.HELD_BEHIND_UNROUTED,
        State.PARTLY_ROUTED,
        State.ROUTED_WITHOUT_LINK,
        State.LINK_BROKE_WITH_QUEUED_AND_HELD,
    },
    Mode.LOSSY: {*State},
    Mode.STABLE_LINK: {*State} - LINK_BREAKS,
}


@pytest.mark.parametrize("mode", [*Mode], ids=lambda mode: mode.name.lower())
@pytest.mark.parametrize("quick", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_publications_arrive_once_and_in_order_or_a_gap_is_signalled(
    quick: bool, mode: Mode
) -> None:
    seeds = QUICK_SEEDS[mode] if quick else range(max(scaled(2500) if NIGHTLY else 0, 300))
    reached = run_histories(seeds, mode)
    rare = {state.name for state in EXPECTED_STATES[mode] if reached[state] < 3}
    assert not rare, "too few seeds reach these states"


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


def test_publication_that_the_receiver_cannot_take_is_given_up() -> None:
    publisher = Publisher(Config())
    peer = publisher.add_peer()
    peer.assemblies = Assemblies(
        peer.id, Decoder(CLUSTER), 50_000, is_admitted=lambda _: True, count=lambda *_: None
    )
    for size in (0, 100_000, 0):
        publisher.publish(peer, size=size)
    for _ in range(RESENDS_MAX + 2):
        peer.probe()
    assert (peer.got, peer.lost, publisher.sender.outbound.unknown) == ([0, GAP, 2], 1, 1)


def test_trim_ends_with_a_short_queue_behind_a_barrier(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink = Held.shrink
    calls = count()

    def counted_shrink(held: Held, bytes_max: int, now: float) -> list[QueueEntry]:
        if next(calls) > 1000:
            raise TimeoutError("`Queues.trim` makes no progress")
        return shrink(held, bytes_max, now)

    monkeypatch.setattr(Held, "shrink", counted_shrink)
    publisher = Publisher(Config(outboxes_bytes_max=17 * MIB))
    live, blocked = [publisher.add_peer() for _ in range(2)]
    publisher.sender.add_unlimited(blocked.id, Barrier("s", 0.0))
    publisher.publish(blocked)
    blocked.unlink()
    publisher.sender.review_absent()
    publisher.sender.leftover.bytes_max = MIB
    for _ in range(70):
        publisher.publish(live, size=100_000)
    assert publisher.sender.leftover.bytes == 0


@pytest.mark.parametrize("shared", [False, True])
def test_absent_peers_yield_their_memory_to_a_live_peer(shared: bool) -> None:
    budget_bytes = 17 * MIB
    publisher = Publisher(Config(outboxes_bytes_max=budget_bytes))
    live, *idle = [publisher.add_peer() for _ in range(6)]
    for peer in idle:
        peer.unlink()
    for to in [idle] * 150 if shared else [[peer] for peer in idle] * 30:
        publisher.publish(*to, size=100_000)
    assert publisher.memory_bytes > 14 * MIB
    assert not any(peer.refused for peer in idle)
    expected = []
    for _ in range(70):  # a burst that the live peer has not read yet
        expected += publisher.publish(live, size=100_000)
        assert publisher.memory_bytes <= budget_bytes
    assert {*publisher.blockers} <= {live.id}
    for peer in (live, *idle):
        peer.settle()
    assert live.got == expected
    for peer in idle:
        assert GAP in peer.got or len(peer.got) == (150 if shared else 30)
    assert any(GAP in peer.got for peer in idle)
    assert publisher.memory_bytes == 0


@pytest.mark.parametrize("hidden", [False, True])
def test_paused_peers_keep_their_messages_and_leave_room_for_a_live_one(hidden: bool) -> None:
    budget_bytes = 17 * MIB
    publisher = Publisher(Config(outboxes_bytes_max=budget_bytes))
    live, *paused = [publisher.add_peer() for _ in range(6)]
    for peer in paused:
        publisher.now += 1
        publisher.sender.backpressure.stall(peer.id)
        if hidden:
            peer.unlink(down_s=0)
    published = {peer: list[int]() for peer in (live, *paused)}
    for peer in paused * 40:
        published[peer] += publisher.publish(peer, size=100_000)
    assert all(peer.refused for peer in paused)  # a caller that can wait would stand in line
    for _ in range(30):
        published[live] += publisher.publish(live, size=1_000_000)
        assert 13 * MIB < publisher.memory_bytes <= budget_bytes
        live.exchange()
    assert not live.refused
    for peer, numbers in published.items():
        peer.settle()
        assert [x for x in peer.got if x != GAP] == [x for x in numbers if x not in peer.refused]
    assert publisher.memory_bytes == 0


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
