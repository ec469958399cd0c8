"""A simulated world with one sharded scope."""

from crdtpubsub._protocol.engine.sharding.state import ShardedState
from crdtpubsub.sim import World
from crdtpubsub.sim.process import Process

CHAT = "chat"


def state(process: Process) -> ShardedState:
    """Return the sharded scope of a node."""
    (found,) = process.engine.replication.sharded.values()
    return found


def sharded_world(seed: int, nodes: int, full: int = 0, watchers=()) -> World:
    """Return a world whose last `full` nodes hold all members. No follow of a watcher expires."""
    world = World(seed, nodes=nodes, settle=True)
    for i in watchers:
        world.slots[i].is_observed = lambda _scope, _channel: True
    for i, process in enumerate(world.slots):
        process.feed(lambda writer, i=i: writer.open_scope(CHAT, sharded=i < nodes - full))
    world.run_for(2.0)
    return world


def join(world: World, i: int, channel: str, client: str) -> None:
    world.slots[i].feed(lambda writer: writer.join(CHAT, channel, client))


def leave(world: World, i: int, channel: str, client: str) -> None:
    process = world.slots[i]
    process.feed(lambda writer: writer.leave(CHAT, channel, client))


def follow(world: World, i: int, channel: str = "room") -> None:
    world.slots[i].feed(lambda writer: writer.follow(CHAT, channel))
