"""Seeds that appear, disappear or start to point to another node."""

from crdtpubsub._protocol.engine.events import SeedsChanged
from crdtpubsub.sim import World
from crdtpubsub.sim.process import Process

NAME = "tcp://seed:7400"
NOBODY = "tcp://10.9.9.9:7400"


class Named(World):
    """A world whose only seed is a name that the test resolves."""

    def _seeds(self) -> tuple[str, ...]:
        return (NAME,)

    def lead(self, process: Process) -> None:
        self.listening[NAME] = process


def test_a_new_seed_is_dialled_at_once() -> None:
    world = Named(seed=1, nodes=2)
    world.run_for(5.0)
    assert world.states(0) == {}  # the name leads nowhere
    world.slots[0].feed(SeedsChanged((world.slots[1].endpoint,)))
    world.run_until(lambda: world.states(0) == {1: "alive"}, within=1.0)
    world.run_until(lambda: world.states(1) == {0: "alive"}, within=1.0)


def test_removed_seed_is_dropped_unless_a_peer_lives_there() -> None:
    world = Named(seed=1, nodes=2)
    process, other = world.slots[0], world.slots[1].endpoint
    process.feed(SeedsChanged((other, NOBODY)))
    world.run_until(lambda: world.states(0) == {1: "alive"}, within=5.0)
    assert set(process.links) == {other, NOBODY}
    process.engine.counters["seeds_gone"] = 0
    process.feed(SeedsChanged(()))
    assert set(process.links) == {other}
    assert process.engine.counters["seeds_gone"] == 2
    world.run_for(30.0)
    assert world.states(0) == {1: "alive"}


def test_seed_leads_to_the_successor_of_a_dead_node() -> None:
    """The seed is dialled again although the dead node is still remembered."""
    world = Named(seed=1, nodes=2)
    world.lead(world.slots[0])
    world.run_until(lambda: world.states(1) == {0: "alive"}, within=5.0)
    assert NAME not in world.slots[1].links  # its own address is enough
    del world.listening[NAME]
    world.vanish(0)
    world.run_until(lambda: world.states(1) == {0: "down"}, within=30.0)
    world.restart(0, new_port=True)
    world.lead(world.slots[0])
    world.run_until(lambda: world.states(1).get(0) == "alive", within=10.0)


def test_seed_that_led_to_this_node_is_retried() -> None:
    """A balancer, or a name with several addresses, leads elsewhere the next time."""
    world = Named(seed=1, nodes=2)
    world.lead(world.slots[0])
    world.slots[1].feed(SeedsChanged(()))
    world.run_for(3.0)
    assert world.slots[0].engine.counters["self_dial"] == 1
    world.lead(world.slots[1])
    world.run_until(lambda: world.states(0) == {1: "alive"}, within=40.0)
