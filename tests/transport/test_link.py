"""The schedules of redials, after failed handshakes and for new links; no sockets, no clock."""

import errno
from math import inf

import zmq

from crdtpubsub._transport import link as link_module
from crdtpubsub._transport.link import (
    ABORTED,
    EAGER_S,
    LATE_S,
    WAIT_S,
    Credential,
    DialledSocket,
    EarlyDials,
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


def test_last_working_key_is_tried_first():
    retries = Retries(2)
    assert retries.key(HERE) == 0
    assert retries.failed(HERE, 0.0) == 0
    assert retries.key(HERE) == 1
    retries.worked(HERE)
    assert retries.key(HERE) == 1
    retries.forget(HERE)
    assert retries.key(HERE) == 1
    assert retries.failed(HERE, 0.0) == 0
    assert retries.key(HERE) == 0, "the other one, at once"
    retries.worked(HERE)
    assert retries.key(HERE) == 0


def test_finished_retries_are_forgotten_and_bounded():
    retries = Retries(2)
    for number in range(link_module.REMEMBERED_MAX + 10):
        retries.failed(f"tcp://h:{number}", 0.0)
        retries.worked(f"tcp://h:{number}")
    assert [retries.key(f"tcp://h:{number}") for number in (9, 10)] == [0, 1]
    assert len(retries.due(1.0)) == 0
    assert retries.due_at == []


def test_forgotten_endpoint_is_not_dialled():
    retries = Retries(1)
    retries.failed(HERE, 0.0)
    retries.forget(HERE)
    assert retries.due(100.0) == []
    assert retries.next_at() == inf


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


# ---------------------------------------------------------------- nobody listens yet


class Dialled(DialledSocket):
    """A link without sockets."""

    def __init__(self):
        super().__init__(HERE, HERE)
        self.eager_until_s = EAGER_S  # made at 0
        self.dialled = True
        self.again = 0

    def dial_again(self):
        self.again += 1


def test_refused_connection_is_retried_quickly_for_a_while():
    eager, link = EarlyDials(), Dialled()
    now_s = 0.0
    eager.refused(link, now_s)
    while (wait_s := eager.next_at() - now_s) < inf:
        assert wait_s <= WAIT_S + 1e-9
        eager.dial(now_s + wait_s / 2)
        now_s += wait_s + 1e-6
        before = link.again
        eager.dial(now_s)
        assert link.again == before + 1
        eager.refused(link, now_s)
    assert EAGER_S <= now_s <= EAGER_S + 2 * WAIT_S
    assert link.again > 10


def test_no_quick_retry_when_connected_refused_or_late():
    for spoil in ("connected", "eager_until_s", "late"):
        eager, link = EarlyDials(), Dialled()
        eager.refused(link, 0.0)
        if spoil == "connected":
            link.connected = True
        elif spoil == "eager_until_s":
            link.eager_until_s = 0.0
        eager.dial(WAIT_S + 2 * LATE_S if spoil == "late" else WAIT_S)
        assert link.again == 0, spoil
        assert eager.next_at() == inf, "it waits for nothing"
