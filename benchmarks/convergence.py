"""How long, and how many bytes, until all replicas agree? Simulated, with one real point.

Setup     The simulator runs the real engine and codec, with the default settings. Each node has ten
          members in one channel. At the same moment, every node adds a member and removes another.
          A frame takes 0.5 to 1 ms. The faults are:
          `broken connections`  a tenth of all connections break while the changes are in flight.
          `partition`           the changes happen while two halves are apart, for 30 to 35 s.
          `loss`                `--loss` percent of all frames vanish. This is simulated only: TCP
                                never drops a frame of a live connection.
Measures  From the changes, or from the end of the partition, until every node lists exactly the
          right members: the time, and the bytes that a node sends, probes and gossip included.
Excludes  The headers of ZeroMQ, TCP and IP. In the simulator, computing takes no time.
Compares  The case without loss on `--real` processes, over TCP on loopback.
Run       python -m benchmarks.convergence --nodes 5 10 --loss 0 10 --real 5
Prints    For each case, the median and the longest time of the repeats, and the median bytes.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import permutations
from math import ceil
from random import Random
from statistics import median
from time import monotonic, sleep
from typing import Final, NamedTuple

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import RECEIVE_S, Children, Pipe
from benchmarks.harness.progress import PROGRESS, steps
from benchmarks.harness.simulated import MET_S, QUIET_AFTER_S, Crowd
from benchmarks.harness.waits import linked, listed
from crdtpubsub import Node
from crdtpubsub.sim.faults import CutMode, Weather

CHANNEL: Final = "room"
MEMBERS_EACH: Final = 10
PARTITION_S: Final = (30.0, 35.0)
BROKEN_SHARE: Final = 0.1
IN_FLIGHT_S: Final = 0.0002
"""This long after the changes, their frames have left, and none has arrived."""
REST_S: Final = (1.0, 2.0)
"""Before each change. Random lengths let the changes meet the nodes' timers in any phase."""
GIVE_UP_S: Final = 300.0
LEAD_S: Final = 0.02
"""Real processes learn the moment of the change this long before it."""


class Sample(NamedTuple):
    took_s: float
    bytes_per_node: float


def members_of(node: int, changes: int) -> list[str]:
    """Return the clients of a node after that many changes, oldest first."""
    return [f"user-{node:03}-{number:03}" for number in range(changes, changes + MEMBERS_EACH)]


class Simulation:
    """A simulated cluster, whose replicas agree before and after each measurement."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.world = Crowd(seed, nodes=nodes)
        self._nodes = range(nodes)
        self._rng = Random(seed)
        self._changes = 0
        self.world.run_until(self.world.met, within=MET_S)
        for node in self._nodes:
            for client in members_of(node, 0):
                self.world.join(node, CHANNEL, client)
        self.world.run_for(QUIET_AFTER_S)

    def with_loss(self, percent: float) -> Sample:
        self._rest()
        self.world.network.weather = Weather(loss=percent / 100)
        sample = self._measure(self._change)
        self.world.network.calm()
        return sample

    def with_broken_connections(self) -> Sample:
        self._rest()
        connections = list(permutations(self._nodes, 2))
        broken = self._rng.sample(connections, ceil(BROKEN_SHARE * len(connections)))

        def change_and_break() -> None:
            self._change()
            self.world.run_for(IN_FLIGHT_S)
            for source, target in broken:
                self.world.reset(source, target)

        return self._measure(change_and_break)

    def after_partition(self) -> Sample:
        self._rest()
        half_s = self._rng.uniform(*PARTITION_S) / 2
        self.world.partition(self._nodes[::2], mode=CutMode.BREAK)
        self.world.run_for(half_s)
        self._change()
        self.world.run_for(half_s)
        return self._measure(self.world.heal)

    def _rest(self) -> None:
        self.world.run_until(self.world.met, within=MET_S)
        self.world.run_for(self._rng.uniform(*REST_S))

    def _change(self) -> None:
        self._changes += 1
        for node in self._nodes:
            self.world.join(node, CHANNEL, members_of(node, self._changes)[-1])
            self.world.leave(node, CHANNEL, members_of(node, self._changes - 1)[0])

    def _measure(self, event: Callable[[], None]) -> Sample:
        """Cause the event, and run until all nodes list the right members."""
        world = self.world
        began_at = world.now
        bytes_before = world.sent_bytes
        event()
        right = {f"{x}@{node}" for node in self._nodes for x in members_of(node, self._changes)}

        def is_wrong(node: int) -> bool:
            return world.members(node, CHANNEL) != right

        # A node that was right can be wrong again, if it has hidden a peer meanwhile.
        while wrong := [*filter(is_wrong, self._nodes)]:
            for node in wrong:
                while is_wrong(node):
                    if world.now - began_at > GIVE_UP_S:
                        raise TimeoutError(f"no agreement within {GIVE_UP_S:g} simulated seconds")
                    world.run_for(max(0.000_05, (world.now - began_at) / 100))  # exact to 1 %
        return Sample(world.now - began_at, (world.sent_bytes - bytes_before) / len(self._nodes))


async def replica(pipe: Pipe, index: int, nodes: int, seeds: list[str]) -> None:
    """Answer "bytes" with the bytes sent, and the moment of a change with that of agreement."""

    def right(changes: int) -> set[str]:
        return {client for each in range(nodes) for client in members_of(each, changes)}

    async with Node("tcp://127.0.0.1:*", seeds=seeds) as node:
        pipe.send(node.endpoint)
        clients = [node.client(name) for name in members_of(index, 0)]
        for client in clients:
            await client.join(CHANNEL, wait=False)
        await linked(node, nodes - 1)
        await listed(node, CHANNEL, right(0), RECEIVE_S)
        pipe.send("ready")
        changes = 0
        while (order := await pipe.receive_async()) is not None:
            if order == "bytes":
                pipe.send(node.stats().counters["transport_bytes_out"])
                continue
            changes += 1
            clients.append(node.client(members_of(index, changes)[-1]))
            expected = right(changes)
            await asyncio.sleep(order - monotonic())
            await clients[-1].join(CHANNEL, wait=False)
            await clients.pop(0).leave(CHANNEL)
            await listed(node, CHANNEL, expected, RECEIVE_S)
            pipe.send(monotonic())


def on_real_processes(nodes: int, repeat: int, settle_s: float) -> list[Sample]:
    samples = []
    with Children() as children:
        replicas = []
        seeds: list[str] = []
        for index in range(nodes):
            replicas.append(children.start(replica, index, nodes, seeds[:1]))
            seeds.append(replicas[-1].receive())
        for each in replicas:
            each.receive()
        sleep(settle_s)  # gossip about the new cluster would add bytes
        for _ in steps(range(repeat), "run"):
            sleep(REST_S[0])
            bytes_before = sum(each.ask("bytes") for each in replicas)
            change_at = monotonic() + LEAD_S
            for each in replicas:
                each.send(change_at)
            agreed_at = max(each.receive() for each in replicas)
            sent = sum(each.ask("bytes") for each in replicas) - bytes_before
            samples.append(Sample(agreed_at - change_at, sent / nodes))
    return samples


def loss_label(percent: float) -> str:
    return f"{percent:g}% loss, simulated only" if percent else "0% loss"


def report(case: str, system: str, samples: Sequence[Sample]) -> None:
    took_ms = [1000 * sample.took_s for sample in samples]
    emit(
        "convergence",
        case,
        system=system,
        p50_ms=round(median(took_ms), 2),
        max_ms=round(max(took_ms), 2),
        sent_bytes_node=round(median(sample.bytes_per_node for sample in samples)),
        samples=len(samples),
    )


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="*", default=[5, 10, 20, 40])
    cli.add_argument("--loss", type=float, nargs="*", default=[0, 1, 10], help="in percent")
    cli.add_argument("--real", type=int, default=10, help="the number of real processes; 0: none")
    cli.add_argument("--repeat", type=int, default=5)
    cli.add_argument("--settle-s", type=float, default=QUIET_AFTER_S, help="for real processes")
    cli.add_argument("--seed", type=int, default=1)
    args = cli.parse_args()
    if any(nodes < 2 for nodes in args.nodes):
        cli.error(f"--nodes must be at least 2, got {min(args.nodes)}")
    if args.real and args.real < 2:
        cli.error(f"--real must be 0 or at least 2, got {args.real}")
    if not all(0 <= percent < 100 for percent in args.loss):
        cli.error(f"--loss must be at least 0 and below 100, got {args.loss}")
    if args.repeat < 1:
        cli.error(f"--repeat must be at least 1, got {args.repeat}")
    for nodes in steps(args.nodes, "{} simulated nodes"):
        simulation = Simulation(nodes, args.seed)
        cases = {loss_label(x): partial(simulation.with_loss, x) for x in args.loss}
        cases["broken connections"] = partial(simulation.with_broken_connections)
        cases["partition"] = partial(simulation.after_partition)
        for case in steps(cases):
            samples = [cases[case]() for _ in steps(range(args.repeat), "run")]
            report(f"{nodes} nodes, {case}", "simulated", samples)
    if args.real:
        with PROGRESS.step(f"{args.real} real processes"):
            samples = on_real_processes(args.real, args.repeat, args.settle_s)
        report(f"{args.real} nodes, 0% loss", "real", samples)


if __name__ == "__main__":
    run_command(main)
