"""From the answers to a confirmed message to its receipt."""

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.names import NodeId

PEER = NodeId("b" * 32)


@pytest.fixture
def ticket():
    """Return the ticket of a broadcast to two members on one peer."""
    ticket = Ticket(Outgoing("scope", "room", b""), now=0.0, confirm_s=5.0, reports_loss=False)
    ticket.expect(listed=[(PEER, 2)], asked=[PEER])
    return ticket


@pytest.mark.parametrize("answered", [[], [None], ["workers"], [None, "workers"]])
def test_caller_waits_unless_owner_and_worker_have_answered(ticket, answered):
    ticket.on_group_asked("workers")
    for group in answered:
        ticket.settle(PEER, Outcome.DELIVERED, clients=1, group=group)
    assert not ticket.ready
    ticket.on_all_asked()
    assert ticket.ready == (len(answered) == 2)


def test_excluded_member_is_not_missed(ticket):
    ticket.settle(PEER, Outcome.DELIVERED, clients=1)
    assert not ticket.receipt(list).complete
    ticket.exclude_member_of(PEER)
    assert ticket.receipt(list).complete


def test_node_with_unknown_members_makes_the_receipt_incomplete(ticket):
    ticket.settle(PEER, Outcome.DELIVERED, clients=2)
    assert ticket.receipt(list).complete
    assert not ticket.receipt(list, unanswered=["worker"]).complete


def test_refusal_is_unknown_while_a_copy_may_arrive(ticket):
    ticket.settle(PEER, Outcome.REFUSED_NO_LINK, clients=0)
    ticket.on_copy_kept(held=(), unrouted=frozenset([PEER]), logged=False)
    assert ticket.receipt(list).owners == {PEER: Outcome.UNKNOWN}


def test_hidden_node_whose_buffer_refuses_the_copy_makes_the_receipt_incomplete(ticket):
    ticket.settle(PEER, Outcome.DELIVERED, 2, refusals=0)
    assert ticket.receipt(list).complete
    ticket.on_copy_refused([NodeId("f" * 32)])
    assert not ticket.receipt(list).complete
