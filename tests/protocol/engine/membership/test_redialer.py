"""When a node dials, repeats its HELLO, and gives a link up."""

import pytest

from crdtpubsub._protocol.engine.effects import Connect, Disconnect, Redial, Report
from crdtpubsub._protocol.engine.membership.links import PATIENCE_MIN_S, TRIAL_S
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._protocol.engine.membership.redialer import (
    REDIALS_PER_PASS,
    UNANSWERED_WARNING_S,
    Redialer,
)
from crdtpubsub._protocol.engine.membership.view_exchange import ViewExchange
from tests.protocol.engine.crowd import at, node_id
from tests.protocol.engine.helpers import PEER, PEER_ENDPOINT, engine
from tests.protocol.engine.membership.helpers import known_peer


@pytest.fixture
def cluster():
    return engine().cluster


@pytest.fixture
def greeted():
    return []


@pytest.fixture
def redialer(cluster, greeted):
    return Redialer(cluster, ViewExchange(cluster), greeted.append, 0)


@pytest.fixture
def times_of(cluster, redialer):
    def tick_through(kind, seconds):
        times = []
        for now in seconds:
            cluster.out.clear()
            redialer.tick(now)
            times += [now for effect in cluster.out if isinstance(effect, kind)]
        return times

    return tick_through


def test_redials_of_an_unanswered_link_back_off_up_to_two_minutes(cluster, times_of):
    cluster.links.connect(PEER_ENDPOINT)
    assert times_of(Redial, range(400)) == [5, 15, 35, 75, 155, 275, 395]


def test_surplus_redials_wait_for_the_next_pass(cluster, times_of):
    for port in range(10, 11 + REDIALS_PER_PASS):
        cluster.links.connect(f"tcp://127.0.0.1:{port}")
    assert times_of(Redial, range(8)) == [5] * REDIALS_PER_PASS + [6]


def test_hello_is_repeated_until_it_is_answered_with_one_warning(cluster, greeted, times_of):
    link = cluster.links.connect(PEER_ENDPOINT)
    link.on_connected(1, nonce=9, now=0, monotonic=0)
    assert times_of(Report, range(5)) == [UNANSWERED_WARNING_S]
    link.on_verified(PEER)
    assert times_of(Report, range(5, 10)) == []
    assert greeted == [link] * 5


@pytest.fixture
def first_greeting(cluster):
    """An unanswered first connection of a node with 20 peers."""
    for number in range(20):
        cluster.peers[node_id(number)] = known_peer(node_id(number), at(number))
    link = cluster.links.connect(PEER_ENDPOINT)
    link.on_connected(1, nonce=9, now=0, monotonic=0)
    link.welcomes.reserve(0, repeated=False)  # even a starved node sends its first HELLO
    return link


@pytest.mark.usefixtures("first_greeting")
def test_silent_new_node_gets_a_second_for_each_peer_before_a_redial(times_of):
    assert times_of(Redial, range(25)) == [20]


def test_new_node_that_repeats_its_hello_is_redialled_early(first_greeting, times_of):
    first_greeting.welcomes.reserve(1, repeated=True)
    assert times_of(Redial, range(10)) == [PATIENCE_MIN_S]


@pytest.mark.usefixtures("first_greeting")
def test_silent_seed_is_redialled_early(cluster, times_of):
    cluster.links.seeds = (PEER_ENDPOINT,)
    assert times_of(Redial, range(10)) == [PATIENCE_MIN_S]


def test_link_that_has_worked_before_is_redialled_early(first_greeting, times_of):
    first_greeting.on_verified(PEER)
    first_greeting.on_connected(2, nonce=11, now=0, monotonic=0)
    assert times_of(Redial, range(10)) == [PATIENCE_MIN_S]


def test_frames_of_a_hidden_peer_cause_rare_dials_on_trial(cluster, redialer, times_of):
    peer = known_peer(state=PeerState.DOWN)
    redialer.reconnect(peer, 0)
    assert times_of(Disconnect, range(5)) == [TRIAL_S]
    redialer.reconnect(peer, PATIENCE_MIN_S - 0.5)
    assert cluster.out == []
    redialer.reconnect(peer, PATIENCE_MIN_S)
    assert cluster.out == [Connect(peer.endpoint)]


def test_lack_of_file_descriptors_drops_only_a_speculative_link(cluster, redialer):
    cluster.links.connect(PEER_ENDPOINT)
    cluster.links.connect_speculatively("tcp://127.0.0.1:3", TRIAL_S)
    assert not redialer.link_failed(PEER_ENDPOINT, 0)
    assert redialer.link_failed("tcp://127.0.0.1:3", 0)
    assert list(cluster.links) == [PEER_ENDPOINT]
