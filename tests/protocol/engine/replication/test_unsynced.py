"""The digests that the gossip cycle sends to a peer whose members are unknown."""

from itertools import count

import pytest

from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.replication.unsynced import DIGEST_PAUSE_MAX_S
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub.names import DEFAULT_SCOPE
from tests.protocol.engine.helpers import (
    PEER,
    PEER_ENDPOINT,
    engine,
    frame_from,
    info_of,
    linked,
    nonce_on,
    sent,
)


class Asker:
    """An engine with an unsynced peer that answers probes, and whose members never arrive."""

    def __init__(self):
        self.node = engine()
        linked(self.node)
        self.node.replication.scopes[DEFAULT_SCOPE].unsynced.add(PEER)
        self.now = 0.1
        self._seqs = count(2)

    def receive(self, record):
        self.node.receive(frame_from(PEER, record, seq=next(self._seqs)), 100, self.now)

    def reply(self):
        row = msg.DigestEntry(PEER, (1, 9), 8, 1)
        self.receive(msg.Digest(DEFAULT_SCOPE, 1, (row,), reply=True))

    def whole_digests(self, seconds, reply_after_s=None):
        """Run for a while, and return the times of the digests with rows."""
        times = []
        replies_at = []
        for _ in range(int(seconds / 0.05)):
            self.now += 0.05
            self.node.handle(ev.Tick(), self.now)
            for record in sent(self.node):
                if isinstance(record, msg.Probe):
                    self.receive(msg.Ack(record.nonce, info_of(PEER, PEER_ENDPOINT)))
                elif isinstance(record, msg.Digest) and record.rows is not None:
                    times.append(self.now)
                    if reply_after_s is not None:
                        replies_at.append(self.now + reply_after_s)
            if replies_at and replies_at[0] <= self.now:
                del replies_at[0]
                self.reply()
        return times


@pytest.fixture
def asker():
    return Asker()


def test_unanswered_digests_back_off_up_to_a_minute(asker):
    times = asker.whole_digests(200)
    assert len(times) == 7
    assert times[2] < 3.7  # a few losses delay nothing
    assert DIGEST_PAUSE_MAX_S <= times[-1] - times[-2] < DIGEST_PAUSE_MAX_S + 1.3


def test_late_replies_do_not_end_the_backoff(asker):
    assert len(asker.whole_digests(60, reply_after_s=5.0)) == 5


@pytest.mark.parametrize("round_trip_s", [0.0, 0.6])
def test_peer_that_replies_in_time_gets_a_digest_in_each_cycle(asker, round_trip_s):
    assert len(asker.whole_digests(30, reply_after_s=round_trip_s)) >= 27


def test_punctual_reply_ends_the_backoff(asker):
    assert len(asker.whole_digests(5)) == 3
    assert len(asker.whole_digests(20, reply_after_s=0.0)) >= 12


def test_new_link_ends_the_backoff(asker):
    asker.whole_digests(45)
    asker.node.handle(ev.LinkUp(PEER_ENDPOINT, 2), asker.now)
    nonce = nonce_on(asker.node, PEER_ENDPOINT)
    asker.receive(msg.Welcome(nonce, 8, info_of(PEER, PEER_ENDPOINT), ()))
    asker.node.take()
    assert asker.whole_digests(1.3)
