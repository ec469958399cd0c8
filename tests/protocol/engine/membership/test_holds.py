"""When publications are held for a peer, and which of them count as lost."""

from math import inf

import pytest

from crdtpubsub._protocol.engine.effects import Hold, Release, Resume
from crdtpubsub._protocol.engine.membership.holds import Holds
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub.config import Config
from tests.protocol.engine.helpers import PEER
from tests.protocol.engine.membership.helpers import known_peer

CONFIG = Config()
GUESSES = {"synced": 3.0, "unsynced": inf}


def holds_for(peer):
    events = []
    holds = Holds(
        config=CONFIG,
        peers={PEER: peer},
        emit=events.append,
        on_release=lambda _: events.append("released"),
        guessed_until=lambda _: GUESSES,
    )
    return holds, events


def test_new_link_resumes_and_cancels_the_expiry():
    peer = known_peer()
    holds, events = holds_for(peer)
    holds.link_changed(peer, 0)
    peer.on_linked(None)
    holds.link_changed(peer, 1)
    holds.expire(inf)
    assert events == [Hold(PEER), Resume(PEER)]


def test_question_renews_a_hold_only_after_it_has_expired():
    peer = known_peer()
    holds, events = holds_for(peer)
    holds.begin(peer, 0)
    holds.expire(CONFIG.resume_s - 1)
    assert not holds.renew(peer, CONFIG.resume_s - 1)
    holds.expire(CONFIG.resume_s)
    assert holds.renew(peer, CONFIG.resume_s)
    assert events == [Hold(PEER), Release(PEER, {}), "released", Hold(PEER)]


@pytest.mark.parametrize(
    ("event", "state", "excused"),
    [
        (Holds.on_ended, PeerState.LEFT, GUESSES),
        (Holds.on_ended, PeerState.DOWN, {"unsynced": inf}),
        (Holds.on_purged, PeerState.LEFT, GUESSES),
        (Holds.on_purged, PeerState.DOWN, {}),
    ],
)
def test_guesses_are_no_loss_unless_members_may_have_missed_them(event, state, excused):
    peer = known_peer(state=state)
    holds, events = holds_for(peer)
    holds.begin(peer, 0)
    event(holds, peer)
    assert events == [Hold(PEER), Release(PEER, excused), "released"]
