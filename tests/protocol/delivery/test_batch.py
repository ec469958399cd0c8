"""Batches on their way out: split by link, or waiting at a full buffer."""

from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.admission import Admission
from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.delivery.buffers.queues import Turn
from crdtpubsub._protocol.engine.membership.peers import RelayedAcks
from crdtpubsub._protocol.wire.envelope import ANSWER_ENVELOPE
from crdtpubsub.config import Config
from tests.protocol.delivery.pair import GAP, MIB, Publisher
from tests.protocol.engine.helpers import engine
from tests.support.strategies import rows


@pytest.mark.slow
@given(st.lists(st.tuples(st.sets(st.integers(0, 2)), rows), max_size=10))
def test_splitting_by_link_keeps_the_order_of_each_node(items):
    publisher = Publisher(Config())
    sender, peers = publisher.sender, [publisher.add_peer() for _ in range(3)]
    for to, row in items:
        assert sender.gather(frozenset(peers[at].id for at in to), row)
    for at, peer in enumerate(peers):
        peer.unlink()
        got = [row for entry in sender.held[peer.id].entries for row in batch_in(entry).rows()]
        assert got == [row for to, row in items if at in to]


class FullBuffer:
    """Two messages wait in line for one peer."""

    def __init__(self):
        self.publisher = Publisher(Config(outbox_bytes_max=MIB))
        self.sender, self.peer = self.publisher.sender, self.publisher.add_peer()
        self.admission = Admission(engine(), self.sender, Mock())
        self.publisher.publish(self.peer, size=2 * MIB)
        self.turns = [self.publish(), self.publish()]

    def publish(self):
        """Return the message's turn, or else whether it is queued."""
        _, entry = self.publisher.next_entry(size=2 * MIB, count=1, max_age_ms=0)
        blockers = []
        is_queued = self.admission.put(self.peer.id, entry, blockers)
        return next((turn for turn in blockers if isinstance(turn, Turn)), is_queued)

    def waiting_at(self, now):
        self.publisher.now = now
        self.admission.tick(now)
        return len(self.sender.lines.get(self.peer.id, ()))


def test_line_waits_until_its_peer_has_been_down_for_ten_seconds():
    full = FullBuffer()
    assert full.waiting_at(3) == 2
    full.peer.unlink(down_s=0)
    assert (full.waiting_at(12.9), full.waiting_at(13)) == (2, 0)
    assert full.publish() is True
    full.peer.settle()
    assert full.peer.got == [GAP, 3]
    full.publisher.publish(full.peer, size=2 * MIB)
    assert isinstance(full.publish(), Turn)


def test_line_waits_for_ten_seconds_if_its_peer_answers_only_through_others():
    full = FullBuffer()
    full.peer.unlink(visible=True)
    full.peer.relayed = RelayedAcks(count=1)
    assert (full.waiting_at(9.9), full.waiting_at(10)) == (2, 0)
    assert [turn.refused for turn in full.turns] == [True, True]
    assert full.publish() is False


def test_visible_peer_that_takes_nothing_costs_one_wait():
    full = FullBuffer()
    assert (full.waiting_at(59), full.waiting_at(60)) == (2, 0)
    assert full.publish() is False
    full.peer.settle()
    full.publisher.publish(full.peer, size=2 * MIB)
    assert isinstance(full.publish(), Turn)


def test_answers_exceed_a_full_buffer_up_to_a_bound(monkeypatch):
    monkeypatch.setattr("crdtpubsub._protocol.delivery.buffers.sender.ANSWERS_BYTES_MAX", 1000)
    publisher = Publisher(Config(outbox_bytes_max=MIB))
    sender, peer = publisher.sender, publisher.add_peer()
    publisher.publish(peer, size=MIB)
    for number in range(100):
        sender.put_answers(peer.id, [(ANSWER_ENVELOPE, b"", {}, number, 1)])
    assert 1000 < sender.links[peer.endpoint].outbox.queued_bytes - MIB < 1050
    assert 0 < sender.outbound.dropped_urgent < 100
