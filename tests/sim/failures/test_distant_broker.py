"""A node that is far from the broker reconnects slowly, and is no more likely to be hidden."""

import pytest

from tests.sim.distant_broker import DistantBrokerWorld
from tests.sim.helpers import numbers, seeds
from tests.sim.sites import join, message, open_scope, seconds_until

NEAR_S = 0.001
FAR_S = 0.3

each_site = pytest.mark.parametrize(
    "round_trips_s",
    [[FAR_S] * 3, [FAR_S, NEAR_S], [FAR_S, NEAR_S, NEAR_S, NEAR_S]],
    ids=["three far", "far and near", "far and three near"],
)


def site(seed, round_trips_s):
    """Return a settled world, and its nodes. Each has a member in the room."""
    world = DistantBrokerWorld(seed, round_trips_s)
    for process in world.slots:
        open_scope(process, sharded=False)
        join(process, "room")
    world.run_for(20 + world.rng.random())
    for process in world.slots:
        process.changes.clear()
    return world, *world.slots


def assert_nothing_is_lost_or_hidden(world, publisher, seconds=16):
    for number in range(seconds):
        publisher.publish(message("room", number))
        world.run_for(1)
    world.run_for(2)
    for process in world.slots:
        assert numbers(process) == [*range(seconds)]
        assert not [change for change in process.changes if change.left]


@each_site
def test_idle_nodes_suspect_no_peer(round_trips_s):
    world, *processes = site(1, round_trips_s)
    for _ in range(300):
        world.run_for(0.2)
        assert not any(process.engine.cluster.unhealthy() for process in processes)
    assert not any(process.notes for process in processes)


@each_site
@pytest.mark.parametrize("outage_s", [0.0, 1.5])
@pytest.mark.parametrize("seed", seeds(1, nightly=2))
def test_members_outlast_a_short_outage_of_a_distant_node(round_trips_s, outage_s, seed):
    world, distant, other, *_ = site(seed, round_trips_s)
    world.evict(distant.index, outage_s)
    assert_nothing_is_lost_or_hidden(world, other)


@pytest.mark.parametrize("seed", seeds(1, nightly=2))
@pytest.mark.parametrize(
    ("round_trips_s", "earliest_s", "latest_s"),
    [
        ([FAR_S] * 4, 7.0, 9.0),
        ([FAR_S, NEAR_S, NEAR_S, NEAR_S], 6.5, 8.0),
        ([NEAR_S, FAR_S, FAR_S, FAR_S], 2.3, 4.0),
        ([NEAR_S] * 4, 2.3, 3.0),
    ],
    ids=["all far", "it alone is far", "it alone is near", "all near"],
)
def test_killed_process_is_hidden_after_its_reconnect_time(
    round_trips_s, earliest_s, latest_s, seed
):
    world, killed, *others = site(seed, round_trips_s)
    world.crash(killed.index)

    def states():
        return {world.states(other.index)[killed.index] for other in others}

    first_s = seconds_until(world, lambda: "down" in states())
    last_s = first_s + seconds_until(world, lambda: states() == {"down"})
    assert earliest_s <= first_s <= last_s <= latest_s


def run_script_with_a_job(world, script):
    seconds_until(world, lambda: script.engine.brokered.connected)
    open_scope(script, sharded=False)
    script.publish(message("jobs", 7))
    seconds_until(world, lambda: script.engine.brokered.has_roll)
    doubts = script.engine.cluster.doubts
    seconds_until(world, lambda: not (doubts.awaited() or doubts.expects_reconnects))  # as `close`
    world.run_for(1)


@pytest.mark.parametrize("after_s", [0.1, 1.0, 3.0])
@pytest.mark.parametrize("broker_restarts", [False, True], ids=["own outage", "restart"])
def test_near_script_waits_for_a_distant_worker_that_a_peer_still_lists(broker_restarts, after_s):
    world, worker, _near = site(1, [FAR_S, NEAR_S])
    join(worker, "jobs", "worker", "workers")
    world.run_for(2)
    if broker_restarts:
        world.outage(0.0)
    world.evict(worker.index, 1.5)
    world.run_for(after_s)
    script = world.add_node_at(NEAR_S)
    run_script_with_a_job(world, script)
    world.close_node(script.index)
    world.run_for(10)
    assert (numbers(worker), script.losses) == ([7], [])
