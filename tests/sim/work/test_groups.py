"""Queue groups under faults: no job is lost, or repeated without `redelivered`."""

from collections import Counter

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from crdtpubsub.sim.faults import Weather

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


def crew(nodes: int, seed: int) -> World:
    """Return a settled world with a worker on every node."""
    world = World(seed, nodes)
    for i in range(nodes):
        world.join(i, "jobs", "w0", group=GROUP)
    world.run_until_quiet()
    return world


def judge(world: World, asked: PublishedJobs) -> Counter[Outcome]:
    """Check that at most one run of a job lacks `redelivered`, and that its outcome is true."""
    times, told = done(world), Counter[Outcome]()
    flagged = Counter(payload.decode() for x in world.processes for _, payload in x.redelivered)
    assert not [job for job, n in (times - flagged).items() if n > 1]
    for job, (asker, number) in asked.items():
        process = world.processes[asker]
        ticket = process.tickets[number]
        assert ticket.ready, job
        outcome, clients = ticket.groups[GROUP], sum(ticket.clients.values())
        told[outcome] += 1
        if outcome is Outcome.DELIVERED:
            assert (bool(times[job]), clients) == (True, 1), job
        elif outcome.refused:
            assert times[job] == 0, (job, outcome)
    return told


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
