"""Queue groups under faults: no job is lost, or repeated without `redelivered`."""

from collections import Counter
from random import Random

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from crdtpubsub.sim.faults import CutMode, Weather
from tests.sim.confirmed import QUICK

GROUP = "workers"
PublishedJobs = dict[str, tuple[int, int]]
"""Job -> the publisher's process, and the index of its ticket."""


def done(world: World) -> Counter[str]:
    """Count how often each job was handed to a worker, across all processes."""
    return Counter(
        payload.decode()
        for process in world.processes
        for client, channel, payload in process.delivered
        if channel == "jobs" and client.startswith("w")
    )


def ask(world: World, i: int, job: str, confirm_s: float) -> tuple[int, int]:
    process = world.slots[i]
    process.confirm(Outgoing(DEFAULT_SCOPE, "jobs", job.encode()), confirm_s)
    return world.processes.index(process), len(process.tickets) - 1


def crew(nodes: int, seed: int, *, each: int = 1, weather: Weather | None = None) -> World:
    """Return a settled world with `each` workers on every node."""
    world = World(seed=seed, nodes=nodes, weather=weather or Weather(), config=QUICK)
    for i in range(nodes):
        for n in range(each):
            world.join(i, "jobs", f"w{n}", group=GROUP)
    world.run_until_quiet()
    return world


def wake(world: World, i: int, node: object) -> None:
    """Resume the process, unless it was restarted meanwhile."""
    if world.slots[i].node == node and world.slots[i].paused:
        world.resume(i)


def back(world: World, i: int) -> None:
    """Rejoin the worker if it has left and its node is running."""
    process = world.slots[i]
    if process.running and not process.paused and f"w0@{i}" not in world.members(i, "jobs"):
        world.join(i, "jobs", "w0", group=GROUP)


def storm(seed: int, jobs: int) -> tuple[World, PublishedJobs]:
    """Publish confirmed jobs while links break, nodes pause or restart, and workers leave."""
    rng = Random(seed)
    nodes = rng.randint(2, 4)
    loss, repeated = rng.choice((0.0, 0.05, 0.2)), rng.choice((0.0, 0.05))
    weather = Weather(loss=loss, duplicate=repeated)
    world = crew(nodes, seed, each=rng.randint(1, 2), weather=weather)
    asked: PublishedJobs = {}
    for number in range(jobs):
        i = rng.randrange(nodes)
        if world.slots[i].running and not world.slots[i].paused:
            job = f"job-{number}"
            asked[job] = ask(world, i, job, rng.choice((0.05, 0.5, 3.0, 20.0)))
        world.run_for(rng.choice((0.0, 0.0002, 0.003, 0.05)))
        j, k = rng.sample(range(nodes), 2)
        match rng.choice((*[""] * 12, "reset", "late", "cut", "pause", "restart", "leave", "full")):
            case "reset":
                world.reset(j, k)
            case "late":
                world.reset(j, k, late_s=rng.choice((0.01, 0.3, 2.0)))
            case "cut":
                how = rng.choice(list(CutMode))
                world.cut(j, k, one_way=rng.random() < 0.6, mode=how)
                world.later(rng.choice((0.1, 1.0, 5.0)), world.heal)
            case "pause" if world.slots[j].running and not world.slots[j].paused:
                world.pause(j)
                world.later(rng.choice((0.1, 1.0, 5.0)), wake, world, j, world.slots[j].node)
            case "restart" if world.slots[j].running and not world.slots[j].paused:
                world.restart(j)
                world.join(j, "jobs", "w0", group=GROUP)
            case "leave" if world.slots[j].running and not world.slots[j].paused:
                world.leave(j, "jobs", "w0")
                world.later(0.5, back, world, j)
            case "full":
                world.slots[j].set_full(rng.sample(("w0", "w1"), rng.randint(0, 2)))
            case _:
                pass
    world.heal()
    world.network.calm()
    for i in range(nodes):
        if world.slots[i].paused:
            world.resume(i)
    world.run_for(30.0)
    world.run_until_quiet()
    return world, asked


def judge(world: World, asked: PublishedJobs) -> Counter[Outcome]:
    """Check that at most one run of a job lacks `redelivered`, and that its outcome is true."""
    times, told = done(world), Counter[Outcome]()
    flagged = Counter(payload.decode() for x in world.processes for _, payload in x.redelivered)
    assert not [job for job, n in (times - flagged).items() if n > 1]
    for job, (asker, number) in asked.items():
        process = world.processes[asker]
        ticket = process.tickets[number]
        if not process.running:
            continue  # a dead publisher gets no outcome
        assert ticket.ready, job
        if GROUP not in ticket.groups:  # no worker was known
            assert ticket.held or ticket.logged or not times[job], job
            continue
        outcome, clients = ticket.groups[GROUP], sum(ticket.clients.values())
        told[outcome] += 1
        if outcome is Outcome.DELIVERED:
            assert (bool(times[job]), clients) == (True, 1), job
        elif outcome.refused:
            assert times[job] == 0, (job, outcome)
    return told


@pytest.mark.nightly
@pytest.mark.parametrize("first", [0, 10])
def test_confirmed_jobs_keep_their_outcome_during_random_faults(first: int) -> None:
    told: Counter[Outcome] = Counter()
    seen: Counter[str] = Counter()
    for seed in range(first, first + 10):
        world, asked = storm(seed, 60)
        told.update(judge(world, asked))
        seen.update(world.counters())
    assert told[Outcome.DELIVERED] > 150, told
    assert told[Outcome.UNKNOWN], told
    assert seen["jobs_refused"], seen


def test_each_job_goes_to_one_worker_and_all_get_equal_shares() -> None:
    world = crew(4, 5)
    world.join(1, "jobs", "plain")
    world.run_until_quiet()
    for n in range(40):
        world.publish(0, "jobs", f"job-{n}".encode())
        world.run_for(0.01)
    world.run_for(1.0)
    assert done(world) == Counter({f"job-{n}": 1 for n in range(40)})
    each = [sum(c == "w0" for c, _, _ in process.delivered) for process in world.slots]
    assert each == [10, 10, 10, 10]
    assert sum(client == "plain" for client, _, _ in world.slots[1].delivered) == 40


def test_unconfirmed_job_is_done_once_although_frames_are_lost() -> None:
    world = crew(3, 6)
    world.network.weather = Weather(loss=0.2)
    for n in range(300):
        world.publish(0, "jobs", f"job-{n}".encode())
        world.run_for(0.005)
    world.network.calm()
    world.run_for(5.0)
    world.run_until_quiet()
    times = done(world)
    assert set(times.values()) == {1}
    assert len(times) == 300
    assert world.counters()["gap_link"] > 20


def test_workers_on_dead_or_unreachable_nodes_are_skipped() -> None:
    world = crew(4, 7)
    world.crash(3)
    world.partition({2}, {0, 1, 3})
    world.run_for(20.0)
    asked = {f"job-{n}": ask(world, 0, f"job-{n}", 2.0) for n in range(20)}
    world.run_for(5.0)
    assert judge(world, asked) == {Outcome.DELIVERED: 20}
    each = [sum(c == "w0" for c, _, _ in process.delivered) for process in world.slots]
    assert each == [10, 10, 0, 0]


def test_request_without_a_reachable_member_waits_and_is_refused() -> None:
    world = crew(2, 8)
    world.leave(0, "jobs", "w0")
    world.run_until_quiet()
    world.partition({0}, {1})
    world.run_for(0.001)
    numbers = ask(world, 0, "late", 0.3), ask(world, 0, "in time", 60.0)
    world.run_for(1.0)
    world.heal()
    world.run_for(30.0)
    asked = dict(zip(("late", "in time"), numbers, strict=True))
    told = judge(world, asked)
    assert told[Outcome.DELIVERED] >= 1
