"""Checks that waiting jobs make progress once the faults have stopped, and that nothing polls."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from crdtpubsub._protocol.delivery.prefetch.pool import Pool
from crdtpubsub.sim.prefetch.worker import SimulatedWorker
from crdtpubsub.sim.process import Process
from crdtpubsub.sim.world import World

_STEP_S: Final = 0.25
_STALL_MAX_S: Final = 3.0  # an offer lapses within 1 s and two round trips, and a new one follows
_WORK_MAX_S: Final = 300.0
_QUIET_S: Final = 2.0


def run_until_served(world: World, workers: Sequence[SimulatedWorker]) -> None:
    """Run until no reachable worker may take a waiting job. Fail if a free one gets none."""
    began_at = world.now
    # Since when a worker has idled beside a job for it, by the number of its jobs so far.
    idle_since: dict[tuple[SimulatedWorker, int], float] = {}
    while wanted := [*_wanted_workers(world, workers)]:
        idle_before = idle_since
        idle_since = {}
        for publisher, worker in wanted:
            if worker.is_idle:
                key = worker, len(worker.deliveries)
                since = idle_since[key] = idle_before.get(key, world.now)
                if world.now - since > _STALL_MAX_S:
                    world.checks.fail(
                        f"a job of node {publisher.index} waits, although {worker.client} on "
                        f"node {worker.process.index} is free"
                    )
        if world.now - began_at > _WORK_MAX_S:
            world.checks.fail(f"jobs still wait after {_WORK_MAX_S:g} s")
        world.run_for(_STEP_S)


def check_handed_over(world: World, workers: Sequence[SimulatedWorker], flushing: Process) -> None:
    for publisher, worker in _wanted_workers(world, workers):
        if publisher is flushing:
            world.checks.fail(f"node {flushing.index} flushes, but keeps a job for {worker.client}")


def _wanted_workers(
    world: World, workers: Sequence[SimulatedWorker]
) -> Iterator[tuple[Process, SimulatedWorker]]:
    """Yield each publisher with the reachable workers that may take the next job of a pool."""
    members = [worker for worker in workers if worker.is_member]
    for publisher in world.running():
        for pools in publisher.dispatcher.waiting.pools.values():
            for pool in pools.values():
                for worker in _takers_of_next_job(publisher, pool, members):
                    there = worker.process
                    if there is publisher or world.network.in_touch(publisher, there):
                        yield publisher, worker


def _takers_of_next_job(
    publisher: Process, pool: Pool, members: Sequence[SimulatedWorker]
) -> list[SimulatedWorker]:
    visible = [x for x in members if publisher.engine.is_visible(x.process.node)]
    in_pool = [x for x in visible if pool.name.group in ("", x.group)]
    for job in pool.jobs:
        if takers := [x for x in in_pool if x.member not in job.excluded]:
            return takers
    return []


def messages_sent(world: World) -> int:
    """Count the messages of all kinds that have left a node, including demands and offers."""
    return sum(
        process.publications.stream(peer.node).sent_max
        for process in world.running()
        for peer in world.running()
    )


def check_no_polling(world: World) -> None:
    """Fail unless the nodes soon stop sending messages."""
    for _ in range(10):
        sent_before = messages_sent(world)
        world.run_for(_QUIET_S)
        if messages_sent(world) == sent_before:
            return
    world.checks.fail("nodes keep sending demands or offers")
