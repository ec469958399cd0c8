"""When callers stop waiting for a peer that sends nothing."""

from math import inf

import pytest

from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub._protocol.wire.messages import Purpose, Seen
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import OTHER, PEER, engine, frame_from, linked

SINCE = 0.125


@pytest.fixture
def node():
    node = engine()
    linked(node)
    return node


def test_peer_is_skipped_after_the_patience_and_by_later_waits_too(node):
    silent = node.writer(SINCE).silent
    assert silent.skip([PEER, OTHER], SINCE) == SINCE + SILENT_S
    assert not silent.ids
    node.writer(SINCE + SILENT_S)
    assert silent.skip([PEER, OTHER], SINCE) == inf
    assert silent.ids == {PEER}
    assert silent.awaited_until(PEER, since=SINCE + SILENT_S) == -inf


def test_any_frame_extends_the_wait_up_to_resume_s(node):
    silent = node.replication.silent
    no = Seen(DEFAULT_SCOPE, 0, Purpose.KEEP_ALIVE, seen=False)
    node.receive(frame_from(PEER, no, seq=2), 100, 0.25)
    assert silent.awaited_until(PEER, SINCE) == 0.25 + SILENT_S
    limit_at = SINCE + node.cluster.config.resume_s
    node.receive(frame_from(PEER, no, seq=3), 100, limit_at - 0.1)
    assert silent.awaited_until(PEER, SINCE) == limit_at


@pytest.mark.parametrize(("seen", "still_silent"), [(True, set()), (False, {PEER})])
def test_only_a_yes_shows_that_the_peer_has_caught_up(node, seen, still_silent):
    silent = node.writer(SINCE + SILENT_S).silent
    silent.skip([PEER], SINCE)
    node.receive(
        frame_from(PEER, Seen(DEFAULT_SCOPE, 0, Purpose.KEEP_ALIVE, seen), seq=2),
        100,
        SINCE + SILENT_S,
    )
    assert silent.ids == still_silent
