"""Failed handshakes: their causes and the schedule of redials; no sockets, no clock."""

import errno
from math import inf

import zmq

from crdtpubsub._transport import link as link_module
from crdtpubsub._transport.link import (
    ABORTED,
    Credential,
    DialledSocket,
    Retries,
    why_outbound,
)
from crdtpubsub._transport.options import HANDSHAKE_S

HERE = "tcp://127.0.0.1:1"
CUT_SHORT = 32  # EPIPE


def test_every_key_is_tried_before_the_delay_doubles():
    retries = Retries(3)
    now_s, waits, keys = 0.0, [], []
    for _ in range(30):
        keys.append(retries.key(HERE))
        retries.failed(HERE, now_s)
        wait_s = retries.next_at() - now_s
        assert 0 <= wait_s < inf
        if wait_s:
            assert retries.due(now_s + wait_s - 1e-6) == []
            waits.append(wait_s)
        now_s = retries.next_at()
        assert retries.due(now_s) == [HERE]
        assert retries.due(now_s) == [], "said once"
    assert keys == [0, 1, 2] * 10
    assert len(waits) == 10
    for wait_s, wanted_s in zip(waits, (0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0, 5.0), strict=False):
        assert 0.8 * wanted_s - 1e-6 <= wait_s <= 1.2 * wanted_s + 1e-6


def test_finished_retries_are_forgotten_and_bounded():
    retries = Retries(2)
    for number in range(link_module.REMEMBERED_MAX + 10):
        retries.failed(f"tcp://h:{number}", 0.0)
        retries.worked(f"tcp://h:{number}")
    assert [retries.key(f"tcp://h:{number}") for number in (9, 10)] == [0, 1]
    assert len(retries.due(1.0)) == 0
    assert retries.due_at == []


def test_single_disconnect_is_no_wrong_secret():
    assert why_outbound(ABORTED, CUT_SHORT, 0, Credential.SECRET) is None
    assert why_outbound(ABORTED, CUT_SHORT, 1, Credential.SECRET) is None
    assert "the secret differs" in str(why_outbound(ABORTED, CUT_SHORT, 2, Credential.SECRET))
    auth = int(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
    assert "the secret differs" in str(why_outbound(auth, 400, 1, Credential.SECRET))


def test_handshake_that_either_side_may_have_timed_out_is_no_rejection():
    link, auth, counts = DialledSocket(HERE, HERE), int(zmq.EVENT_HANDSHAKE_FAILED_AUTH), []
    for event, value, after_s in [
        (ABORTED, CUT_SHORT, 0.1),
        (ABORTED, errno.EAGAIN, HANDSHAKE_S - 0.001),
        (ABORTED, CUT_SHORT, 0.1),
        (ABORTED, CUT_SHORT, HANDSHAKE_S),
        (ABORTED, CUT_SHORT, 0.1),
        (auth, 400, HANDSHAKE_S),
    ]:
        link.count_failure(event, value, link.dialled_at + after_s)
        counts.append(link.rejections)
    assert counts == [1, 0, 1, 0, 1, 2]
