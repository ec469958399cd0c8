"""Batches on their way out: split by link, or waiting at a full buffer."""

from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.admission import Admission
from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.envelope import ANSWER_ENVELOPE, envelope_of
from crdtpubsub.config import Config
from tests.protocol.delivery.pair import MIB, Publisher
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


@pytest.mark.parametrize(
    ("case", "expected"),
    [("reads", [0, 1, 2]), ("withdrawn", [0, 2]), ("late", [0, 2]), ("stalls", [0])],
)
def test_messages_wait_in_line_at_a_full_buffer(case, expected):
    publisher = Publisher(Config(outbox_bytes_max=MIB))
    sender, peer = publisher.sender, publisher.add_peer()
    admission, turns = Admission(engine(), sender, Mock()), []
    publisher.publish(peer, size=2 * MIB)
    for number in (1, 2):
        entry = sender.entry((envelope_of(msg.MESSAGE, "s", "c"), b"%d" % number, {}, 0, 0))
        assert admission.put(peer.id, entry, turns, deadline=0.1 if number == 1 else 9)
    if case == "withdrawn":
        assert admission.withdraw(peer.id, turns[0].entry)
    publisher.now = {"late": 0.2, "stalls": 1}.get(case, 0)
    admission.tick(publisher.now)
    peer.exchange()
    admission.advance()
    peer.settle()
    assert (peer.got, sender.lines) == (expected, {})
    assert [turn.refused for turn in turns] == [case in ("late", "stalls"), case == "stalls"]


def test_answers_exceed_a_full_buffer_up_to_a_bound(monkeypatch):
    monkeypatch.setattr("crdtpubsub._protocol.delivery.buffers.sender.ANSWERS_BYTES_MAX", 1000)
    publisher = Publisher(Config(outbox_bytes_max=MIB))
    sender, peer = publisher.sender, publisher.add_peer()
    publisher.publish(peer, size=MIB)
    for number in range(100):
        sender.put_answers(peer.id, [(ANSWER_ENVELOPE, b"", {}, number, 1)])
    assert 1000 < sender.links[peer.endpoint].outbox.queued_bytes - MIB < 1050
    assert 0 < sender.outbound.dropped_urgent < 100
