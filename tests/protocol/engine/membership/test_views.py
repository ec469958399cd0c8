"""What a starting node tells its peers about its view and its dials, and what it asks them."""

from random import Random

from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.view_exchange import ViewExchange
from crdtpubsub._protocol.wire.messages import VIEW_AWAITS_SEEDS, View, ViewRequest
from tests.protocol.engine.helpers import (
    ME,
    OTHER,
    OWN_ENDPOINT,
    PEER,
    PEER_ENDPOINT,
    info_of,
    linked,
    sent,
)

SEED, ELSEWHERE = "tcp://127.0.0.1:3", "tcp://127.0.0.1:4"


def waiting_for_a_seed():
    node = Engine(ME, name="me", endpoint=OWN_ENDPOINT, seeds=(SEED,), rng=Random(1), now=0.0)
    node.handle(ev.LinkUp(SEED, 1), 0.0)
    linked(node)
    views = ViewExchange(node.cluster)
    return node, views, views.dial_reports


def test_named_node_is_awaited_unless_its_endpoint_leads_here():
    node, views, _ = waiting_for_a_seed()
    views.meet([info_of(OTHER, OWN_ENDPOINT), info_of(PEER, PEER_ENDPOINT)], PEER, 0.1)
    assert node.cluster.doubts.awaited() == [SEED]
    views.meet([info_of(OTHER, ELSEWHERE)], PEER, 0.1)
    assert node.cluster.doubts.awaited() == [SEED, ELSEWHERE]


def test_starting_node_does_not_call_its_view_complete():
    node, views, _ = waiting_for_a_seed()
    views.on_request(ViewRequest(needs_complete=True), PEER)
    assert sent(node) == []
    views.on_request(ViewRequest(), PEER)
    assert sent(node) == [View(complete=False, awaited=(SEED,))]


def test_polls_get_rarer_with_age():
    node, views, _ = waiting_for_a_seed()
    node.cluster.discovery.expect_seeds_of(PEER, handshake_s=0.0)
    polls = []
    for now in (1.0, 1.05, 1.2, 10.0, 10.5):
        views.poll_if_due(now)
        polls.append(sent(node).count(ViewRequest()))
    assert polls == [1, 0, 1, 1, 0]


def test_guest_hears_of_an_unanswered_seed_and_once_of_its_end():
    node, views, reports = waiting_for_a_seed()
    assert reports.flag_for_welcome(OTHER, SEED) == 0
    assert reports.flag_for_welcome(PEER, PEER_ENDPOINT) == VIEW_AWAITS_SEEDS
    views.on_linked(node.cluster.peers[PEER])
    views.on_doubts_changed()
    node.cluster.discovery.on_refused(SEED)
    views.on_doubts_changed()
    views.on_doubts_changed()
    assert [record.awaited for record in sent(node)] == [(SEED,), ()]


def test_reported_seed_is_awaited_unless_this_node_dials_it_too():
    node, views, _ = waiting_for_a_seed()
    discovery = node.cluster.discovery
    discovery.expect_seeds_of(PEER, handshake_s=0.0)
    views.on_view(View(awaited=(ELSEWHERE,)), PEER, 0.1)
    assert discovery.peers_behind_seeds() == [PEER]
    views.on_view(View(awaited=(SEED,)), PEER, 0.1)
    assert discovery.peers_behind_seeds() == []
