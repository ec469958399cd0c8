"""How events change the evidence for and against a peer."""

import pytest

from crdtpubsub._protocol.engine.membership.peers import RECHECK_S, PeerEvent, PeerState
from tests.protocol.engine.helpers import ME, OTHER
from tests.protocol.engine.membership.helpers import happen, known_peer


def test_relayed_ack_withdraws_all_evidence_but_a_replacement():
    peer = known_peer()
    peer.on_refused(ME)
    peer.on_off_broker()
    peer.on_replaced()
    peer.on_ended()
    peer.on_ack(1, relayed_by=OTHER)
    assert (peer.refused_by, peer.off_broker, peer.ended) == (set(), False, False)
    assert peer.replaced
    peer.on_ack(2, relayed_by=None)
    assert not peer.replaced


def test_only_a_direct_ack_restores_health_and_ends_the_probe_backoff():
    peer = known_peer(linked=True)
    assert [now for now in range(9) if peer.reserve_probe(now, 1)] == [0, 1, 3, 7]
    peer.on_ack(9, relayed_by=OTHER)
    assert not peer.is_healthy
    assert not peer.reserve_probe(9, 1)
    peer.on_ack(9, relayed_by=None)
    assert peer.is_healthy
    assert peer.reserve_probe(9, 1)


def test_link_disproves_a_firewall():
    peer = known_peer()
    peer.on_ack(1, relayed_by=OTHER)
    assert peer.relayed.suggests_firewall
    peer.on_linked(None)
    assert not peer.relayed.suggests_firewall


def test_only_consecutive_older_acks_expose_a_forged_incarnation():
    peer = known_peer()
    peer.on_incarnation_rumoured(99)
    assert not peer.on_older_ack()
    peer.on_incarnation_confirmed()
    assert not peer.on_older_ack()
    assert peer.incarnation == 99
    assert peer.on_older_ack()
    assert peer.incarnation == 0


@pytest.mark.parametrize(("state", "crashes"), [(PeerState.DOWN, 1), (PeerState.LEFT, 0)])
def test_end_without_a_goodbye_is_one_crash(state, crashes):
    peer = known_peer(state=state)
    assert [peer.on_ended(), peer.on_ended()].count(True) == crashes


def test_rechecks_of_a_hidden_peer_are_limited_for_each_reporter():
    peer = known_peer()
    assert not peer.reserve_recheck("a", 5)
    happen(peer, PeerEvent.CUT_OFF, 10)
    assert not peer.reserve_recheck("a", 10 + RECHECK_S)
    assert [peer.reserve_recheck(reporter, 20) for reporter in "aab"] == [True, False, True]
