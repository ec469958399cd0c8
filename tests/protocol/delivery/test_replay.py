"""The log of what a node published while its view was incomplete."""

from math import inf

from crdtpubsub._protocol.delivery.buffers.entry import (
    MESSAGES,
    Audience,
    QueueEntry,
    Unrouted,
    publications_in,
)
from crdtpubsub._protocol.delivery.buffers.replay import ReplayLog
from tests.protocol.engine.helpers import OTHER, PEER


def logged(record, scope="chat", since=0.0, count=1, owner=None):
    return Unrouted(
        QueueEntry(record, MESSAGES, since, 0, count, count), Audience(scope, "", owner=owner)
    )


def replay(log, since=-inf, node_id=PEER):
    lost, kept = log.replay(node_id, {"chat"}, since)
    return publications_in(lost), [entry.record for entry in kept]


def test_node_gets_its_scopes_and_its_own_messages_in_order_and_once() -> None:
    log = ReplayLog(1000)
    log.add(logged(b"a"))
    log.add(logged(b"b", "games"))
    log.add(logged(b"c", owner=OTHER))
    log.add(logged(b"d", owner=PEER))
    assert replay(log) == (0, [b"a", b"d"])
    assert replay(log) == (0, [])
    assert [*log.undeliverable()] == [OTHER]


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
