"""A peer that was admitted through a relay, and has neither greeted this node nor had a link."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from crdtpubsub._protocol.delivery.buffers.admission import Admission
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.ordering.removals import Removals
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.membership import admission
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.encode import encode_record
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.delivery.helpers import unreported_outbound
from tests.protocol.delivery.pair import CLUSTER
from tests.protocol.engine.helpers import (
    OTHER,
    PEER,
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
