"""A simulated cluster whose links are so slow that a few messages form a backlog."""

from crdtpubsub._protocol.delivery.buffers.window import WINDOW_MIN_BYTES
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub.config import Config
from crdtpubsub.sim import Weather, World
from tests.sim.helpers import roomy
from tests.sim.subscribers import subscribe

APP = "app"
ROUND_TRIP_S = 0.1
BACKLOG_S = 4.0
MODES = {"full": (), "sharded": (0, 1, 2), "sharded asker": (0,), "sharded peer": (1,)}
"""The sharded nodes of the scope `APP`."""
NO_GOSSIP = Config(gossip_interval_s=600)
"""With gossip, a third node carries the changes past a backlog."""


def slow_world(mode="full", seed=1, world_type=World, config=NO_GOSSIP):
    """Return three nodes whose links carry 32 KiB in a round trip."""
    weather = Weather(delay_s=ROUND_TRIP_S / 2, jitter_s=0.0)
    world = world_type(seed, 3, settle=True, weather=weather, config=config)
    for i, process in enumerate(world.slots):
        roomy(process)
        for link in process.sender.links.values():
            link.outbox.window.bytes = link.outbox.window.bytes_max = WINDOW_MIN_BYTES
        world.join(i, f"bulk{i}")
        if mode == "full":
            world.open_scope(i, APP)
        else:  # unchecked: the journal does not know the numbers that a sharded node skips
            process.feed(lambda writer, i=i: writer.open_scope(APP, sharded=i in MODES[mode]))
    world.run_for(1.0)
    subscribe(world, 0, "first", "ann", scope=APP)
    world.run_for(2.0)
    return world


def flood(world, pairs, seconds=BACKLOG_S):
    for sender, receiver in pairs:
        count = round(seconds / ROUND_TRIP_S * WINDOW_MIN_BYTES / 8000)
        message = Outgoing("default", f"bulk{receiver}", bytes(8000))
        for _ in range(count):
            world.slots[sender].publish(message)
