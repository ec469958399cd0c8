"""Requests, replies and invitations from a peer before 0.3.0, which may be hostile."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from crdtpubsub._protocol.delivery.receiver import Receiver
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine, NoClients
from crdtpubsub._protocol.engine.messaging.invitations import INVITE_COST
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import REFUSALS, Frame, Header
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import ME, PEER, dispatcher_without_workers, engine, linked
from tests.support.internals import confirmed_receiver_of

NOBODY, FULL = REFUSALS, REFUSALS + 1


def receive_with_terms(node: Engine, seq: int, now: float, *records: msg.Record) -> list[ef.Effect]:
    """Receive the messages under valid terms; return the effects, answers included."""
    table = confirmed_receiver_of(node)._table(PEER).id
    header = Header(b"", PEER, ME, 1, seq)
    node.receive(Frame(header, (msg.Terms(table, 1), *records)), 100, now)
    effects = node.take()
    driver = Mock(offer_request=lambda _sender, _row, clients, _age_ms: (len(clients), 0))
    receiver = Receiver(node, Mock(), dispatcher_without_workers(), driver)
    for effect in effects:
        if isinstance(effect, ef.Invited):
            receiver.on_invited(effect)
        elif isinstance(effect, ef.Deliver) and effect.batch.envelopes[0].kind == msg.REQUEST:
            receiver.deliver(effect)
    node.handle(ev.Tick(), now)
    return effects + node.take()


def answers(effects: list[ef.Effect]) -> list[tuple[int, int, int]]:
    return [
        run
        for effect in effects
        if isinstance(effect, ef.Send) and isinstance(effect.record, msg.Answers)
        for run in effect.record.ranges
    ]


def invite(counter: int, client: str = "ann", scope: str = DEFAULT_SCOPE) -> msg.Invite:
    return msg.Invite(counter, scope, f"room-{counter}", client)


class OnlyAnn(NoClients):
    def may_invite(self, scope: str, client: str, needs_messages: bool) -> bool:
        return (scope, client) == (DEFAULT_SCOPE, "ann")


@pytest.fixture
def node() -> Engine:
    node = engine(OnlyAnn())
    linked(node, capabilities=msg.KNOWS_BATCH - 1)
    return node


def test_peer_can_invite_only_existing_clients(node: Engine) -> None:
    result = receive_with_terms(
        node, 2, 0.2, invite(1), invite(2, "bob"), invite(3, scope="east"), invite(4, "")
    )
    assert answers(result) == [(1, 1, 1), (2, 3, NOBODY)]
    assert node.members(DEFAULT_SCOPE, "room-1") == ((ME, "ann", 1),)
    assert node.names(DEFAULT_SCOPE) == {"room-1"}
    assert node.counters["invites_nobody"] == 3
    again = receive_with_terms(node, 3, 0.3, invite(1))
    assert answers(again) == [(1, 1, 1)]
    assert node.member_set(DEFAULT_SCOPE).next_seq == 2, "joined twice"


def test_confirmed_messages_without_terms_are_ignored(node: Engine) -> None:
    records = (invite(1), msg.Reply(2, 1, b""), msg.Request(3, DEFAULT_SCOPE, "", "ann", b"", id=1))
    node.receive(Frame(Header(b"", PEER, ME, 1, 2), records), 100, 0.2)
    assert not [e for e in node.take() if isinstance(e, ef.Deliver | ef.Invited)]
    assert not node.names(DEFAULT_SCOPE)
    assert node.counters["confirmed_without_terms"] == 3


def test_invitations_of_a_peer_are_limited(node: Engine) -> None:
    (peer,) = node.peers()
    assert peer.allowance.refill(0.2)
    peer.allowance.spend(int(peer.allowance._left) - 10 * INVITE_COST)
    result = answers(receive_with_terms(node, 2, 0.2, *(invite(n) for n in range(1, 101))))
    assert result == [(1, 10, 1), (11, 90, FULL)]
    assert len(node.names(DEFAULT_SCOPE)) == 10
    assert node.counters["over_budget"] == 90


def test_reply_is_delivered_once_and_acknowledged_by_the_driver(node: Engine) -> None:
    reply = msg.Reply(1, 7, b"data")
    result = receive_with_terms(node, 2, 0.2, reply, reply)
    assert [(e.batch.numbers, e.batch.payloads) for e in result if isinstance(e, ef.Deliver)] == [
        ((7,), (b"data",))
    ]
    assert answers(result) == []  # not known yet
    node.legacy.receiver.answered(PEER, 1, NOBODY)
    assert answers(receive_with_terms(node, 3, 0.3, reply)) == [(1, 1, NOBODY)]


def test_request_without_a_recipient_is_refused(node: Engine) -> None:
    request = msg.Request(1, DEFAULT_SCOPE, "room", "ann", b"", id=1, within_ms=1)
    result = receive_with_terms(node, 2, 0.2, request)
    assert answers(result) == [(1, 1, NOBODY)]
    node.writer(0.3).join(DEFAULT_SCOPE, "room", "ann")
    request = msg.Request(2, DEFAULT_SCOPE, "room", "ann", b"", id=2, within_ms=1)
    result = receive_with_terms(node, 3, 0.4, request)
    assert [e.segments[0][3] for e in result if isinstance(e, ef.Deliver)] == [("ann",)]
