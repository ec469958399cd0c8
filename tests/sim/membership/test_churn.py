"""Calls beside members that never stop changing: what they cost, and when they warn."""

from math import inf

import pytest

from crdtpubsub._protocol.delivery.buffers.sender import BACKLOG_S, Sender
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.replication import antientropy
from crdtpubsub._protocol.waits.changes import seen_by_all
from crdtpubsub._protocol.waits.digests import CatchUp
from crdtpubsub._protocol.waits.removal import RemovalCall
from tests.sim.churn import BOUND_S, SCOPE, USERS, Site


@pytest.mark.slow
@pytest.mark.parametrize("is_paused", [True, False])
def test_brief_removal_warns_of_an_owner_whose_last_frame_arrives_during_the_call(is_paused):
    site = Site(0)
    world, (remover, owner) = site.world, site.pair()
    site.join(owner, "room")
    world.run_for(0.2)
    site.join(owner, "hall")
    owner.push_pending_changes(SCOPE)
    if is_paused:
        world.pause(owner.index)
    call = remover.call(RemovalCall(remover.dispatcher, SCOPE, "room", confirm_s=0.5).steps())
    world.run_until(lambda: call.is_done, within=BOUND_S, what="del_channel")
    assert [note.kind for note in remover.notes] == ["removal_unconfirmed"] * is_paused


# ---------------------------------------------------------------- the cost of waiting


def questions_behind_a_backlog(seed=0):
    """Ten callers of `met` and ten of `synced` wait for a paused peer that has unread messages."""
    site, callers = Site(seed), 10
    world, (caller, paused) = site.world, site.pair()
    world.pause(paused.index)
    caller.publish(Outgoing(SCOPE, USERS, b"unread"))
    world.run_for(BACKLOG_S + 0.1)
    calls = []
    for _ in range(callers):
        token = caller.engine.seen_tokens.all_changes(SCOPE)
        calls.append(caller.call(seen_by_all(caller.dispatcher, token, None)))
        calls.append(caller.call(CatchUp(caller.dispatcher).steps(inf, [SCOPE])))
    world.run_for(0.3)  # the other peer has answered by now
    before = caller.sent.copy()
    world.run_for(2.0)
    repeats = caller.sent - before
    assert not any(call.is_done for call in calls)
    assert repeats["Ask"] + repeats["Digest"] < 2 * callers, f"repeats pile up: {repeats}"
    world.resume(paused.index)
    world.run_until(lambda: all(call.is_done for call in calls), within=BOUND_S, what="answered")


def comparisons_beside_many_callers(seed=0):
    """While members change, all digests are unequal. Each comparison lists all of an owner's."""
    site = Site(seed)
    world, began_at, before = site.world, site.world.now, site.world.counters().get("stubborn", 0)
    for _ in range(200):
        caller, _ = site.pair()
        caller.call(CatchUp(caller.dispatcher).steps(inf, [SCOPE]))
        world.run_for(0.01)
    pairs, seconds = len(world.running()) ** 2, world.now - began_at
    assert world.counters()["stubborn"] - before <= pairs * (seconds + 1), "too many comparisons"


@pytest.mark.slow
def test_questions_are_not_repeated_into_a_backlog():
    questions_behind_a_backlog()


@pytest.mark.slow
def test_callers_of_met_do_not_multiply_the_comparisons_of_members():
    comparisons_beside_many_callers()


@pytest.mark.slow
def test_repeats_into_a_backlog_would_be_noticed(monkeypatch):
    monkeypatch.setattr(Sender, "has_backlog", lambda *_: False)
    with pytest.raises(AssertionError, match="pile up"):
        questions_behind_a_backlog()


@pytest.mark.slow
def test_comparisons_without_an_interval_would_be_noticed(monkeypatch):
    monkeypatch.setattr(antientropy, "UNEQUAL_INTERVAL_S", 0.0)
    with pytest.raises(AssertionError, match="too many"):
        comparisons_beside_many_callers()
