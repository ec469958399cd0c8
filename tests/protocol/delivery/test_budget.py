"""The memory budget of all outboxes is bounded and fair. The replay log is bounded too."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.budget import ENTRY_BYTES, FLOOR_BYTES, Budget
from crdtpubsub._protocol.delivery.buffers.entry import (
    MESSAGES,
    Audience,
    QueueEntry,
    Unrouted,
    publications_in,
)
from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.replay import ReplayLog
from crdtpubsub.names import NodeId
from tests.protocol.delivery.helpers import gossip, publication, unbound_outbox
from tests.protocol.engine.helpers import OTHER

MIB = 1024 * 1024
PEER = NodeId("02" * 16)


def outboxes(count: int, budget: Budget) -> list[Outbox]:
    boxes = [unbound_outbox(16 * MIB, MIB, budget=budget) for _ in range(count)]
    for box in boxes:
        box.connected(1)
        box.bind(PEER)
    return boxes


def fill(box: Outbox, size: int = 100_000) -> None:
    while box.add_if_room(publication(random.Random(1).randbytes(size))):
        pass


def test_floor_includes_the_overhead_of_short_records() -> None:
    budget = Budget(MIB)
    boxes = outboxes(8, budget)
    for box in boxes:
        while box.add_if_room(publication(b"short")):
            pass
    assert budget.bytes <= MIB + len(boxes) * FLOOR_BYTES


@pytest.mark.slow
def test_slow_peers_share_a_budget_and_a_healthy_one_finds_room() -> None:
    """With 16 MiB each, a hundred peers that stopped reading would hold 1.6 GB."""
    budget = Budget(64 * MIB)
    *slow, healthy = outboxes(31, budget)
    for box in slow:
        fill(box)
    assert budget.bytes <= 64 * MIB + len(slow) * FLOOR_BYTES
    assert budget.refused > 0
    assert healthy.add_if_room(publication(bytes(200_000)))
    assert healthy.add_if_room(gossip(b"small"))
    assert not healthy.lagging
    # Its publisher waits, and loses nothing. The two entries use some of the floor.
    assert healthy.mark_bytes(MIB) >= (FLOOR_BYTES - 2 * ENTRY_BYTES) // 2
    for box in (*slow, healthy):
        box.clear()
    assert budget.bytes == 0


@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from("plsdxr")), max_size=60))
def test_budget_equals_the_sum_of_the_queues(steps: list[tuple[int, str]]) -> None:
    budget = Budget(1 << 40)
    boxes = outboxes(4, budget)
    shared = bytes(9000)
    held: dict[int, list[bytes]] = {n: [] for n in range(4)}
    for number, step in steps:
        box = boxes[number]
        record = {"p": b"small" * 5, "l": bytes(5000 + number), "s": shared}.get(step)
        if record is not None:
            assert box.add_if_room(publication(record))
            held[number].append(record)
        elif step == "d" and box.next_frame(1 << 20, 0.0) is not None:
            box.on_acknowledged(1, box.next_seq(), 0.0)
            left = box.queued_bytes
            while held[number] and sum(map(len, held[number][1:])) >= left:
                held[number].pop(0)
        elif step == "x":
            box.clear()
            box.bind(PEER)
            held[number].clear()
        elif step == "r":
            budget.clear()
            for each in boxes:
                each.recount()
        queued = [record for records in held.values() for record in records]
        long = {id(record): len(record) for record in queued if len(record) >= 4096}
        small = sum(len(record) + ENTRY_BYTES for record in queued if len(record) < 4096)
        assert budget.bytes == small + sum(long.values())


def logged(record, since=0.0, count=1):
    return Unrouted(QueueEntry(record, MESSAGES, since, 0, count, count), Audience("chat", ""))


def replay(log, since, node_id=PEER):
    lost, kept = log.replay(node_id, {"chat"}, since)
    return publications_in(lost), [entry.record for entry in kept]


def test_node_neither_gets_nor_misses_what_was_published_before_its_start() -> None:
    log = ReplayLog(4)
    for number in range(8):
        log.add(logged(b"%d" % number, since=number))
    assert replay(log, since=6) == (0, [b"6", b"7"])
    assert replay(log, since=3, node_id=OTHER) == (4, [b"4", b"5", b"6", b"7"])


def test_log_keeps_the_newest_and_counts_the_rest() -> None:
    log = ReplayLog(100)
    for _ in range(1000):
        log.add(logged(bytes(10), count=3))
    assert (log.bytes, log.publications, log.dropped) == (100, 30, 2970)
    log.add(logged(bytes(500)))
    assert (log.bytes, log.publications, log.dropped) == (500, 1, 3000)


def test_log_drops_nothing_before_a_publisher_could_wait() -> None:
    log = ReplayLog(100)
    for size in (50, 100):
        assert not log.full
        log.add(logged(bytes(size)))
    assert (log.bytes, log.dropped, log.full) == (150, 0, True)
