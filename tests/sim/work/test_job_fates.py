"""What becomes of jobs when nodes end, pause or lose each other: one scenario for each rule."""

from collections import Counter

import pytest

from crdtpubsub import Config, NoMembersError, QueueFullError, UnreachableError
from crdtpubsub._protocol.delivery.jobs.job import Ending
from crdtpubsub._protocol.delivery.jobs.post import entry_for
from crdtpubsub._protocol.delivery.jobs.table import RETRY_DELAY_S
from crdtpubsub._protocol.wire.messages import Demand, QueueName
from crdtpubsub.sim import Weather
from crdtpubsub.sim.jobs.worker import SimulatedWorker
from tests.sim.clusters import Mesh
from tests.sim.helpers import nightly
from tests.sim.prefetching import (
    CHANNEL,
    GROUP,
    SCOPE,
    add_worker,
    close,
    cluster,
    finished,
    job,
    names,
    publish,
)
from tests.sim.sites import seconds_until
from tests.sim.worlds.broker import BrokerWorld

PUBLISHER, WORKER, OTHER = range(3)
BRIEF = Config(resume_s=5.0)

each_prefetch = pytest.mark.parametrize("prefetch", [None, 0])
each_medium = pytest.mark.parametrize("world_type", [Mesh, BrokerWorld])


def backlog(world, count=20, work_s=0.5, **options):
    publish(world, PUBLISHER, *[job(number, work_s, **options) for number in range(count)])
    world.run_for(0.3)


def restart_worker(world, i, prefetch):
    world.restart(i)
    world.slots[i].feed(lambda writer: writer.open_scope(SCOPE))
    return add_worker(world, i, prefetch)


def counted(world, i, *counters):
    return [world.slots[i].engine.counters[name] for name in counters]


@each_medium
@each_prefetch
@pytest.mark.parametrize("is_killed", [False, True])
def test_rolling_restart_after_the_publishers_end_loses_no_job(is_killed, prefetch, world_type):
    world = cluster(3, world_type=world_type, config=BRIEF)
    workers = [add_worker(world, i, prefetch) for i in (WORKER, OTHER)]
    backlog(world, work_s=2.0)
    if is_killed:
        world.crash(PUBLISHER)
    else:
        close(world, nodes=[PUBLISHER])
    for worker in [*workers]:
        close(world, worker)
        workers.append(restart_worker(world, worker.process.index, prefetch))
        world.run_for(1.0)
    world.run_for(40.0)
    assert sorted(finished(*workers)) == [*range(20)]
    assert min(len(worker.runs) for worker in workers[2:]) >= 5


@each_prefetch
def test_worker_that_is_killed_after_the_publishers_exit_loses_no_job(prefetch):
    world = cluster(3)
    workers = [add_worker(world, i, prefetch) for i in (WORKER, OTHER)]
    backlog(world)
    close(world, nodes=[PUBLISHER])
    world.crash(WORKER)
    world.run_for(15.0)
    assert sorted(finished(*workers)) == [*range(20)]


@each_prefetch
def test_jobs_outlast_the_close_of_all_nodes_on_their_disks(prefetch):
    world = cluster(3)
    old = [add_worker(world, i, prefetch) for i in (WORKER, OTHER)]
    backlog(world)
    close(world, *old, nodes=[PUBLISHER])
    new = [restart_worker(world, i, prefetch) for i in range(3)]
    world.run_for(15.0)
    assert finished(*old, *new) == Counter(range(20))
    assert [disk.jobs for disk in world.disks.values()] == [{}] * 3


@pytest.mark.parametrize("other", ["service", "command", "closing node"])
def test_commands_and_closing_nodes_never_adopt(other):
    world = cluster(2)
    if other == "command":
        world.slots[1].engine.cluster.become_observer()
    backlog(world, queue=GROUP)
    close(world, nodes=[PUBLISHER, 1] if other == "closing node" else [PUBLISHER])
    saved = {job_id for disk in world.disks.values() for job_id in disk.jobs}
    (adopted,) = counted(world, 1, "jobs_adopted")
    assert (adopted, len(saved)) == ((20, 0) if other == "service" else (0, 20))


@each_medium
@each_prefetch
@pytest.mark.parametrize("paused", [PUBLISHER, WORKER])
@pytest.mark.parametrize("frames_first", [False, *nightly(True)])
def test_paused_node_counts_no_failures_and_adopts_nothing(
    frames_first, paused, prefetch, world_type
):
    world = cluster(3, world_type=world_type, config=BRIEF)
    workers = [add_worker(world, i, prefetch) for i in (WORKER, OTHER)]
    backlog(world)
    world.pause(paused)
    world.run_for(4 * BRIEF.resume_s)
    world.resume(paused, frames_first=frames_first)
    world.run_for(15.0)
    assert counted(world, paused, "jobs_failed", "jobs_adopted") == [0, 0]
    assert sorted(finished(*workers)) == [*range(20)]


@each_prefetch
def test_nodes_without_their_broker_repeat_nothing(prefetch):
    world = cluster(3, world_type=BrokerWorld, config=BRIEF)
    workers = [add_worker(world, i, prefetch) for i in (WORKER, OTHER)]
    backlog(world)
    world.outage(4 * BRIEF.resume_s)
    world.run_for(4 * BRIEF.resume_s + 20.0)
    assert finished(*workers) == Counter(range(20))
    assert [counted(world, i, "jobs_failed", "jobs_adopted") for i in range(3)] == [[0, 0]] * 3


def test_keeper_that_its_owner_had_forgotten_repeats_no_finished_job():
    config = Config(resume_s=5.0, forget_after_s=80.0)
    world = cluster(2, config=config)
    first = add_worker(world, PUBLISHER)
    backlog(world, count=4)
    world.pause(WORKER)
    world.run_for(2 * config.forget_after_s)
    world.resume(WORKER)
    world.run_for(15.0)
    world.crash(PUBLISHER)
    second = add_worker(world, WORKER)
    world.run_for(15.0)
    assert finished(first, second) == Counter(range(4))


def test_job_that_arrives_after_its_owners_end_is_adopted():
    world = cluster(2)
    worker = add_worker(world, WORKER, prefetch=None)
    publish(world, PUBLISHER, job("late", fails=1))
    world.crash(PUBLISHER)  # the worker's node notices that before the frame arrives
    world.run_for(10.0)
    assert [run.ending for run in worker.runs] == [Ending.FAILED, Ending.FINISHED]


@each_medium
@pytest.mark.parametrize("earlier_jobs", [0, 1])
def test_job_on_its_way_to_a_node_that_closes_is_not_redelivered(earlier_jobs, world_type):
    world = cluster(2, world_type=world_type)
    leaver = add_worker(world, WORKER, prefetch=None)
    backlog(world, earlier_jobs, work_s=0.0)
    publish(world, PUBLISHER, job("late"))
    close(world, leaver)
    successor = add_worker(world, PUBLISHER, prefetch=None)
    world.run_for(5.0)
    assert [(run.redelivered, run.job.failures) for run in successor.runs] == [(False, 0)]


def test_unread_job_of_a_closed_worker_expires():
    world = cluster(2)
    leaver = add_worker(world, WORKER, prefetch=None)
    publish(world, PUBLISHER, job("long", 9.0), job("stale", max_age_ms=2000), job("kept"))
    world.run_for(0.1)
    leaver.close()
    world.run_for(4.0)
    assert counted(world, PUBLISHER, "expired") == [1]
    assert names(leaver) == ["long", "kept"]


def test_third_failure_gives_a_job_up_and_the_second_delays_it():
    world = cluster(2)
    worker = add_worker(world, WORKER, prefetch=None)
    publish(world, PUBLISHER, job("poison", fails=3))
    world.run_for(RETRY_DELAY_S + 5.0)
    starts_s = [run.started_at - worker.runs[0].started_at for run in worker.runs]
    assert starts_s == pytest.approx([0.0, 0.0, RETRY_DELAY_S], abs=0.2)
    assert [run.redelivered for run in worker.runs] == [False, True, True]
    assert [cause for _, cause in world.slots[PUBLISHER].given_up] == ["jobs_failed"]


@each_prefetch
def test_job_that_has_failed_twice_runs_under_a_steady_backlog(prefetch):
    world = cluster(2)
    worker = add_worker(world, WORKER, prefetch)
    publish(world, PUBLISHER, job("twice", fails=2))
    world.run_for(1)
    backlog(world, count=5, work_s=1)
    for number in range(int(RETRY_DELAY_S) + 10):
        publish(world, PUBLISHER, job(number, 1))
        world.run_for(1)
    assert names(worker).count("twice") == 3
    world.run_for(10)
    assert not world.slots[PUBLISHER].dispatcher.jobs.table.jobs


def test_unread_jobs_move_from_behind_a_long_one():
    world = cluster(3)
    stuck = add_worker(world, WORKER, prefetch=None)
    publish(world, PUBLISHER, job("long", 60.0))
    backlog(world, work_s=0.01)
    idle = add_worker(world, OTHER, prefetch=None)
    world.run_for(2.0)
    assert (names(stuck), finished(idle)) == (["long"], Counter(range(20)))
    assert not any(run.redelivered for run in idle.runs)


def test_withdrawn_job_does_not_run_after_its_publisher_is_killed():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    publish(world, PUBLISHER, job("long", 2.0))
    ticket = world.slots[PUBLISHER].confirm(job("late"), 1.0)
    while not ticket.ready:
        world.run_for(0.001)
    world.crash(PUBLISHER)
    world.run_for(10.0)
    assert ticket.groups[GROUP].refused
    assert names(worker) == ["long"]


def test_publisher_at_its_limit_is_refused_and_loses_no_job():
    world = cluster(2, config=Config(jobs_bytes_max=2**20))
    worker = add_worker(world, WORKER)
    accepted = 0
    with pytest.raises(QueueFullError):  # noqa: PT012
        for number in range(100):
            publish(world, PUBLISHER, job(number, 0.01, size_bytes=50_000))
            accepted += 1
    world.run_for(5.0)
    assert finished(worker) == Counter(range(accepted))


def test_no_loan_is_placed_ahead_of_the_end_of_a_refusal():
    """Its borrower would drop that loan unreported, as one that the refusal had covered."""
    queue = QueueName(SCOPE, "jobs", GROUP)
    assert entry_for(Demand(queue, "ann", ends_refusal=True), 0.0).job_queue == queue
    assert entry_for(Demand(queue, "ann", jobs=1), 0.0).job_queue is None


def test_refusal_of_a_job_that_has_ended_meanwhile_strands_no_later_one():
    world = cluster(2)
    ann = add_worker(world, WORKER, prefetch=None, max_pending=1)
    publish(world, PUBLISHER, job("running", 1.0))
    world.run_for(0.1)
    publish(world, PUBLISHER, job("unread"), job("refused"), job("later"))
    jobs = world.slots[PUBLISHER].dispatcher.jobs
    world.run_until(lambda: len(jobs.table.jobs) == 4, within=1.0)
    jobs.table.remove([[*jobs.table.jobs.values()][2]])
    world.run_for(3.0)
    assert names(ann) == ["running", "unread", "later"]


@pytest.mark.parametrize("closes_first", [False, True])
def test_job_that_is_lent_to_a_second_client_of_its_node_outlives_the_first(closes_first):
    """The job stays in the first client's queue, from which its owner would never recall it."""
    world = cluster(2)
    ann = add_worker(world, WORKER, prefetch=None)
    publish(world, PUBLISHER, job("long", 60.0), job("misplaced"))
    world.run_for(0.3)
    jobs = world.slots[PUBLISHER].dispatcher.jobs
    jobs.lender.balance.recall = lambda *_, **__: None
    bob = add_worker(world, WORKER, prefetch=None)
    if closes_first:
        ann.close()
    world.run_for(0.3)
    _, misplaced = jobs.table.jobs.values()
    jobs.lender.lend(jobs.table.queue(misplaced.queue).workers[bob.member], [misplaced])
    world.run_for(1.0)
    if not closes_first:
        ann.close()
    world.run_for(1.0)
    assert names(bob) == ["misplaced"]


def test_loan_that_overtakes_the_backup_of_a_former_keeper_leaves_no_copy():
    world = cluster(3, sharded=True)
    publisher = world.slots[0]
    first, second = publisher.engine.cluster.peers
    keeper = world.slots[world.number(first)]
    worker = add_worker(world, keeper.index, prefetch=None)
    world.pause(keeper.index)
    publish(world, 0, job("a", queue=GROUP))
    (owned,) = publisher.dispatcher.jobs.table.jobs.values()
    world.run_until(lambda: owned.keeper and owned.keeper.node == first, within=1.0)
    world.run_until(lambda: owned.keeper and owned.keeper.node == second, within=20.0)
    world.resume(keeper.index)
    world.run_for(10.0)
    assert names(worker) == ["a"]
    assert [x.dispatcher.jobs.keeper.by_owner for x in world.slots] == [{}, {}, {}]


def confirm_beside_a_group_without_workers(group, *, is_excluded):
    """Confirm a job for a channel whose only member is excluded, or leaves meanwhile."""
    world = cluster(2)
    publisher, home = world.slots
    add_worker(world, WORKER).close()
    home.feed(lambda writer: writer.join(SCOPE, CHANNEL, "only", group))
    world.run_for(3.0)
    ticket = publisher.confirm(job("a", exclude=(home.node, "only") if is_excluded else None), 5.0)
    if not is_excluded:
        home.feed(lambda writer: writer.leave(SCOPE, CHANNEL, "only"))
    world.run_until(lambda: ticket.ready, within=6.0)
    worker = add_worker(world, WORKER)
    world.run_for(3.0)
    return ticket.receipt(list), names(worker)


def test_confirmed_job_that_is_kept_after_the_only_member_has_left_is_reported_as_kept():
    receipt, started = confirm_beside_a_group_without_workers("", is_excluded=False)
    with pytest.raises(UnreachableError, match="kept for queue group 'workers'") as raised:
        receipt.check()
    assert not isinstance(raised.value, NoMembersError)
    assert started == ["a"]


@pytest.mark.parametrize("leaves_after_s", [0.05, 0.1, 0.13])
def test_overlapping_recalls_keep_to_the_prefetch_of_an_idle_worker(leaves_after_s):
    """A distant worker leaves during a recall, and returns all its jobs during the next one."""
    world = cluster(2, weather=Weather(delay_s=0.15))
    busy = add_worker(world, WORKER, None)
    publish(world, PUBLISHER, *[job(number, 2.0) for number in range(20)])
    idle = [
        SimulatedWorker(world.slots[PUBLISHER], busy.queue, name, prefetch=0) for name in "abcd"
    ]
    queue = world.slots[PUBLISHER].dispatcher.jobs.table.queues[busy.queue]
    seconds_until(world, lambda: any(x.is_recalled for x in queue.listed))
    world.run_for(leaves_after_s)
    busy.close()
    for _ in range(100):
        world.run_for(0.01)
        assert max(len(worker.unread) for worker in idle) == 0
    world.run_for(15.0)
    assert sorted(finished(busy, *idle)) == [*range(20)]
