"""Random simulations: a seed determines the cluster, link conditions, faults and operations.

`run_world` draws the settings, starts the nodes, and runs two phases:

1. `act` mixes random joins, leaves and publications with faults.
2. `settle` ends the faults, waits until the nodes agree, and runs the final checks.

Up to four *parts* add their own operations to the first phase, and their own checks to the second:
`Listeners` (subscribers), `Work` (queue groups and requests), `Shards` (a sharded scope) and
`JobWork` (workers that take time, fail and close).
"""

from collections.abc import Sequence
from itertools import combinations
from random import Random
from typing import Final

from crdtpubsub._crdt.delta import INVISIBLE, PATTERN, USUAL, Traits
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim.checks import Violation
from crdtpubsub.sim.fault_injector import SIDE, FaultInjector
from crdtpubsub.sim.faults import CutMode, Fault, Weather
from crdtpubsub.sim.jobs.workload import JobWork, has_job_work
from crdtpubsub.sim.listeners import Listeners
from crdtpubsub.sim.shards import Shards
from crdtpubsub.sim.summary import Summary
from crdtpubsub.sim.work import Work
from crdtpubsub.sim.world import World

_OPS_MIN: Final = 200
_FAULTS_MIN: Final = 5
_QUIET_MAX_S: Final = 150.0

# One seed in each period gets a feature. Which remainder selects that seed is arbitrary.
_PART_PERIOD: Final = 6  # one seed adds `Work`, and another adds `Shards`

_Part = Listeners | Work | Shards | JobWork


def _draw_config(rng: Random) -> Config:
    """Draw the settings. The tiny limits let a small cluster reach the code for large ones."""
    mult = rng.choice((1.0, 2.0, 4.0))  # scales the suspicion timeout
    # The same draw also decides about two unrelated limits.
    has_tiny_frames = mult == 2.0  # so nearly every record is split over several frames
    has_tiny_buffers = mult == 1.0  # so publishers have to wait for room
    return Config(
        suspicion_mult=mult,
        suspicion_max_mult=2.0,
        # 10 s is less than the longest partition: nodes are purged, and reconnect.
        forget_after_s=rng.choice((10.0 * mult, 10.0 * mult, 1200.0)),
        slice_births=rng.choice((2, 16, 256)),  # memberships that a node merges in one step
        transfer_births=rng.choice((1, 4, 1500)),  # memberships that it sends in one packet
        push_interval_s=rng.choice((0.005, 0.005, 0.05)),
        sums_births=rng.choice((8, 4096)),  # longer member lists are compared by checksums first
        frame_bytes=128 if has_tiny_frames else 65_536,
        outbox_high_water_bytes=1024 if has_tiny_buffers else 2**20,
        resume_s=rng.choice((3.0, 60.0)),
    )


class _Script(FaultInjector):
    """Mixes user operations with faults, and runs the phases of a simulation.

    The base class injects the faults, and has the names of the `channels` and `clients`. An
    *active* node runs and is not paused. `SIDE` is a second scope, which some nodes open.
    """

    # ---------------------------------------------------------------- what users do

    def operate(self) -> None:
        """Perform one random operation on a random node."""
        world = self.world
        rng = self.rng
        i = self.pick_active()
        channel = rng.choice(self.channels)
        client = rng.choice(self.clients)
        scope = DEFAULT_SCOPE
        side_is_open = self.uses_side_scope and SIDE in world.checks.scopes[world.slots[i].node]
        if side_is_open and rng.random() < 0.3:
            scope = SIDE
        roll = rng.random()
        if roll < 0.45:
            meta, traits = self._draw_membership()
            world.join(
                i,
                channel,
                client,
                meta=meta,
                visible=traits.visible,
                is_pattern=traits.is_pattern,
                scope=scope,
            )
        elif roll < 0.62:
            world.leave(i, channel, client, scope=scope)
        elif roll < 0.78:
            members = world.slots[i].engine.members(scope, channel, include_down=True)
            if members:
                owner, client, *_ = rng.choice(members)
                world.remove(i, channel, owner, client, scope=scope)
        elif roll < 0.84:
            world.del_channel(i, channel, scope=scope)
        elif roll < 0.88:
            world.add_channel(i, channel, scope=scope)
        elif roll < 0.93:  # the client leaves again before the node has pushed its join
            world.join(i, channel, client, scope=scope)
            world.leave(i, channel, client, scope=scope)
        else:
            first = self.published
            self.published += rng.choice((1, 1, 5))
            burst = [Outgoing(scope, channel, b"%d" % n) for n in range(first, self.published)]
            world.slots[i].publish(*burst)
        self.summary.ops += 1

    def _draw_membership(self) -> tuple[bytes | None, Traits]:
        """Return the metadata and the traits of a join."""
        if self.rng.random() >= 0.3:
            return None, USUAL
        meta = self.rng.randbytes(3)
        first_byte, second_byte, _ = meta
        if first_byte < 64:  # a quarter of these members is unlisted, half of them in each way
            return None, INVISIBLE if second_byte < 128 else PATTERN
        return meta, USUAL

    # ---------------------------------------------------------------- phases

    def act(self, ops: int, faults: int, parts: Sequence[_Part]) -> None:
        """Interleave user operations with faults."""
        world = self.world
        rng = self.rng
        for i in range(len(world.slots)):
            self._open_side(i)
        pace_s = rng.choice((0.01, 0.03, 0.06))
        # For each fault, the number of operations after which it is injected.
        ops_before_faults = sorted(rng.randrange(ops) for _ in range(faults))
        world.run_for(rng.choice((0.0, 0.5, 3.0)))
        while self.summary.ops < ops:
            world.run_for(rng.expovariate(1.0 / pace_s))
            while ops_before_faults and ops_before_faults[0] <= self.summary.ops:
                ops_before_faults.pop(0)
                self.fault()
            if self.active():
                self.operate()
                for part in parts:
                    part.operate()
        while self.faults() < _FAULTS_MIN:  # some attempts above may have found no victim
            self.fault()
            world.run_for(0.2)

    def settle(self, listeners: Listeners, workload: Work | None, parts: Sequence[_Part]) -> None:
        """Run the last faults, end all of them, and check the converged cluster."""
        if self.active():
            self.isolate_until_purged(listeners)
        if workload is not None:
            workload.pause_until_hidden()
        self.stop_faults()
        self.summary.converged_after_s = self.world.run_until_quiet(_QUIET_MAX_S)
        # Members also converge through third nodes, but messages need a link. Reconnecting is part
        # of an outage, and between distant nodes it can outlast a short `resume_s`.
        self.world.run_until(self._has_reconnected, within=_QUIET_MAX_S, what="all nodes reconnect")
        for part in parts:
            part.last_round()
        self.world.run_until_idle()
        self.world.checks.final()

    def _has_reconnected(self) -> bool:
        """Return whether all nodes that no cut separates have links to each other."""
        network = self.world.network
        pairs = combinations(self.world.running(), 2)
        return all(network.in_touch(a, b) for a, b in pairs if network.connects(a.index, b.index))

    def isolate_until_purged(self, listeners: Listeners) -> None:
        """Sometimes partition a node for so long that its peers purge it."""
        purge_after_s = self.world.config.forget_after_s
        if purge_after_s <= 10.0 and self.rng.random() < 0.5:
            self.world.partition(self.pick_active(), mode=self.rng.choice(list(CutMode)))
            for _ in range(int(purge_after_s) + 8):
                self.world.run_for(1.0)
                listeners.operate()

    def stop_faults(self) -> None:
        """Stop all faults, and choose a final topology, which may keep some links cut."""
        world = self.world
        rng = self.rng
        world.network.calm()  # no more frames are lost, duplicated or reordered
        for i in sorted(world.intruders):  # the nodes whose endpoint another process has taken
            world.expel(i)
        for process in world.running():
            world.resume(process.index)
        world.unlag()
        world.unthrottle()
        indexes = [p.index for p in world.running()]
        cut: list[tuple[int, int]] = []
        kind = self.summary.topology = rng.choice(("mesh", "mesh", "bridge", "tree"))
        if kind == "bridge":  # two nodes reach each other only through a third
            i, j = rng.sample(indexes, 2)
            cut = [(i, j)]
        elif kind == "tree":  # only the connections of a random spanning tree remain
            order = rng.sample(indexes, len(indexes))
            edges = set()
            for n in range(1, len(order)):  # attach each node to a random earlier one
                parent = rng.choice(order[:n])
                edges.add(tuple(sorted((order[n], parent))))
            cut = [pair for pair in combinations(sorted(indexes), 2) if pair not in edges]
            self._introduce(sorted(edges))
        world.heal()
        for i, j in cut:
            world.cut(i, j, mode=rng.choice(list(CutMode)))
        if cut:
            # Wait until all nodes have noticed: a probe, and the longest suspicion.
            world.run_for(3.0 + 2.0 * world.config.suspicion_max_s(len(indexes)))

    def _introduce(self, edges: list[tuple[int, ...]]) -> None:
        """Heal the network for a while if neighbours in the tree lack each other's address."""
        slots = self.world.slots
        has_strangers = any(  # two neighbours, of which neither dials the other
            slots[j].endpoint not in slots[i].links and slots[i].endpoint not in slots[j].links
            for i, j in edges
        )
        if has_strangers:
            self.world.heal()
            self.world.run_for(10.0)


def run_world(  # noqa: PLR0913  (what `crdtpubsub sim` can choose)
    seed: int,
    *,
    nodes: int | None = None,
    loss: float | None = None,
    until: float | None = None,
    partition: bool = False,
    work: bool = False,
    sharded: bool = False,
    trace: bool = False,
    world_type: type[World] = World,
) -> Summary:
    """Run a random simulation. If it breaks a guarantee, the summary says so; nothing is raised.

    Args:
        seed: the random seed, which determines everything that happens.
        nodes: the number of nodes at the start. None: 4 to 6, chosen by the seed.
        loss: the fraction of frames that is lost. None: chosen by the seed.
        until: run for at least this many simulated seconds.
        partition: always partition the network.
        work: always simulate queue groups and requests, which otherwise every sixth seed does.
        sharded: always simulate a sharded scope, which otherwise every sixth seed does.
        trace: keep a line for each event in `Summary.trace`.
        world_type: a subclass of `World` to run.
    """
    rng = Random(seed)
    config = _draw_config(rng)
    weather = Weather.draw(rng, loss=loss)
    drawn_nodes = rng.randint(4, 6)  # drawn in any case, so that `nodes` shifts no other choice
    ops = rng.randint(_OPS_MIN, _OPS_MIN + 40)
    faults = rng.randint(_FAULTS_MIN, 9)
    summary = Summary(seed, nodes or drawn_nodes)
    switches = {"--partition": partition, "--work": work, "--sharded": sharded}
    summary.replay = _replay_command(seed, nodes, loss, until, switches)
    world: World | None = None
    has_work = work or seed % _PART_PERIOD == 2
    try:
        world = world_type(seed, summary.nodes, weather=weather, config=config, trace=trace)
        script = _Script(world, rng, summary)
        if partition and Fault.PARTITION not in script.kinds:
            script.kinds.append(Fault.PARTITION)
        workload = Work(world, seed) if has_work else None
        shards = Shards(world, seed) if sharded or seed % _PART_PERIOD == 4 else None
        listeners = Listeners(world, seed)
        jobs = JobWork(world, seed) if has_work and has_job_work(seed) else None
        parts = [x for x in (listeners, workload, shards, jobs) if x is not None]
        script.act(ops, faults, parts)
        if partition and Fault.PARTITION not in summary.faults:
            script.fault(Fault.PARTITION)
            world.run_for(config.suspicion_max_s(summary.nodes))
        if until is not None:
            world.run_for(max(0.0, until - world.now))
        script.settle(listeners, workload, parts)
        summary.converged = True
    except Violation as violation:
        summary.failure = f"{violation}\nreplay: {summary.replay}"
    if world is not None:
        summary.steps = world.steps
        summary.lasted_s = world.now
        summary.counters = world.counters()
        summary.digest = world.digest
        summary.trace = world.trace or []
    return summary


def _replay_command(
    seed: int, nodes: int | None, loss: float | None, until: float | None, switches: dict[str, bool]
) -> str:
    options = [
        f"--nodes {nodes}" if nodes else "",
        f"--loss {loss}" if loss is not None else "",
        *[name for name, is_set in switches.items() if is_set],
        f"--until {until:g}" if until is not None else "",
    ]
    return " ".join(["crdtpubsub sim --seed", str(seed), *filter(None, options)])
