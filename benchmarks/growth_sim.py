"""Growth on simulated time: more nodes than a machine has cores for, and half-hour partitions.

The production engine and codec run, so byte counts are real. Time is simulated, so the results
say nothing about CPU use or latency on a real network.
"""

from collections.abc import Sequence
from time import process_time
from typing import Any, ClassVar, Final

from benchmarks.harness.progress import steps
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId
from crdtpubsub.sim import World
from crdtpubsub.sim.checks import Checks
from crdtpubsub.sim.process import Process, SimulatedLink

QUIET_AFTER_S: Final = 12.0
"""Nodes may still gossip about cluster formation for this long."""
IDLE_S: Final = 10.0
JOINS: Final = 20
MET_S: Final = 120.0

CUTS: Final = {
    "cut of 15 min": (15.0, Config()),
    "cut of 30 min": (30.0, Config()),
    "cut of 30 min, remembered for an hour": (30.0, Config(forget_after_s=3600.0)),
}
"""Minutes, and the configuration: by default a down node is purged after 20 min."""


class Counting(World):
    """A world that counts the bytes of its frames."""

    sent_bytes = 0
    outbox_bytes_max = Config().outbox_bytes_max  # repairs after an overflow would be counted

    def send(self, link: SimulatedLink, data: bytes) -> None:
        self.sent_bytes += len(data)
        super().send(link, data)

    def met(self) -> bool:
        """Return whether every node sees all other nodes as alive."""
        others = len(self.slots) - 1
        return all(
            sum(str(peer.state) == "alive" for peer in process.engine.peers()) >= others
            for process in self.slots
        )


class Trusting(Checks):
    """Skips the checks after each step, which are expensive with a thousand nodes."""

    def after(self, *_: object, **__: object) -> None:
        """See `Checks`."""


class Crowd(Counting):
    """A world without checks after each step."""

    checked_by = Trusting
    process_type: ClassVar[type[Process]] = Process

    def _create(self, index: int, node: NodeId, **options: Any) -> Process:
        process = self.process_type(self, index, node, **options)
        # That check visits every peer after each step: a third of the CPU time with 20 nodes.
        process.engine.check_caches = lambda: None  # type: ignore[method-assign]
        return process


def against_simulated_nodes(sizes: Sequence[int]) -> list[tuple[str, dict[str, Any]]]:
    """Measure the cost of formation, idling and joins for each cluster size."""
    rows = []
    for nodes in steps(sizes, "{} simulated nodes"):
        cpu_at = process_time()
        world = Crowd(1, nodes=nodes)
        formed_s = world.run_until(world.met, within=MET_S, what="all met")
        formed_bytes = world.sent_bytes
        world.run_for(QUIET_AFTER_S)
        before = world.sent_bytes
        world.run_for(IDLE_S)
        idle_per_s = (world.sent_bytes - before) / IDLE_S
        before, at = world.sent_bytes, world.now
        for n in range(JOINS):
            world.join(0, f"channel-{n:05}", f"client-{n:06}")
            world.run_for(0.05)
        world.run_for(1.0)
        joined = world.sent_bytes - before - idle_per_s * (world.now - at)
        seen = {len(world.members(i, f"channel-{JOINS - 1:05}")) for i in range(nodes)}
        rows.append(
            (
                f"simulated nodes {nodes}",
                {
                    "simulated_nodes": nodes,
                    "formed_s": round(formed_s, 2),
                    "formed_bytes_node": round(formed_bytes / nodes),
                    "idle_bytes_per_s_node": round(idle_per_s / nodes, 1),
                    "idle_bytes_per_s_link": round(idle_per_s / nodes / (nodes - 1), 2),
                    "join_bytes": round(joined / JOINS, 1),
                    "join_bytes_link": round(joined / JOINS / (nodes - 1), 2),
                    "seen_by_all": seen == {1},
                    "took_cpu_s": round(process_time() - cpu_at, 1),
                },
            )
        )
    return rows


def cut(name: str, memberships: int) -> tuple[str, dict[str, Any]]:
    """Two halves apart for long, 1 % changed meanwhile: memberships sent until all are equal."""
    minutes, config = CUTS[name]
    nodes = 4
    each = memberships // nodes
    world = Counting(2, nodes=nodes, config=config, settle=True)
    for i in range(nodes):
        for n in range(each):
            world.join(i, f"room-{n % 10}", f"client-{n:06}")
    world.run_until_quiet()
    whole_bytes = world.sent_bytes
    world.run_for(IDLE_S)
    idle_per_s = (world.sent_bytes - whole_bytes) / IDLE_S
    world.partition((0, 1))
    world.run_for(minutes * 60.0)
    changes = memberships // 100
    for n in range(changes):
        world.join(n % nodes, f"changed-{n % 10}", f"client-{n:06}")
    world.run_for(5.0)
    before, moved, at = world.sent_bytes, _moved(world), world.now
    world.heal()
    healed_s = world.run_until_quiet(within=600.0)
    world.run_for(5.0)
    across = changes * 2  # each change is news to the two nodes on the other side
    return (
        name,
        {
            "memberships": each * nodes,
            "changes": changes,
            "resent": max(0, _moved(world) - moved - across),
            "heal_s": round(healed_s, 2),
            "heal_bytes": round(world.sent_bytes - before - idle_per_s * (world.now - at)),
            "whole_bytes": whole_bytes,
        },
    )


def _moved(world: World) -> int:
    """Memberships that came in deltas, as the receivers count them."""
    return sum(process.entries_in for process in world.processes)
