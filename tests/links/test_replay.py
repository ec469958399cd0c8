"""The log of what a node published before it knew all members."""

from __future__ import annotations

from crdtpubsub.links.replay import Audience, ReplayLog
from crdtpubsub.links.streams import NO_STAMP
from tests.engine.helpers import OTHER, PEER
from tests.links.helpers import publication


def test_node_gets_its_scopes_and_its_own_messages_in_order() -> None:
    log = ReplayLog(1000)
    log.add(publication(b"a"), Audience("chat", "room"))
    log.add(publication(b"b"), Audience("games", "room"))
    log.add(publication(b"c"), Audience("chat", "", owner=OTHER))
    log.add(publication(b"d"), Audience("chat", "", owner=PEER))
    assert [entry[0] for entry in log.for_node(PEER, {"chat"})] == [b"a", b"d"]


def test_log_keeps_the_newest_and_counts_the_rest() -> None:
    log = ReplayLog(100)
    for number in range(1000):
        log.add((bytes(10), 3, NO_STAMP, 3), Audience("chat", f"room {number}"))
    assert (log.bytes, log.publications, log.dropped) == (100, 30, 2970)
    assert len(log.served) <= 20
    log.add(publication(bytes(500)), Audience("chat", "room"))
    assert (log.bytes, log.publications, log.dropped) == (500, 1, 3000)


def test_log_drops_nothing_before_a_publisher_could_wait() -> None:
    log = ReplayLog(100)
    for size in (50, 100):
        assert not log.full
        log.add(publication(bytes(size)), Audience("chat", "room"))
    assert (log.bytes, log.dropped, log.full) == (150, 0, True)
