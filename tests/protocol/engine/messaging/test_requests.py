"""Requests, replies and invitations from a peer that may be hostile."""

from unittest.mock import Mock

import pytest

from crdtpubsub._protocol.delivery.buffers.batch import full_count
from crdtpubsub._protocol.delivery.receiver import Receiver
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine.engine import NoClients
from crdtpubsub._protocol.engine.membership.allowance import BURST, Allowance
from crdtpubsub._protocol.engine.messaging.invitations import INVITE_COST
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.envelope import REPLY_ENVELOPE, envelope_of
from crdtpubsub._protocol.wire.messages import RESENT
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    PEER,
    engine,
    frame_from,
    linked,
)

Counts = tuple[int, int]  # of the clients that accepted a message, and of those that were full
ACCEPTED: Counts = 1, 0
NOBODY: Counts = 0, 0
FULL: Counts = 0, 1


class OnlyAnn(NoClients):
    def may_invite(self, scope: str, client: str, needs_messages: bool) -> bool:
        return (scope, client) == (DEFAULT_SCOPE, "ann")


class Receiving:
    """An engine, and the part of the links that answers for it."""

    def __init__(self) -> None:
        self.node = engine(OnlyAnn())
        linked(self.node)
        self._seq, self._published = 2, 0

    def receive(self, *batches: msg.Batch, resent: bool = False) -> list[tuple[int, Counts]]:
        """Receive a frame of `PEER`; return the number and the counts of each answer."""
        published, flags = (0, RESENT) if resent else (self._published, 0)
        frame = frame_from(PEER, *batches, seq=self._seq, published=published, flags=flags)
        self._seq, self._published = self._seq + 1, published + len(batches)
        self.node.receive(frame, 100, 0.2)
        sender = Mock()
        receiver = Receiver(self.node, sender, Mock(), Mock())
        for effect in self.node.take():
            if isinstance(effect, ef.Invited):
                receiver.on_invited(effect)
        rows = [row for call in sender.put_answers.call_args_list for row in call.args[1]]
        return [(number, (took, full_count(payload))) for _, payload, _, number, took in rows]


@pytest.fixture
def here() -> Receiving:
    return Receiving()


def single(envelope: msg.Envelope, number: int, value: int = 0, data: bytes = b"") -> msg.Batch:
    return msg.Batch((envelope,), (data,), (), (number,), (value,))


def invite(number: int, client: str = "ann", scope: str = DEFAULT_SCOPE) -> msg.Batch:
    return single(envelope_of(msg.INVITE, scope, f"room-{number}", client), number)


def request(number: int) -> msg.Batch:
    return single(envelope_of(msg.REQUEST, DEFAULT_SCOPE, "room", "ann"), number, value=1000)


def test_peer_can_invite_only_existing_clients(here: Receiving) -> None:
    invites = invite(1), invite(2, "bob"), invite(3, scope="east"), invite(4, "")
    assert here.receive(*invites) == [(1, ACCEPTED), (2, NOBODY), (3, NOBODY), (4, NOBODY)]
    assert here.node.members(DEFAULT_SCOPE, "room-1") == ((ME, "ann", 1),)
    assert here.node.names(DEFAULT_SCOPE) == {"room-1"}
    assert here.node.counters["invites_nobody"] == 3
    assert here.receive(*invites, resent=True) == []
    assert here.node.counters["invites_accepted"] == 1


def test_messages_of_an_unknown_node_are_ignored(here: Receiving) -> None:
    batches = invite(1), single(REPLY_ENVELOPE, 1), request(2)
    here.node.receive(frame_from(OTHER, *batches), 100, 0.2)
    assert not [e for e in here.node.take() if isinstance(e, ef.Deliver | ef.Invited)]
    assert not here.node.names(DEFAULT_SCOPE)
    assert here.node.counters["from_stranger"] == 3


def test_invitations_of_a_peer_are_limited(here: Receiving) -> None:
    (peer,) = here.node.peers()
    peer.allowance = Allowance()
    peer.allowance.refill(0.2)
    peer.allowance.spend(BURST - 10 * INVITE_COST)
    answers = here.receive(*map(invite, range(1, 101)))
    assert [counts for _, counts in answers] == [ACCEPTED] * 10 + [FULL] * 90
    assert len(here.node.names(DEFAULT_SCOPE)) == 10
    assert here.node.counters["over_budget"] == 90


def test_peer_that_is_limited_for_its_pulls_can_still_invite(here: Receiving) -> None:
    for number in range(1600):
        here.node.writer(0.2).join(DEFAULT_SCOPE, "hall", f"user-{number}")
    pulls = [msg.Pull(DEFAULT_SCOPE, here.node.cluster.me.node, (1, 1601), 1)] * 400
    here.receive(*pulls)
    assert here.node.counters["over_budget"] > 0
    assert here.receive(invite(1)) == [(1, ACCEPTED)]
