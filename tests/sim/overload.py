"""Random worlds whose only faults are slow nodes, shared CPU limits and pauses of all nodes."""

from random import Random

from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.cpu import IDLE_CORES

NEAR_DELAYS_S = (0.0003, 0.002, 0.02)
DELAYS_S = (*NEAR_DELAYS_S, 0.15)


def deaths(world: World) -> int:
    """Count how often any node marked a peer as down, including peers that recovered."""
    hidden = sum(len(world.checks.hidden[p.node]) for p in world.running())
    return hidden + world.counters().get("returned", 0)


def pause_all(world: World, nodes: list[int], seconds: float) -> None:
    for i in nodes:
        world.pause(i)
    world.run_for(seconds)
    for i in nodes:
        world.resume(i, frames_first=world.rng.random() < 0.5)


def storm(seed: int, nodes: int = 30) -> None:
    """Nodes that share twice their idle CPU time pause once for 4 s."""
    world = World(seed, nodes=nodes, settle=True)
    for i in range(nodes):
        world.join(i, "room")
    world.run_until_quiet()
    world.throttle(range(nodes), 2 * nodes * IDLE_CORES)
    world.run_for(3.0)
    pause_all(world, list(range(nodes)), 4.0)
    world.run_until_idle(within=15.0)
    assert deaths(world) == 0


def overloaded_world(seed, nodes=None, idle_within_s=30.0, delays_s=DELAYS_S):
    """No node is ever hidden, and the traffic returns to idle although the limits stay."""
    rng = Random(seed)
    nodes = nodes or rng.choice((2, 3, 5, 8, 12, 20))
    weather = Weather(delay_s=rng.choice(delays_s), jitter_s=0.002)
    world = World(seed, nodes=nodes, weather=weather, settle=rng.random() < 0.7)
    order = rng.sample(range(nodes), nodes)
    while order:  # each node has a limit of its own, shares one, or has none
        size = rng.choice((1, 1, rng.randint(1, len(order))))
        group, order = order[:size], order[size:]
        if rng.random() < 0.8:
            world.throttle(group, size * IDLE_CORES * rng.choice((2.0, 3.0, 10.0)))
    for i in range(nodes):
        world.join(i, "room")
    for _ in range(rng.randint(1, 3)):
        world.run_for(rng.uniform(1.0, 4.0))
        everybody, roll = list(range(len(world.slots))), rng.random()
        if roll < 0.35:
            pause_all(world, everybody, rng.choice((1.0, 4.0, 30.0)))
        elif roll < 0.6:
            pause_all(world, rng.sample(everybody, rng.randint(1, nodes)), rng.uniform(0.2, 1.5))
        elif roll < 0.8:
            world.join(world.add_node(), "room")
        else:  # a burst of work for all
            for number in range(rng.randint(5, 40)):
                world.publish(rng.choice(everybody), "room", b"%f %d" % (world.now, number))
    world.run_until_quiet()
    world.run_until_idle(within=idle_within_s)
    assert deaths(world) == 0, f"overloaded_world({seed}) hid a running node"
    world.checks.final()
