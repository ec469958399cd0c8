"""Publications are accounted for one by one, whatever breaks: sent = received + reported.

Here a broken link gives up its messages. In `test_resume.py` they are held and resent.
"""

from dataclasses import dataclass, field

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.delivery.buffers.entry import MESSAGES, QueueEntry
from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.streams import Outbound
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.messaging.accounting import Inbound
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.names import NodeId
from tests.protocol.delivery.helpers import gossip, unbound_outbox, unreported_outbound
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    publication,
)
from tests.support.interrupts import interrupted

STEPS = st.lists(
    st.sampled_from(["put", "put", "put", "draw", "draw", "arrive", "arrive", "ack", "reset"])
    | st.tuples(st.just("late"), st.integers(0, 5)),
    max_size=120,
)


@dataclass
class Pair:
    """A sender's outbox, a receiver's accounting, and the frames in flight."""

    outbox: Outbox = field(default_factory=lambda: unbound_outbox(60, 1000))
    inbound: Inbound = field(default_factory=Inbound)
    way: list[msg.Frame] = field(default_factory=list)
    stray: list[msg.Frame] = field(default_factory=list)
    links: int = 0
    queued: int = 0
    refused: int = 0
    received: int = 0
    gaps: int = 0

    def put(self) -> None:
        taken = self.outbox.add_if_room(
            QueueEntry(b"publication", MESSAGES, messages=1, publications=1)
        )
        self.queued += taken
        self.refused += not taken

    def draw(self) -> None:
        if (drawn := self.outbox.next_frame(20, 0.0)) is not None:
            _, records, published, flags = drawn
            batches = map(publication, range(records.count(b"publication")))
            link = self.outbox.link_number
            seq = self.outbox.next_seq()
            self.way.append(
                frame_from(PEER, *batches, link=link, seq=seq, published=published, flags=flags)
            )

    def send_other(self) -> None:
        self.outbox.add_if_room(gossip(b"gossip"))
        self.draw()

    def arrive(self) -> None:
        if self.way:
            self.take(self.way.pop(0))

    def take(self, frame: msg.Frame) -> None:
        late, _ = self.inbound.record_frame(PEER, frame.header.link, frame.header.seq, 0)
        if not late:
            lost, _ = self.inbound.begin(frame.header)
            _, taken = self.inbound.take(PEER, frame.records)
            self.gaps += lost
            self.received += taken

    def ack(self) -> None:
        if (taken := self.inbound.ack(PEER)) is not None:
            self.outbox.on_acknowledged(taken.link, taken.seq, 0.0)

    def reset(self) -> None:
        self.links += 1
        self.outbox.connected(self.links)
        self.outbox.bind(ME)
        self.stray += self.way
        self.way = []

    def late(self, number: int) -> None:
        if number < len(self.stray):
            self.take(self.stray.pop(number))

    def settle(self) -> None:
        while self.outbox:
            self.draw()
            while self.way:
                self.arrive()
            self.ack()
        self.send_other()  # any frame will do
        while self.way:
            self.arrive()


def acks(node: Engine) -> list[msg.Record]:
    """Return the acknowledgements that the node sends."""
    sends = [effect for effect in node.take() if isinstance(effect, ef.Send)]
    return [send.record for send in sends if isinstance(send.record, msg.FrameAck)]


@given(STEPS)
def test_every_publication_is_received_or_reported_lost(
    steps: list[str | tuple[str, int]],
) -> None:
    pair = Pair()
    pair.reset()
    for step in steps:
        if isinstance(step, tuple):
            pair.late(step[1])
        else:
            getattr(pair, step)()
        outbound = pair.outbox.outbound
        assert pair.received + pair.gaps <= pair.queued
        assert pair.received <= outbound.publications
        in_flight = pair.outbox.stream.in_flight
        assert outbound.publications == outbound.acknowledged + outbound.unknown + in_flight
    pair.settle()
    outbound = pair.outbox.outbound
    assert pair.queued == pair.received + pair.gaps  # the receiver's account is exact
    assert (
        pair.queued == outbound.publications + outbound.unsent
    )  # and so is this part of the sender's
    assert outbound.unsent <= pair.gaps <= outbound.unsent + outbound.unknown
    assert outbound.dropped_publications == pair.refused + outbound.unsent


def test_interrupt_anywhere_in_a_lookup_keeps_the_stream() -> None:
    """A second stream for the node would number its messages anew."""
    outbound, place = Outbound(print), 0
    stream = outbound.stream(OTHER)
    while interrupted(place, lambda: outbound.stream(OTHER)):
        assert outbound.stream(OTHER) is stream
        place += 1
    assert place


def test_send_counters_evict_least_recently_used_nodes() -> None:
    outbound = unreported_outbound()
    bound = outbound.stream(PEER)
    bound.in_use = True
    for n in range(3 * Outbound.NODE_IDS_MAX):
        outbound.stream(NodeId(f"{n + 16:032x}")).next_number += 1
        outbound.stream(OTHER).next_number += 1
    assert outbound.stream(OTHER).next_number == 3 * Outbound.NODE_IDS_MAX
    assert outbound.stream(PEER) is bound
    oldest_kept = 2 * Outbound.NODE_IDS_MAX + 2
    assert outbound.stream(NodeId(f"{oldest_kept + 16:032x}")).next_number == 1
    assert outbound.stream(NodeId(f"{oldest_kept + 15:032x}")).next_number == 0


def test_publications_are_acknowledged_when_a_probe_follows() -> None:
    """A peer that closes or drains waits for the acknowledgement, and sends nothing more."""
    node = engine()
    linked(node)
    node.receive(frame_from(PEER, publication(1), seq=2), 100, 0.2)
    assert acks(node) == []
    node.receive(frame_from(PEER, msg.Probe(1), seq=3, published=1), 100, 0.2)
    assert acks(node) == [msg.FrameAck(1, 3)]
    node.receive(frame_from(PEER, msg.Probe(1), seq=4, published=1), 100, 0.2)
    assert acks(node) == []  # nothing was owed
    node.receive(frame_from(PEER, publication(2), msg.AckRequest(), seq=5, published=1), 100, 0.2)
    assert acks(node) == [msg.FrameAck(1, 5)]


def test_publications_in_a_frame_with_a_goodbye_are_not_lost() -> None:
    node = engine()
    linked(node)
    node.writer(0.1).join("default", "room", "alice")
    node.receive(frame_from(PEER, publication(1), msg.Goodbye(), seq=2), 100, 0.2)
    assert node.counters["publications_received"] == 1
    assert not [
        effect for effect in node.take() if isinstance(effect, ef.Report) and effect.kind == "gap"
    ]


def test_publications_beside_the_welcome_of_an_unknown_node_are_reported_lost() -> None:
    node = engine()
    welcome = msg.Welcome(7, 8, info_of(OTHER, PEER_ENDPOINT))
    node.receive(frame_from(OTHER, welcome, publication(1)), 100, 0.2)
    assert ef.Report("gap", OTHER, 1) in node.take()


def test_hidden_node_whose_buffer_refuses_the_copy_makes_the_receipt_incomplete() -> None:
    ticket = Ticket(Outgoing("scope", "room", b""), now=0.0, confirm_s=5.0, reports_loss=False)
    ticket.expect(listed=[(PEER, 2)], asked=[PEER])
    ticket.settle(PEER, Outcome.DELIVERED, 2, refusals=0)
    assert ticket.receipt(list).complete
    ticket.on_copy_refused([NodeId("f" * 32)])
    assert not ticket.receipt(list).complete
