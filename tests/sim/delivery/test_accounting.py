"""In a failing cluster, every publication is either received or reported as lost."""

import pytest

from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.faults import Weather
from tests.sim.helpers import seeds


@pytest.mark.parametrize("seed", seeds(2, nightly=6))
def test_sent_is_received_and_reported(seed: int) -> None:
    """Resets with late frames, lost and overtaken ones, a cut each way, a peer that lags."""
    loss = 0.05 * (seed % 3)
    weather = Weather(loss=loss, duplicate=0.02, shuffle=0.02 * (seed % 2))
    world = World(seed=seed, nodes=3, weather=weather)
    world.join(1, "room", "ann")
    world.run_until(lambda: world.members(0, "room") == {"ann@1"}, within=60.0)
    route = world.slots[0].engine.route
    world.run_until(lambda: not route("default", "room").learning, within=60.0)  # or 2 gets some
    rng = world.rng
    for number in range(600):
        world.publish(0, "room", str(number).encode())
        if number % 5:
            world.run_for(rng.choice((0.0, 0.0002, 0.02, 0.1)))
        if number % 25 == 20:
            world.reset(0, 1, late_s=rng.choice((0.0, 0.3, 2.0)))
        if number % 150 == 70:
            world.cut(*rng.sample((0, 1), 2), one_way=True)
            world.later(1.0, world.heal)
        if number % 200 == 110:
            world.lag(0, 1)
            world.later(1.0, world.unlag)
    world.heal()
    world.network.calm()
    world.run_until_quiet()
    world.run_for(3.0)
    publisher, receiver = world.slots[0], world.slots[1]
    sent, received = publisher.publications, receiver.engine.counters["publications_received"]
    assert sent.publications > 50
    assert received == len(receiver.delivered) == len(set(receiver.delivered))
    lost = receiver.gaps.get(publisher.node, 0)
    # Only the small outboxes of the simulator lose messages.
    assert sent.publications + sent.unsent == received + lost
    assert lost <= sent.unknown + sent.unsent
    assert sent.resent > 0


@pytest.mark.parametrize("fate", ["visible", "hidden", "killed"])
def test_flush_fails_if_a_job_is_dropped_for_a_node_with_unknown_groups(fate):
    """A local group has got the job. The publisher never learns the name of node 1's group."""
    world = World(1, 3, config=Config(resume_s=12.0))
    publisher = world.slots[0]
    for i, group in enumerate(("ship", "pack")):
        world.open_scope(i, "shop", sharded=True)
        world.join(i, "jobs", group=group, scope="shop")
    world.run_for(5.0)
    if fate == "killed":
        world.crash(1)
    else:
        world.cut(1, 0 if fate == "visible" else {0, 2}, mode=CutMode.BREAK)
    world.publish(0, "jobs", b"job", scope="shop")
    backlog = publisher.dispatcher.backlog(later=False)
    assert not backlog.is_settled()

    world.run_for(13.0)
    assert world.received(0) == [("jobs", b"job")]
    assert backlog.is_settled()
    assert backlog.undelivered() == ({} if fate == "killed" else {world.slots[1].node: 1})
    assert bool(publisher.losses) == (fate == "visible")
