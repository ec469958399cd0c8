"""Worlds whose members never stop changing detect each of these bugs."""

from functools import partial

import pytest

from crdtpubsub._protocol.engine.replication.digest_answers import DigestAnswers
from crdtpubsub._protocol.engine.replication.join_acks import JoinAcks
from crdtpubsub._protocol.engine.replication.ledger import Ledger
from crdtpubsub._protocol.waits.digests import CatchUp, Convergence
from crdtpubsub._protocol.waits.remote_join import RemoteJoin
from crdtpubsub._protocol.waits.removal import RemovalCall
from tests.sim.churn import run_site
from tests.sim.pinned import cases


def met_needs_equal_digests(patch):
    patch.setattr(CatchUp, "_is_awaited", Convergence._is_awaited)


def met_accepts_any_answer(patch):
    patch.setattr(DigestAnswers, "_is_current", lambda *_: True)
    patch.setattr(CatchUp, "check_answer", lambda *_: True)


def changes_stay_in_the_ledger(patch):
    patch.setattr(Ledger, "_seal", lambda self, *_: setattr(self, "due_at", float("inf")))


def removal_returns_before_its_owner_has_it(patch):
    patch.setattr(RemovalCall, "_check_confirmations", lambda _: True)


def remote_join_needs_to_see_the_member(patch):
    patch.setattr(
        RemoteJoin,
        "_wait_for_membership",
        lambda self, until: iter(lambda: self._is_applied_here() or until, True),
    )


def second_subscriber_is_not_told(patch):
    patch.setattr(JoinAcks, "on_removal", lambda *_: None)


PLANTED = [
    (met_needs_equal_digests, "met has not ended"),
    (met_accepts_any_answer, "too early"),
    (changes_stay_in_the_ledger, "has grown"),
    (removal_returns_before_its_owner_has_it, "join undone"),
    (remote_join_needs_to_see_the_member, "join"),
    (second_subscriber_is_not_told, "neither"),
]


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTED))
def test_busy_worlds_detect_a_planted_bug(plant, failure, pinned):
    pinned(plant, partial(run_site, partition=False), failure)
