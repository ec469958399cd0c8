"""The log lines of `Reporter`."""

import logging
from collections import Counter
from threading import RLock

import pytest

from crdtpubsub import NodeId
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._runtime.reports.logs import child_log, log
from crdtpubsub._runtime.reports.reporter import FLAPS_LOGGED_MAX, Reporter
from crdtpubsub._runtime.status import Status
from tests.runtime.helpers import Subjects, ours

PEER = NodeId("7" * 32)


def test_flapping_peer_logs_are_throttled(caplog):

    reporter = Reporter(Status("n"), Counter(), RLock(), Subjects())
    with caplog.at_level(logging.INFO, "crdtpubsub"):
        for n in range(3 * FLAPS_LOGGED_MAX):
            state = PeerState.DOWN if n % 2 else PeerState.ALIVE
            reporter.report(ef.PeerChanged(PEER, "flappy", state, "tcp://127.0.0.1:1"))
    assert len(ours(caplog, logging.INFO)) == FLAPS_LOGGED_MAX


@pytest.mark.parametrize("name", ["", "asgi", "django"])
def test_names_are_escaped(name, caplog):
    hostile = "é\u202e\u2028\x85\u200b100%"
    (child_log(name) if name else log).warning("%s and %r: %d%%", hostile, hostile, 5)
    assert caplog.messages == [r"é\u202e\u2028\x85\u200b100% and 'é\u202e\u2028\x85\u200b100%': 5%"]
