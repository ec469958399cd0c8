"""A peer that was admitted through a relay, and has neither greeted this node nor had a link."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from crdtpubsub._protocol.delivery.buffers.admission import Admission
from crdtpubsub._protocol.delivery.buffers.batch import batch_in
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.ordering.removals import Removals
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.revocations import Revocations
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership import absent_dials, admission
from crdtpubsub._protocol.engine.membership.peers import PeerEvent, PeerView
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.delivery.helpers import unreported_outbound
from tests.protocol.delivery.pair import CLUSTER
from tests.protocol.engine.helpers import (
    OTHER,
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    nonce_on,
)

OTHER_INFO = info_of(OTHER, "tcp://127.0.0.1:3")


@pytest.fixture
def node():
    node = engine()
    linked(node)
    admission.verified(node.cluster, OTHER_INFO, 0.1, relayed_by=PEER)
    node.take()
    return node


@pytest.fixture
def sender(node):
    sender = Sender(node, nullcontext(), CLUSTER, lambda: 0.2, unreported_outbound())
    sender.hold(OTHER)
    return sender


def test_removal_for_it_outlasts_the_hold(node, sender):
    removals = Removals(node, sender, Admission(node, sender, Mock()), Mock())
    removals.ask_owner(DEFAULT_SCOPE, OTHER, (1, 2))
    sender.give_up(OTHER)
    (kept,) = sender.outbound.stream(OTHER).removals
    assert kept.record == encode_record(msg.Removal(DEFAULT_SCOPE, (1, 2)))


def test_invitation_for_it_can_be_revoked(node, sender):
    revocations = Revocations(node, sender, Admission(node, sender, Mock()), lambda: 2)
    revocations.track(OTHER, Outgoing(DEFAULT_SCOPE, "room", b"", owner=OTHER, client="ann"), 1)
    revocations.revoke(DEFAULT_SCOPE, [(OTHER, "room", "ann")])
    (entry,) = sender.held[OTHER].entries
    assert [*batch_in(entry).values] == [msg.REVOKE]


def test_its_job_without_a_worker_is_returned(node):
    job = envelope_of(msg.MESSAGE, DEFAULT_SCOPE, "jobs", "ann", "workers")
    assert node.returns.add(OTHER, job, first=0, count=1)


def test_it_holds_lasting_channels(node):
    confirmations = node.replication.scopes[DEFAULT_SCOPE].lasting.confirmations
    node.cluster.peers[OTHER].is_first_meeting = False  # as for a restored peer
    assert confirmations.live_holders() == [PEER, OTHER]


def test_its_return_signals_no_gap_to_local_clients(node):
    """The peer holds its messages, and flags a gap itself if it drops some."""
    for event in (PeerEvent.PROBE_FAILED, PeerEvent.EXPIRED):
        node.cluster.transition(node.cluster.peers[OTHER], event, 0.2)
    assert not node.is_visible(OTHER)
    admission.verified(node.cluster, OTHER_INFO, 0.3, relayed_by=PEER)
    assert node.is_visible(OTHER)
    assert not [effect for effect in node.take() if isinstance(effect, ef.SignalGap)]


def test_it_is_not_asked_about_absent_nodes(node):
    """It would count as the oldest peer, but may never accept a link."""
    peer = node.cluster.peers[PEER]
    peer.admitted.view = PeerView.STARTING
    peer.process = msg.ProcessInfo("host", 1, "program", "1", started_ms=1)
    absent_dials.ask_a_peer(node.cluster)
    assert node.take() == [ef.Send((PEER_ENDPOINT,), msg.ViewRequest(needs_complete=True))]


@pytest.mark.parametrize(
    ("flags", "is_probed"),
    [(None, True), (msg.HAS_PIPE, True), (0, False)],
    ids=["ECHO", "WELCOME with a pipe", "WELCOME without"],
)
def test_its_pipe_is_probed_unless_it_denies_having_one(node, flags, is_probed):
    """An ECHO can link such a peer. No HELLO is repeated then, so a lost WELCOME stays lost."""
    node.cluster.has_pipe = True
    node.handle(ev.LinkUp(OTHER_INFO.endpoint, 1), 0.2)
    nonce = nonce_on(node, OTHER_INFO.endpoint)
    answer = (
        msg.Echo(nonce) if flags is None else msg.Welcome(nonce, 8, OTHER_INFO, (), flags=flags)
    )
    node.receive(frame_from(OTHER, answer, seq=1), 100, 0.2)
    assert node.cluster.peers[OTHER].linked
    node.replication.pipe_writer.probe_new_peers(node.replication.scopes[DEFAULT_SCOPE], [OTHER])
    assert any(isinstance(effect, ef.ProbePipe) for effect in node.take()) == is_probed
