"""Simulated clusters with workers, whose prefetch is 0 unless a test says otherwise."""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

from crdtpubsub._protocol.delivery.jobs.job import Ending
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub.sim import Weather, World
from crdtpubsub.sim.jobs.worker import SimulatedWorker, job_payload
from crdtpubsub.sim.process import Process
from tests.sim.clusters import Mesh

SCOPE: Final = "shop"
CHANNEL: Final = "jobs"
GROUP: Final = "workers"
DELAY_S: Final = 0.005
NEAR: Final = Weather(delay_s=DELAY_S, jitter_s=0.0)


def cluster(
    nodes: int,
    *,
    seed: int = 1,
    sharded: bool = False,
    world_type: type[World] = Mesh,
    weather: Weather = NEAR,
    **options: Any,
) -> World:
    world = world_type(seed, nodes, weather=weather, **options)
    for process in world.slots:
        process.feed(lambda writer: writer.open_scope(SCOPE, sharded=sharded))
    world.run_for(4.0)
    return world


def add_worker(world: World, i: int, prefetch: int | None = 0, **options: Any) -> SimulatedWorker:
    """Subscribe on node `i`, and let the others learn of that."""
    process = world.slots[i]
    client = f"worker-{len(process.request_queues)}"
    worker = SimulatedWorker(
        process, QueueName(SCOPE, CHANNEL, GROUP), client, prefetch=prefetch, **options
    )
    world.run_for(0.1 + 2 * world.network.weather.delay_s)
    return worker


def job(
    name: object, work_s: float = 0.0, size_bytes: int = 0, fails: int = 0, **options: Any
) -> Outgoing:
    return Outgoing(
        SCOPE, CHANNEL, job_payload(str(name), work_s, fails).ljust(size_bytes), **options
    )


def publish(world: World, i: int, *jobs: Outgoing) -> list[Receipt]:
    return world.slots[i].publish(*jobs)


def keep_busy(world: World, i: int, work_s: float) -> None:
    """Let node `i` send the job "long" to the only worker."""
    publish(world, i, job("long", work_s))
    world.run_for(0.1 + 10 * world.network.weather.delay_s)


def names(worker: SimulatedWorker) -> list[str]:
    """Return the names of the jobs that a worker has started, and then of its unread ones."""
    return [run.payload.decode().split()[0] for run in [*worker.runs, *worker.unread]]


def waiting(process: Process) -> int:
    return process.dispatcher.jobs.count_waiting()


def refusals(process: Process) -> int:
    return process.engine.counters["jobs_refused"]


def finished(*workers: SimulatedWorker) -> Counter[int]:
    """Count the finished runs of each job, whose name must be a number."""
    runs = [run for worker in workers for run in worker.runs if run.ending is Ending.FINISHED]
    return Counter([int(run.payload.split()[0]) for run in runs])


def close(world: World, *workers: SimulatedWorker, nodes: Iterable[int] = ()) -> None:
    """Close the nodes of these workers, and further ones, at the same time."""
    for worker in workers:
        worker.stop()
    indexes = [*[worker.process.index for worker in workers], *nodes]
    for i in indexes:
        world.close_node(i)
    world.run_until(lambda: not any(world.slots[i].running for i in indexes), within=10.0)
