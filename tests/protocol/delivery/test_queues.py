"""Backpressure: a publisher that waits when it is asked to loses nothing to a peer that reads."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.budget import FLOOR_BYTES
from crdtpubsub.config import Config
from tests.conftest import NIGHTLY, scaled
from tests.protocol.delivery.pair import MIB, Peer, Publisher

SMALL_BUDGET = Config(outboxes_bytes_max=17 * MIB)
LONGEST_BYTES = 16 * MIB - 1000
SIZES = st.sampled_from([10, 500_000, 1_000_000, 3_000_000, 7_000_000, 10_000_000, LONGEST_BYTES])


def wait_for_room(publisher: Publisher, reader: Peer) -> None:
    """Do what `await publish` does. The reader reads no more than ends the wait; others nothing."""
    sender = publisher.sender
    while publisher.blockers:
        queue = publisher.blockers.pop(0)
        while sender.backpressure.progress_if_full(queue) is not None:
            publisher.drain()
            if publisher.peers[queue] is not reader:
                publisher.now += sender.config.publish_stall_s
                reader.exchange()
                sender.backpressure.stall(queue)
            elif not reader.linked:
                reader.link()
            else:
                reader.receive(reader.frames.popleft())
                reader.acknowledge()


@pytest.mark.slow
@settings(max_examples=scaled(100) if NIGHTLY else 5)
@given(
    st.lists(SIZES, min_size=2, max_size=3), st.sampled_from(["linked", "unlinked", "small budget"])
)
@example([10_000_000, 10_000_000], "linked")
@example([10_000_000, 10_000_000], "unlinked")
@example([10_000_000, 10_000_000], "small budget")
@example([500_000, LONGEST_BYTES], "linked")
@example([500_000, LONGEST_BYTES, 10], "unlinked")
@example([7_000_000, LONGEST_BYTES], "unlinked")
def test_long_messages_in_a_row_are_not_refused(sizes: list[int], case: str) -> None:
    publisher = Publisher(SMALL_BUDGET if case == "small budget" else Config())
    reader = publisher.add_peer()
    if case == "unlinked":
        reader.unlink(visible=True)
    for size in sizes:
        publisher.publish(reader, size=size)
        wait_for_room(publisher, reader)
    reader.settle()
    assert reader.got == [*range(len(sizes))]


@pytest.mark.parametrize("sizes", [[10_000_000] * 4, [1_000_000] * 8 + [12_000_000]])
def test_long_messages_to_readers_in_turn_are_not_refused(sizes: list[int]) -> None:
    """What each reader leaves in its queue after the wait adds up in the budget."""
    publisher = Publisher(SMALL_BUDGET)
    readers = [publisher.add_peer() for _ in sizes]
    for reader, size in zip(readers, sizes, strict=True):
        publisher.publish(reader, size=size)
        wait_for_room(publisher, reader)
    for number, reader in enumerate(readers):
        reader.settle()
        assert reader.got == [number]


def test_wait_goes_on_when_the_link_breaks() -> None:
    publisher = Publisher(Config())
    reader = publisher.add_peer()
    for size in (500_000, LONGEST_BYTES):
        publisher.publish(reader, size=size)
    reader.unlink(visible=True)
    wait_for_room(publisher, reader)
    publisher.publish(reader)
    reader.settle()
    assert reader.got == [0, 1, 2]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("read_count", range(10))
def test_reader_is_not_refused_when_silent_peers_shrink_its_share(
    read_count: int, shared: bool
) -> None:
    """After `read_count` messages, the I/O thread runs only while the publisher waits."""
    publisher = Publisher(SMALL_BUDGET)
    reader, *silent = [publisher.add_peer() for _ in range(11)]
    outbox = publisher.sender.links[reader.endpoint].outbox
    outbox.window.bytes = outbox.window.bytes_max
    receivers = [[reader, x] if i % 2 else [x, reader] for i, x in enumerate(silent)]
    if not shared:
        receivers = [[reader]] * 5 + [[peer] for peer in silent]
    expected = []
    for to in receivers * 2:
        numbers = publisher.publish(*to, size=1_000_000)
        expected += numbers if reader in to else ()
        if publisher.count <= read_count:
            reader.exchange()
        wait_for_room(publisher, reader)
    reader.settle()
    assert reader.got == expected


@pytest.mark.parametrize("size", [100_000, 7_000_000])
def test_queue_exceeds_its_limit_by_one_message_at_most(size: int) -> None:
    """The publisher never waits, and the peer acknowledges one frame between pauses."""
    config = Config()
    publisher = Publisher(config)
    peer = publisher.add_peer()
    outbox = publisher.sender.links[peer.endpoint].outbox
    for _ in range(6):
        for _ in range(config.outbox_bytes_max // size + 1):
            publisher.publish(peer, size=size)
        assert outbox.queued_bytes <= config.outbox_bytes_max + size + 100
        publisher.now += 1
        publisher.sender.backpressure.stall(peer.id)
        publisher.drain()
        peer.receive(peer.frames.popleft())
        peer.acknowledge()
    assert peer.refused


def test_queues_exceed_their_total_by_one_message_at_most() -> None:
    """The first messages fill the budget and stay below each mark, so no wait was requested."""
    publisher = Publisher(SMALL_BUDGET)
    peers = [publisher.add_peer() for _ in range(130)]
    for size in (FLOOR_BYTES // 2 - 1000, FLOOR_BYTES - 1000):
        for peer in peers:
            publisher.publish(peer, size=size)
    assert 0 < publisher.memory_bytes - SMALL_BUDGET.outboxes_bytes_max <= FLOOR_BYTES


@pytest.mark.parametrize("limit_mib", [3, 4, 5, 16])
def test_publisher_that_waits_loses_nothing_when_the_link_breaks(limit_mib: int) -> None:
    """What was in flight is held too, and must leave room below `outbox_bytes_max`."""
    publisher = Publisher(Config(outbox_bytes_max=limit_mib * MIB))
    peer = publisher.add_peer()
    outbox = publisher.sender.links[peer.endpoint].outbox
    outbox.window.bytes = outbox.window.bytes_max
    while not publisher.blockers:
        publisher.publish(peer, size=60_000)
        publisher.drain()
    peer.unlink(visible=True)
    publisher.publish(peer, size=60_000)
    peer.settle()
    assert peer.got == [*range(publisher.count)]
