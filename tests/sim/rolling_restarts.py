"""Random worlds without faults, in which no message is lost and `on_gap` is never called."""

from random import Random

from crdtpubsub.sim.listeners import Listeners
from tests.sim.clusters import Mesh


def run_rolling_restarts(seed: int) -> None:
    """Restart nodes in turn, closed or killed. Each publishes at once, and owes that to all."""
    rng = Random(seed)
    world = Mesh(seed, nodes=rng.randint(2, 6))
    listeners = Listeners(world, seed)
    for process in world.slots:
        listeners.subscribe(process)
    for i in rng.sample(range(len(world.slots)), len(world.slots)):
        for _ in range(20):
            world.run_for(rng.expovariate(20.0))
            listeners.operate()
        rng.choice((world.goodbye, world.crash))(i)
        world.run_for(rng.choice((0.01, 0.3, 4.0)))
        world.restart(i, new_port=rng.random() < 0.5)
        listeners.subscribe(world.slots[i], promised=True)
        for _ in range(24):  # throughout the handshakes
            listeners.publish(world.slots[i], 1)
            world.run_for(0.0006)
    world.run_for(1.0)
    listeners.last_round()
    assert [process.index for process in world.processes if process.gaps_at] == [], f"seed {seed}"
