"""Mutation tests for the send buffers: the quick random histories must detect each bug."""

from typing import NamedTuple

import pytest

from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.buffers.queues import Queues
from tests.protocol.delivery.history import QUICK_SEEDS, Mode, run_histories
from tests.support.private_parts import renamed


class Bug(NamedTuple):
    cls: type
    method: str
    old: str  # a part of the method's source
    new: str
    mode: Mode
    failure: str


BUGS = {
    "broken link forgets a queued gap": Bug(
        Outbox, "suspend", "in (MESSAGES, GAP)", "== MESSAGES", Mode.LOSSY, "no gap for"
    ),
    "messages of a broken link go behind the held ones": Bug(
        Queues, "_unbind_and_hold", "[*entries,", "[*held.take(), *entries,", Mode.LOSSY, "in order"
    ),
    "no second gap behind a line": Bug(
        Queues, "flag_gap", "gap_follows = True", "gap_follows", Mode.STABLE_LINK, "precedes"
    ),
}


@pytest.mark.parametrize("bug", [*BUGS.values()], ids=[*BUGS])
def test_quick_histories_detect_a_planted_bug(bug: Bug, monkeypatch: pytest.MonkeyPatch) -> None:
    planted = renamed(getattr(bug.cls, bug.method), bug.old, bug.new)
    monkeypatch.setattr(bug.cls, bug.method, planted)
    with pytest.raises(AssertionError, match=bug.failure):
        run_histories(QUICK_SEEDS[bug.mode], bug.mode)
