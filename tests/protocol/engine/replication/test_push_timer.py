"""A push is due after both the pause and the linger."""

from math import inf

import pytest

from crdtpubsub._protocol.engine.replication.push_timer import PushTimer


def test_first_push_is_due_at_once():
    assert PushTimer().due_at == -inf


def pausing_timer() -> PushTimer:
    timer = PushTimer()
    timer.restart(9, pause_s=2, linger_s=0)
    return timer


def test_only_a_push_after_a_quiet_time_may_be_followed_at_once():
    timer = PushTimer()
    due_at = []
    for now in (10, 10, 12, 15, 20):
        timer.restart(now, pause_s=2, linger_s=0)
        due_at.append(timer.due_at)
    assert due_at == [10, 12, 14, 17, 20]


@pytest.mark.parametrize(("until", "due_at"), [(-inf, 12), (11, 12), (15, 15)])
def test_linger_replaces_the_last_one_but_never_shortens_the_pause(until, due_at):
    timer = pausing_timer()
    timer.restart(10, pause_s=2, linger_s=0)
    timer.linger(20)
    timer.linger(until)
    assert (timer.due_at, timer.lingers_until) == (due_at, until)


def test_restart_ends_the_linger_and_sets_that_of_the_next_joins():
    timer = pausing_timer()
    timer.linger(20)
    timer.restart(10, pause_s=2, linger_s=5)
    assert (timer.due_at, timer.lingers_until, timer.joins_linger_until) == (12, -inf, 15)
