"""The ages of publications that the engine reports to its driver."""

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import Age, Frame
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from tests.protocol.engine.helpers import OTHER, PEER, batch, engine, frame_from, linked


def ages_of(
    node: Engine, sender: NodeId, seq: int, *records: msg.Record, part: int = 0, published: int = 0
) -> list[tuple[int, int]]:
    """Receive a frame or a slice, and return the age and the age limit of each delivery."""
    frame = Frame(frame_from(sender, seq=seq, published=published).header, records, part)
    node.receive(frame, 100, 0.2)
    return [
        (e.waited_ms, e.batch.envelopes[0].max_age_ms)
        for e in node.take()
        if isinstance(e, ef.Deliver)
    ]


def test_age_applies_to_the_batches_after_it_in_its_frame() -> None:
    node = engine()
    linked(node)
    node.writer(0.1).join(DEFAULT_SCOPE, "room", "ann")
    one, many, to_ann = batch(b"1"), batch(b"1", b"2"), batch(b"1", client="ann")
    limited = batch(b"1", max_age_ms=500)  # the limit is in the envelope
    old, older = (100, 0), (200, 0)
    records = (one, Age(100), one, many, to_ann, Age(200), limited)
    assert ages_of(node, PEER, 2, *records) == [(0, 0), old, old, old, (200, 500)]
    assert ages_of(node, PEER, 2, many, part=1) == [older], "the same frame goes on"
    assert ages_of(node, OTHER, 2, one) == []
    assert ages_of(node, PEER, 2, many, part=2) == [older], "whoever else speaks meanwhile"
    assert ages_of(node, PEER, 3, many, published=10) == [(0, 0)]
