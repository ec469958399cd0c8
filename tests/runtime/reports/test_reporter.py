"""The log lines of `Reporter`."""

import logging
from collections import Counter
from threading import RLock

import pytest

from crdtpubsub import NodeId
from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine.membership.peers import PeerState
from crdtpubsub._runtime.reports.reporter import FLAPS_LOGGED_MAX, Reporter
from crdtpubsub._runtime.status import Status
from tests.runtime.helpers import Subjects, ours

PEER = NodeId("7" * 32)


def test_flapping_peer_logs_are_throttled(
    caplog: pytest.LogCaptureFixture,
) -> None:
    lock = RLock()
    reporter = Reporter(Status("n"), Counter(), lock, Subjects())  # type: ignore[arg-type]  # a lock as any
    with caplog.at_level(logging.INFO, "crdtpubsub"):
        for n in range(3 * FLAPS_LOGGED_MAX):
            state = PeerState.DOWN if n % 2 else PeerState.ALIVE
            reporter.report(ef.PeerChanged(PEER, "flappy", state, "tcp://127.0.0.1:1"))
    assert len(ours(caplog, logging.INFO)) == FLAPS_LOGGED_MAX
