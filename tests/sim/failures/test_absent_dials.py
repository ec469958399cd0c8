"""A node starts while another one lacks the broker, has just been killed, or has just exited."""

from dataclasses import replace

import pytest

from crdtpubsub.sim.faults import CALM
from tests.sim.clusters import BehindBroker, OneSeed
from tests.sim.helpers import nightly, numbers, seeds
from tests.sim.sites import (
    APP,
    each_kind_of_scope,
    hire,
    join,
    message,
    never_two_leaders,
    open_scope,
    seconds_until,
    site,
)
from tests.sim.worlds.elections import SimulatedCandidate

each_moment = pytest.mark.parametrize("after_s", [0.0, 0.9, *nightly(0.2, 0.5, 1.4)])
"""When the newcomer starts. A roll lacks the absent node after 0.3 to 0.7 s."""


def start(world, sharded):
    newcomer = world.slots[world.add_node()]
    open_scope(newcomer, sharded)
    return newcomer


def seconds_of_discovery(world, newcomer):
    return seconds_until(world, lambda: not newcomer.engine.unknown(APP).awaited_or_overdue)


@each_kind_of_scope
@each_moment
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_first_jobs_reach_the_only_worker_after_its_short_outage(sharded, after_s, seed):
    world, worker, *_ = site(sharded, seed, 3)
    hire(world, worker)
    world.evict(worker.index, 1.5)
    world.run_for(after_s)
    script = start(world, sharded)
    flush = script.dispatcher.backlog(later=True)
    script.publish(*[message("jobs", n) for n in range(5)])
    seconds_until(world, flush.is_settled)
    assert not flush.undelivered()
    world.crash(script.index)  # some other node has the jobs now
    world.run_for(world.config.resume_s + 10)
    assert (numbers(worker), script.losses) == ([*range(5)], [])


@each_kind_of_scope
@each_moment
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_first_messages_are_reported_if_the_absent_node_is_hidden(sharded, after_s, seed):
    world, worker, peer, _ = site(sharded, seed, 3)
    hire(world, worker)
    world.evict(worker.index, 10)
    world.run_for(after_s)
    script = start(world, sharded)
    flush = script.dispatcher.backlog(later=True)
    script.publish(message("jobs", 1))
    assert after_s + seconds_of_discovery(world, script) < 3.5
    assert not peer.engine.is_visible(worker.node)
    assert script.losses == [worker.endpoint]
    assert flush.undelivered() == {worker.endpoint: 1}
    assert script.engine.names_of(script.losses) == [worker.engine.info.name]
    assert not script.engine.cluster.doubts.keeps_log


@each_kind_of_scope
@pytest.mark.parametrize("after_s", [0.0, 1.0, 5.0])
def test_newcomer_does_not_wait_for_a_killed_process_without_members(sharded, after_s):
    """A child of `multiprocessing.Pool` ends in this way."""
    world, *_ = site(sharded)
    world.crash(4)
    world.run_for(after_s)
    newcomer = start(world, sharded)
    newcomer.publish(message("news", 1))
    assert seconds_of_discovery(world, newcomer) < 0.5
    world.run_for(0.1)
    assert not newcomer.engine.may_miss_members(APP, "news")
    assert newcomer.losses == []


def test_newcomer_waits_for_an_absent_node_in_a_scope_that_no_peer_has():
    world = BehindBroker(1, 2)
    worker = world.slots[1]
    open_scope(worker, sharded=False)
    join(worker, "jobs", "worker", "workers")
    world.run_for(15)
    world.evict(worker.index, 1.5)
    world.run_for(0.9)
    start(world, sharded=False).publish(message("jobs", 1))
    world.run_for(2)
    assert numbers(worker) == [1]


@pytest.mark.parametrize("seed", seeds(2, nightly=4))
def test_scripts_that_start_together_all_learn_of_the_absent_worker(seed):
    world, worker, _ = site(False, seed, 2, weather=replace(CALM, delay_s=0.01))
    hire(world, worker)
    world.evict(worker.index, 1.5)
    for n in range(10):
        start(world, sharded=False).publish(message("jobs", n))
        world.run_for(0.1)
    world.run_for(2)
    assert sorted(numbers(worker)) == [*range(10)]


# ---------------------------------------------------------------- an empty roll


@each_kind_of_scope
@each_moment
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_first_jobs_reach_a_lone_worker_after_its_short_outage(sharded, after_s, seed):
    world, worker = site(sharded, seed, 1)
    hire(world, worker)
    world.evict(worker.index, 1.5)
    world.run_for(after_s)
    script = start(world, sharded)
    for n in range(20):
        script.publish(message("jobs", n))
        world.run_for(0.1)
    world.run_for(1)
    assert (numbers(worker), script.losses) == ([*range(20)], [])


def test_outage_of_the_first_node_does_not_prolong_its_doubt_of_an_empty_roll():
    world = BehindBroker(1, 1)
    engine = world.slots[0].engine
    seconds_until(world, lambda: engine.cluster.doubts.expects_reconnects)
    world.outage(20)
    assert seconds_until(world, lambda: not engine.cluster.doubts.keeps_log) < 3


# ---------------------------------------------------------------- elections


@each_kind_of_scope
@pytest.mark.parametrize(("after_s", "outage_s"), [(0.9, 1.5), (4, 9)])
def test_new_candidate_waits_for_an_absent_leader_with_a_grace_period(sharded, after_s, outage_s):
    world, first, *_ = site(sharded, nodes=2)
    leader = SimulatedCandidate(world, first, APP, 15.0)
    world.run_for(6)
    world.evict(first.index, outage_s)
    world.run_for(after_s)
    newcomer = SimulatedCandidate(world, start(world, sharded), APP, 15.0)
    never_two_leaders(world, [leader, newcomer], 25)
    assert leader.leads


@each_kind_of_scope
def test_new_candidate_succeeds_a_killed_leader_after_the_grace_period(sharded):
    world, first, *_ = site(sharded, nodes=2)
    join(first, "room")
    world.run_for(1)
    world.crash(first.index)
    world.run_for(1)
    newcomer = SimulatedCandidate(world, start(world, sharded), APP, 15.0)
    assert 15 < seconds_until(world, lambda: newcomer.leads) < 20


def candidate_beside_a_hidden_node(world):
    for process in world.slots:
        open_scope(process, sharded=False)
    world.pause(2)
    seconds_until(world, lambda: world.states(0)[2] == world.states(1)[2] == "down")
    return SimulatedCandidate(world, start(world, sharded=False), APP, 15.0)


def test_new_candidate_on_a_mesh_waits_for_a_hidden_node_on_another_host():
    world = OneSeed(1, nodes=3, settle=True)
    newcomer = candidate_beside_a_hidden_node(world)
    assert 15 < seconds_until(world, lambda: newcomer.leads) < 20
