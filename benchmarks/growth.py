"""How does cost grow with the nodes, and what does it cost to catch up after a pause?

Setup     Real processes on loopback, in a full mesh. `nodes`: each has one member of one channel.
          `heal`: two nodes; 1 % of the memberships change while one is stopped (SIGSTOP, until it
          is marked down), and then it continues.
Measures  Bytes sent, as the transports count them, and CPU time of all processes and threads: per
          idle second and node, per join and per publish (1,000 of each, for all nodes together).
          `heal`: bytes sent by both nodes and seconds until their views are equal.
Excludes  Starting and meeting; what an idle cluster would have cost meanwhile (subtracted).
Compares  `heal` with what the same number of changes cost when they are pushed over a live link,
          and with what the whole set cost when it was first sent.
Run       python -m benchmarks.growth
          python -m benchmarks.growth --sharded 10 100    # see `growth_sharded.py`
Prints    A JSON line a case.
"""

import asyncio
import os
import signal
from argparse import Namespace
from collections.abc import Iterator, Sequence
from time import monotonic, process_time, sleep
from typing import Any

from benchmarks.growth_sharded import HELD, held, spread
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe
from benchmarks.harness.progress import PROGRESS, steps
from benchmarks.harness.waits import counted, linked
from crdtpubsub import Node
from crdtpubsub.names import DEFAULT_SCOPE

CLIENTS = 1000
WRITES = 1000
LONG_S = 300.0
SETTLED_S = 3.0
"""Time for traffic to end after cluster formation or a large change."""
IDLE_AFTER_S = 12.0
"""Nodes may still gossip about cluster formation for this long."""

Row = tuple[str, dict[str, Any]]
"""A case, and its numbers."""


async def grower(pipe: Pipe, seeds: list[str], nodes: int) -> None:
    """Run a node that executes commands and reports its resource use."""
    async with Node("tcp://127.0.0.1:*", seeds=seeds) as node:
        await node.client("me").join("all")
        pipe.send((node.endpoint, os.getpid()))
        await linked(node, nodes - 1, 60.0)
        await node.wait_for("all", nodes, timeout=60)
        pipe.send("met")
        while (reply := await pipe.receive_async(LONG_S)) is not None:
            what, number = reply
            await _do(node, what, number)
            pipe.send(
                {
                    "at": monotonic(),
                    "cpu_s": process_time(),
                    "bytes": node.stats().counters["transport_bytes_out"],
                }
            )


async def _do(node: Node, what: str, number: Any) -> None:
    if what == "hold":  # straight into the set: making them is not the question
        await asyncio.to_thread(_hold, node, number)
    elif what == "join":
        client = node.client(f"writer-{number}")
        for n in range(WRITES):
            await client.join(f"new-{number}-{n:04}", wait=False)
    elif what == "publish":
        for n in range(WRITES):
            await node.publish("all", n)
    elif what == "joined":
        await counted(node, f"new-{number}-{WRITES - 1:04}", lambda n: n == 1, LONG_S)
    elif what == "held":
        await counted(node, _channel(number // CLIENTS - 1), lambda n: n == CLIENTS, LONG_S)
        while sum(node.count(name) for name in node.channels("held-")) < number:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    elif what == "change":
        await _change(node, number)
    elif what == "changed":
        await counted(node, f"changed-{number}", lambda n: n == 1, LONG_S)
    elif what == "alone":
        async with asyncio.timeout(60.0):
            while any(peer.state != "down" for peer in node.peers()):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    elif what == "agree":
        await node.converged(timeout=LONG_S)


def _hold(node: Node, memberships: int) -> None:
    core = node._runtime.core  # noqa: SLF001
    for number in range(memberships // CLIENTS):
        with core.lock:
            mine = core.engine.member_set(DEFAULT_SCOPE)
            for n in range(CLIENTS):
                mine.join(_channel(number), f"client-{n:06}")


async def _change(node: Node, number: int) -> None:
    """Add `number` memberships; the last one is in a channel that signals completion."""
    client = node.client(f"changer-{monotonic()}")
    for n in range(number - 1):
        await client.join(f"change-{number}-{n:06}", wait=False)
    await client.join(f"changed-{number}", wait=False)


def _channel(number: int) -> str:
    return f"held-{number:06}"


class Cluster:
    """A connected cluster of `grower` processes."""

    def __init__(self, children: Children, nodes: int) -> None:
        first = children.start(grower, [], nodes)
        endpoint, pid = first.receive()
        self.all: list[Child] = [first]
        self.all += [children.start(grower, [endpoint], nodes) for _ in range(nodes - 1)]
        self.pids = [pid] + [child.receive()[1] for child in self.all[1:]]
        for child in self.all:
            child.receive()

    def cost(self) -> dict[str, float]:
        """Return the total resource use of all nodes so far."""
        reply = [child.ask(("say", 0)) for child in self.all]
        return {
            "bytes": sum(row["bytes"] for row in reply),
            "cpu_s": sum(row["cpu_s"] for row in reply),
            "at": monotonic(),
        }

    def idle(self, seconds: float) -> dict[str, float]:
        """Return the cost of one idle second, summed over all nodes."""
        before = self.cost()
        sleep(seconds)
        after = self.cost()
        took_s = after["at"] - before["at"]
        return {key: (after[key] - before[key]) / took_s for key in ("bytes", "cpu_s")}

    def written(self, what: str, number: int, idle: dict[str, float]) -> dict[str, float]:
        """The cost of one write, for all nodes together, without what idling costs."""
        before = self.cost()
        self.all[0].ask((what, number), LONG_S)
        for child in self.all[1:] if what == "join" else ():
            child.ask(("joined", number), LONG_S)
        sleep(min(0.5, SETTLED_S))  # acknowledgements
        after = self.cost()
        took_s = after["at"] - before["at"]
        return {
            key: (after[key] - before[key] - idle[key] * took_s) / WRITES
            for key in ("bytes", "cpu_s")
        }


def _each(**costs: dict[str, float]) -> dict[str, float]:
    """Return the bytes and CPU time of each kind of operation."""
    return {
        key: value
        for what, cost in costs.items()
        for key, value in (
            (f"{what}_bytes", round(cost["bytes"], 1)),
            (f"{what}_cpu_us", round(cost["cpu_s"] * 1e6, 1)),
        )
    }


def against_nodes(sizes: Sequence[int], seconds: float) -> Iterator[Row]:
    """2 to 50 real processes."""
    for nodes in steps(sizes, "{} nodes"):
        with Children() as children:
            cluster = Cluster(children, nodes)
            sleep(min(IDLE_AFTER_S, 4 * seconds))
            idle = cluster.idle(seconds)
            join = cluster.written("join", 0, idle)
            publish = cluster.written("publish", 0, idle)
        row = {
            "nodes": nodes,
            "idle_bytes_per_s_node": round(idle["bytes"] / nodes, 1),
            "idle_bytes_per_s_link": round(idle["bytes"] / nodes / (nodes - 1), 1),
            "idle_cpu_percent_node": round(idle["cpu_s"] / nodes * 100, 3),
            **_each(join=join, publish=publish),
        }
        yield f"nodes {nodes}", row


def heal(memberships: int) -> Row:
    """1 % changes on one side of a cut; bytes until both are equal again."""
    changes = memberships // 100
    with Children() as children:
        cluster = Cluster(children, 2)
        a, b = cluster.all
        before = cluster.cost()
        a.ask(("hold", memberships), LONG_S)
        b.ask(("held", memberships), LONG_S)
        whole = cluster.cost()["bytes"] - before["bytes"]
        idle = cluster.idle(SETTLED_S)["bytes"]
        before = cluster.cost()
        a.ask(("change", changes + 1), LONG_S)
        b.ask(("changed", changes + 1), LONG_S)
        sleep(1.0)
        after = cluster.cost()
        pushed = after["bytes"] - before["bytes"] - idle * (after["at"] - before["at"])
        before = cluster.cost()
        os.kill(cluster.pids[1], signal.SIGSTOP)
        try:
            a.ask(("alone", 0), LONG_S)
            a.ask(("change", changes), LONG_S)
        finally:
            os.kill(cluster.pids[1], signal.SIGCONT)
        start = monotonic()
        b.ask(("changed", changes), LONG_S)
        a.ask(("agree", 0), LONG_S)
        took_s = monotonic() - start
        after = cluster.cost()
        healed = after["bytes"] - before["bytes"] - idle * took_s
    row = {
        "memberships": memberships,
        "changes": changes,
        "heal_s": round(took_s, 2),
        "heal_bytes": round(healed),
        "pushed_bytes": round(pushed),
        "whole_bytes": round(whole),
        "ratio_to_pushed": round(healed / pushed, 2),
        "ratio_to_whole": round(healed / whole, 4),
    }
    return f"heal of {memberships}", row


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="*", default=[2, 10, 50])
    cli.add_argument("--heal", type=int, default=1_000_000, help="memberships; 0: not")
    cli.add_argument("--idle-s", type=float, default=5.0)
    text = "only compare full and sharded scopes, among that many simulated nodes"
    cli.add_argument("--sharded", type=int, nargs="+", help=text)
    for case, row in measure(cli.parse_args()):
        emit("growth", case, **row)
    return 0


def measure(args: Namespace) -> Iterator[Row]:
    """Run the selected cases."""
    if args.sharded:
        yield from held([size for size in HELD if size[0] in args.sharded])
        yield from spread(args.sharded)
        return
    yield from against_nodes(args.nodes, args.idle_s)
    if args.heal:
        with PROGRESS.step("heal"):
            yield heal(args.heal)


if __name__ == "__main__":
    run_command(main)
