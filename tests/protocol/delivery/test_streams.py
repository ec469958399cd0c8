"""The numbering of one node's messages, across links."""

import pytest

from crdtpubsub._protocol.delivery.buffers.batch import discard
from crdtpubsub._protocol.delivery.buffers.streams import Stream
from crdtpubsub._protocol.wire.messages import GAP_STEP
from crdtpubsub.names import NodeId

PEER = NodeId("b" * 32)


def test_resend_starts_at_the_first_message_that_the_node_lacks():
    stream = Stream(PEER, next_number=5, sent_max=5, in_flight=5)
    stream.on_acknowledged(2, all_frames=False)
    stream.rewind()
    stream.pass_received(1)
    assert (stream.next_number, stream.sent_max, stream.in_flight) == (3, 5, 0)


def test_abandoned_messages_keep_their_numbers():
    stream = Stream(PEER, next_number=5, sent_max=5, in_flight=5)
    stream.abandon_in_flight()
    stream.rewind()
    assert stream.next_number == 5


def test_only_the_next_link_counts_an_owed_gap():
    stream = Stream(PEER)
    stream.owe_gap()
    for link_number in (7, 6):
        stream.on_linked(link_number)
        assert (stream.flags // GAP_STEP, stream.newest_link_number) == (1, 7)


@pytest.mark.parametrize("all_frames", [False, True])
def test_gap_is_certainly_seen_only_with_all_frames(all_frames):
    stream = Stream(PEER)
    stream.count_gap()
    stream.on_acknowledged(0, all_frames=all_frames)
    assert stream.gaps_acknowledged == int(all_frames)


@pytest.mark.parametrize(
    ("is_purged", "has_ended", "kept"), [(False, False, 1), (False, True, 0), (True, False, 0)]
)
def test_responses_are_kept_only_for_a_peer_that_may_reconnect(is_purged, has_ended, kept):
    stream = Stream(PEER)
    stream.keep_responses([discard(1, read=False)])
    stream.on_given_up(is_purged=is_purged, has_ended=has_ended)
    assert (stream.gap_due, stream.in_use) == (True, not is_purged)
    assert len(stream.take_responses()) == kept
    assert not stream.responses
