"""Random worlds of slow readers detect the bugs that are planted in `pacing/`."""

from math import inf
from typing import Final

import pytest

from crdtpubsub._protocol.delivery.pacing import grants, lines
from crdtpubsub._protocol.delivery.pacing.granter import Granter, Watched
from crdtpubsub._protocol.delivery.pacing.lines import Lines
from tests.sim.pinned import Plant, cases
from tests.sim.worlds.readers import run_readers


def credit_is_not_charged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lines, "charge", lambda *_: None)


def straggler_paces(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(grants, "CROWD_MIN", inf)


def cycle_is_not_detected(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Lines, "blockers_of", lambda *_: ())


def stalled_reader_keeps_pacing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Watched, "idle_s", lambda *_: 0.0)


def full_queue_drops_what_was_in_flight(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Granter, "may_exceed", lambda *_: False)


def limit_is_never_lifted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Granter, "_lift", lambda *_: None)


PLANTS: Final[tuple[tuple[Plant, str], ...]] = (
    (credit_is_not_charged, "overflows"),
    (straggler_paces, "which is a straggler"),
    (cycle_is_not_detected, "deadlock"),
    (stalled_reader_keeps_pacing, "no queue that is read lags"),
    (full_queue_drops_what_was_in_flight, "overflows"),
    (limit_is_never_lifted, "no queue that is read lags"),
)


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTS))
def test_random_worlds_detect_a_planted_bug(plant, failure, pinned):
    pinned(plant, run_readers, failure)
