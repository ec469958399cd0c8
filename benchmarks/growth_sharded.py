"""The cost of remote members to a node, in a full and in a sharded scope.

`held`: one node stores the state of all others in the engine's own tables. `spread`: the nodes of
a simulated cluster join channels, with the same frames and bytes as in production.
"""

from collections.abc import Iterator, Sequence
from random import Random
from time import process_time
from typing import Any, Final

from benchmarks.harness.processes import Children, Pipe, rss_bytes
from benchmarks.harness.progress import steps
from benchmarks.harness.simulated import Crowd
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._crdt.marks import mark_of, pack_marks
from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.sharding.interests import Interests
from crdtpubsub._protocol.wire.messages import Marks
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId

HELD: Final = (
    (10, 10_000, 100_000),
    (100, 100_000, 1_000_000),
    (1000, 1_000_000, 10_000_000),
)
"""Nodes, channels and memberships."""

FULL_MAX: Final = 1_000_000
"""Above this many memberships, the cost of a full scope is extrapolated."""

FULL_NODES_MAX: Final = 100
"""Above this many nodes, the traffic of a full scope is extrapolated."""

LOOKED_UP: Final = 2000
SCOPE: Final = "chat"
JOINS: Final = 50
SPREAD_S: Final = 5.0


def _node(number: int) -> NodeId:
    return NodeId(f"{number + 1:032x}")


async def _hold_full(pipe: Pipe, nodes: int, channels: int, memberships: int) -> None:
    rng, members = Random(1), MemberSet(_node(0))
    names = [f"channel:{number:07}" for number in range(channels)]
    before, each = rss_bytes(), memberships // nodes
    cpu_s = 0.0
    for number in range(1, nodes):
        entries: dict[str, dict[str, int]] = {}
        for seq in range(1, each + 1):
            entries.setdefault(rng.choice(names), {})[f"client-{number}-{seq}"] = seq
        members.add_owner(_node(number))
        began_s = process_time()
        members.merge(Delta(_node(number), (1, each + 1), entries))
        cpu_s += process_time() - began_s
    pipe.send({"bytes": rss_bytes() - before, "cpu_s": cpu_s, "look_up_us": 0.0})


async def _hold_marks(pipe: Pipe, nodes: int, channels: int, memberships: int) -> None:
    rng, each = Random(1), memberships // nodes
    known = Interests(Config().owner_members_max, lambda *_: None)
    packed = [
        pack_marks({mark_of(f"channel:{rng.randrange(channels):07}") for _ in range(each)})
        for _ in range(min(nodes - 1, 20))  # some of them several times, which weighs the same
    ]
    before, began_s = rss_bytes(), process_time()
    for number in range(1, nodes):
        known.meet(_node(number))
        known.take(_node(number), Marks(SCOPE, 0, 2, packed[number % len(packed)]))
        while known.busy:
            known.work()
    taken_s, held_bytes = process_time() - began_s, rss_bytes() - before
    marks = [mark_of(f"channel:{rng.randrange(channels):07}") for _ in range(LOOKED_UP)]
    began_s = process_time()
    for mark in marks:
        known.owners(mark)
    look_up_us = (process_time() - began_s) / LOOKED_UP * 1e6
    pipe.send({"bytes": held_bytes, "cpu_s": taken_s, "look_up_us": look_up_us})


def held(sizes: Sequence[tuple[int, int, int]]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Memory and CPU of one node for the members of all others."""
    for nodes, channels, memberships in steps(sizes, "memory"):
        part = min(1.0, FULL_MAX / memberships)
        with Children() as children:
            size = nodes, channels, int(memberships * part)
            full = children.start(_hold_full, *size).receive(600.0)
            marks = children.start(_hold_marks, nodes, channels, memberships).receive(600.0)
        row = {
            "memberships_elsewhere": memberships,
            "nodes": nodes,
            "channels": channels,
            "full_mb": round(full["bytes"] / part / 1e6, 1),
            "sharded_mb": round(marks["bytes"] / 1e6, 1),
            "full_cpu_s": round(full["cpu_s"] / part, 2),
            "sharded_cpu_s": round(marks["cpu_s"], 2),
            "look_up_us": round(marks["look_up_us"], 1),
            "full_calculated": part < 1.0,
        }
        yield f"{memberships:,} memberships on {nodes:,} nodes", row


def spread(sizes: Sequence[int]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the cost of the first client of a node in a channel, and of the second."""
    for nodes in steps(sizes, "{} simulated nodes"):
        simulated = min(nodes, FULL_NODES_MAX)
        scale = (nodes - 1) / (simulated - 1)  # a join in a full scope goes to every peer
        row: dict[str, Any] = {"spread_nodes": nodes, "full_calculated": simulated < nodes}
        for key, cost in _join_costs(simulated, sharded=False).items():
            row[f"full_{key}"] = round(cost * scale, 2)
        for key, cost in _join_costs(nodes, sharded=True).items():
            row[f"sharded_{key}"] = round(cost, 2)
        yield f"{nodes} simulated nodes", row


def _join_costs(nodes: int, *, sharded: bool) -> dict[str, float]:
    """Return the frames, bytes and CPU time of all nodes for one join, minus the idle cost."""
    world = Crowd(1, nodes=nodes)
    world.run_until(world.met, within=120.0, what="all met")
    for process in world.slots:
        process.feed(lambda writer: writer.open_scope(SCOPE, sharded=sharded))
    world.run_for(SPREAD_S)
    idle = _spent(world)
    world.run_for(SPREAD_S)
    idle = [after - before for before, after in zip(idle, _spent(world), strict=True)]
    costs: dict[str, float] = {}
    for client in ("first", "second"):
        before = _spent(world)
        for process in world.slots:
            rows = [(f"channel {n}", f"{client} {process.index}") for n in range(JOINS)]
            process.feed(lambda writer: writer.join_many(SCOPE, rows))  # noqa: B023
        world.run_for(SPREAD_S)
        spent = [n - m - i for m, n, i in zip(before, _spent(world), idle, strict=True)]
        for unit, cost in zip(("frames", "bytes", "cpu_us"), spent, strict=True):
            costs[f"{client}_{unit}_join"] = max(0, cost) / (nodes * JOINS)
    return costs


def _spent(world: Crowd) -> list[float]:
    """Return the frames and bytes that all nodes have sent, and their CPU time in microseconds."""
    frames = sum(process.frames_sent for process in world.slots)
    return [frames, world.sent_bytes, process_time() * 1e6]
