"""An owner returns after other nodes have adopted its jobs."""

from collections import Counter

import pytest
from msgspec.structs import replace

from crdtpubsub import Config
from crdtpubsub._protocol.wire.messages import (
    AdoptionReport,
    Loans,
    Reclaim,
)
from crdtpubsub.sim import CutMode, Weather
from tests.sim.clusters import Mesh
from tests.sim.helpers import nightly, slow
from tests.sim.prefetching import (
    add_worker,
    close,
    cluster,
    finished,
    job,
    publish,
)
from tests.sim.worlds.broker import BrokerWorld

PUBLISHER = 0
BRIEF = Config(resume_s=5.0)
UNEVEN = Weather(delay_s=0.005, jitter_s=0.02)
AWAY_S = 20.0
WORKERS = 3

each_prefetch = pytest.mark.parametrize("prefetch", [None, 0, *nightly(2)])
each_outage = pytest.mark.parametrize("outage", ["pause", *slow("cut", "broker")])


class Outage:
    """The publisher is away while workers of different speeds share its backlog."""

    def __init__(self, kind, prefetch, count, weather=UNEVEN, spreading_s=0.25):
        world_type = BrokerWorld if kind == "broker" else Mesh
        self.world = world = cluster(
            WORKERS + 1, world_type=world_type, config=BRIEF, weather=weather
        )
        self.workers = [add_worker(world, i + 1, prefetch) for i in range(WORKERS)]
        self._kind = kind
        publish(world, PUBLISHER, *[job(n, 0.3 + 1.0 * (n % WORKERS)) for n in range(count)])
        world.run_for(spreading_s)
        if kind == "cut":
            world.partition([PUBLISHER], mode=CutMode.BREAK)
        else:
            world.pause(PUBLISHER)

    def end(self):
        if self._kind == "cut":
            self.world.heal()
        else:
            self.world.resume(PUBLISHER)

    def runs(self):
        return sorted([x for each in self.workers for x in each.runs], key=lambda x: x.started_at)

    def owners(self):
        """Count the owners of each job."""
        return Counter([x for node in self.world.running() for x in jobs_at(node).table.jobs])


def jobs_at(process):
    return process.dispatcher.jobs


def run_finely_until(world, holds):
    """Stop before the frames that were sent in the last step have arrived."""
    deadline = world.now + 5.0
    while not holds():
        assert world.now < deadline
        world.run_for(0.0005)


@each_outage
@each_prefetch
def test_no_finished_job_is_repeated(prefetch, outage):
    away = Outage(outage, prefetch, count=30)
    away.world.run_until(lambda: len(finished(*away.workers)) == 30, within=60.0)
    away.world.run_for(3.0)
    runs = away.runs()
    away.end()
    away.world.run_for(15.0)
    assert away.runs() == runs
    assert away.owners() == {}


@pytest.mark.parametrize("delay_s", [0.3, *slow(0.25, 0.35)])
def test_owner_waits_for_the_reports_of_distant_adopters(delay_s):
    distant = Weather(delay_s=delay_s, jitter_s=0.02)
    away = Outage("broker", prefetch=0, count=30, weather=distant, spreading_s=8 * delay_s)
    away.world.run_for(90.0)
    assert len(finished(*away.workers)) == 30
    runs = away.runs()
    away.end()
    away.world.run_for(30.0)
    assert away.runs() == runs
    assert away.owners() == {}


def test_distance_does_not_prolong_the_time_in_which_a_job_has_one_copy():
    world = cluster(3, config=BRIEF, weather=Weather(delay_s=0.3))
    add_worker(world, PUBLISHER)
    world.run_for(5.0)
    publish(world, PUBLISHER, job(0, 100.0))
    world.run_for(5.0)
    world.pause(PUBLISHER)
    world.run_for(AWAY_S)
    (keeper,) = [x for x in world.slots if jobs_at(x).keeper.by_owner]
    add_worker(world, keeper.index)
    world.run_for(3.0)
    assert all(jobs_at(x).table.jobs or jobs_at(x).keeper.by_owner for x in world.slots[1:])


@pytest.mark.parametrize("outage", ["pause", *nightly("cut", "broker")])
@each_prefetch
def test_backlog_is_lent_by_one_owner(prefetch, outage):
    away = Outage(outage, prefetch, count=120)
    away.world.run_for(AWAY_S)
    earlier = len(away.runs())
    away.end()
    away.world.run_for(60.0)
    assert sorted(finished(*away.workers)) == [*range(120)]
    runs = away.runs()
    later = enumerate(runs[earlier:], earlier)
    repeats = [run for at, run in later if run.payload in [x.payload for x in runs[:at]]]
    assert len(repeats) <= WORKERS, "only the jobs that ran at the return may run again"
    assert all(run.redelivered for run in repeats)


@pytest.mark.parametrize("after_s", [0.0, 0.1, *nightly(0.05, 0.15, 0.2, 0.3, 1.0)])
@pytest.mark.parametrize("is_killed", [True, False])
def test_owner_that_ends_just_after_its_return_loses_no_job(is_killed, after_s):
    away = Outage("pause", prefetch=0, count=60)
    away.world.run_for(AWAY_S)
    away.end()
    away.world.run_for(after_s)
    if is_killed:
        away.world.crash(PUBLISHER)
    else:
        close(away.world, nodes=[PUBLISHER])
    away.world.run_for(40.0)
    assert sorted(finished(*away.workers)) == [*range(60)]


def test_adopter_keeps_what_it_yields_as_backups():
    world = cluster(3, config=BRIEF)
    busy = add_worker(world, 1)
    publish(world, PUBLISHER, job(0, 30.0), *[job(n, size_bytes=2**18) for n in range(1, 60)])
    world.run_for(3.0)
    world.pause(PUBLISHER)
    world.run_for(AWAY_S)
    adopted = jobs_at(busy.process).table.jobs
    assert len(adopted) == 60
    world.resume(PUBLISHER)
    run_finely_until(world, lambda: len(adopted) <= 1)
    assert not finished(busy)
    world.crash(PUBLISHER)
    world.run_for(30.0)
    assert finished(busy) == Counter(range(60))


def test_reclaim_that_is_read_after_the_owners_end_loses_no_job():
    world = cluster(2, config=BRIEF)
    busy = add_worker(world, 1)
    publish(world, PUBLISHER, job(0, 30.0), *[job(n) for n in range(1, 20)])
    world.run_for(0.3)
    world.pause(PUBLISHER)
    world.run_for(AWAY_S)
    world.resume(PUBLISHER)
    owned = jobs_at(world.slots[PUBLISHER]).table.jobs.values()
    run_finely_until(world, lambda: any(x.is_reclaimed for x in owned))
    world.run_for(0.001)
    world.crash(PUBLISHER)
    world.run_for(30.0)
    assert finished(busy) == Counter(range(20))


@pytest.mark.parametrize("before_s", [0.03, *slow(0.01, 0.02, 0.04, 0.06)])
def test_job_that_starts_during_the_return_keeps_an_owner(before_s):
    world = cluster(3, config=BRIEF)
    busy = add_worker(world, 1)
    publish(world, PUBLISHER, job(0, 1000.0), job(1, 1.0), job(2, 10.0), job(3, 1.0))
    world.run_for(0.3)
    world.pause(PUBLISHER)
    world.run_for(AWAY_S)
    leaver = add_worker(world, 2, prefetch=None)
    world.run_until(lambda: leaver.runs, within=5.0)
    world.run_for(leaver.runs[0].started_at + 1.0 - before_s - world.now)
    world.resume(PUBLISHER)
    world.run_for(4.0)
    close(world, nodes=[PUBLISHER])
    close(world, leaver)
    successor = add_worker(world, 1)
    world.run_for(20.0)
    assert sorted(finished(busy, leaver, successor)) == [1, 2, 3]


def test_unread_jobs_that_the_adopter_has_moved_are_not_lent_twice():
    world = cluster(4, config=BRIEF)
    first = add_worker(world, 1, prefetch=None)
    publish(world, PUBLISHER, *[job(n, 3.0) for n in range(60)])
    world.run_for(0.3)
    world.pause(PUBLISHER)
    second = add_worker(world, 2, prefetch=None)
    world.run_for(AWAY_S)
    assert len(second.unread) > 5
    third = add_worker(world, 3, prefetch=None)
    world.resume(PUBLISHER)
    world.run_for(90.0)
    counts = finished(first, second, third)
    assert sorted(counts) == [*range(60)]
    assert counts.total() <= 60 + 3, "only the jobs that ran at the return may run again"


@pytest.mark.parametrize("mode", [CutMode.BREAK, *slow(CutMode.DROP)])
def test_job_that_the_other_side_has_finished_is_redelivered(mode):
    world = cluster(3, config=BRIEF)
    far = add_worker(world, 1)
    publish(world, PUBLISHER, *[job(n, 0.2) for n in range(20)])
    world.run_for(0.3)
    world.partition([1], mode=mode)
    world.run_for(2 * AWAY_S)
    assert len(finished(far)) == 20
    near = add_worker(world, 2)
    world.run_for(10.0)
    assert {run.redelivered for run in near.runs} == {True}


def test_new_worker_that_is_reached_before_the_adopter_repeats_no_job():
    world = cluster(3, config=BRIEF)
    far = add_worker(world, 1)
    publish(world, PUBLISHER, *[job(n, 0.05) for n in range(40)])
    world.run_for(0.3)
    world.partition([PUBLISHER], mode=CutMode.BREAK)
    world.run_for(30.0)
    near = add_worker(world, 2)
    world.heal(keep=[(PUBLISHER, 1), (1, PUBLISHER)])
    post = jobs_at(world.slots[PUBLISHER]).post
    world.run_until(lambda: post.is_linked(near.process.node), within=30.0)
    world.run_for(0.5)
    world.heal()
    world.run_for(AWAY_S)
    assert (finished(far), near.runs) == (Counter(range(40)), [])


@pytest.mark.parametrize("prefetch", [None, 0])
def test_adopter_drops_what_the_owner_has_had_finished_on_its_side(prefetch):
    world = cluster(3, config=BRIEF)
    slow_worker = add_worker(world, 1)
    publish(world, PUBLISHER, job(0, 60.0), *[job(n) for n in range(1, 20)])
    world.run_for(0.3)
    world.partition([1], mode=CutMode.BREAK)
    near = add_worker(world, 2, prefetch)
    world.run_for(AWAY_S)
    assert (len(finished(near)), len(jobs_at(world.slots[1]).table.jobs)) == (19, 20)
    world.heal()
    world.run_for(60.0)
    assert finished(slow_worker) == Counter([0])


def test_job_that_ends_just_after_the_return_is_not_repeated():
    world = cluster(3, config=BRIEF)
    first = add_worker(world, 1)
    publish(world, PUBLISHER, job(0, 1.0), job(1, AWAY_S))
    world.run_for(0.3)
    world.pause(PUBLISHER)
    world.run_until(lambda: len(first.runs) == 2, within=AWAY_S)
    idle = add_worker(world, 2)
    world.run_for(AWAY_S - 1.0)
    world.resume(PUBLISHER)
    world.run_until(lambda: len(finished(first)) == 2, within=1.5)
    first.close()  # its node would know that the job is finished
    world.run_for(AWAY_S)
    assert (finished(first), idle.runs) == (Counter([0, 1]), [])


def adopter_of_waiting_jobs():
    """Return the publisher and the node that has adopted its backlog, and the ids of that."""
    world = cluster(2, config=BRIEF)
    add_worker(world, 1)
    publish(world, PUBLISHER, job("long", 100.0), job("a"), job("b"))
    world.run_for(0.3)
    world.pause(PUBLISHER)
    world.run_for(AWAY_S)
    publisher, adopter = world.slots
    _long, *ids = sorted(jobs_at(adopter).table.jobs)
    return publisher, adopter, tuple(ids)


def receive(process, sender, *records):
    for record in records:
        process.feed(lambda _, record=record: jobs_at(process).on_record(sender.node, record))


def reclaim(process, other, ids):
    """Let a node reclaim jobs, as if the other one had adopted them from it."""
    receive(process, other, AdoptionReport(waiting=ids))


def loan_of(lent, **changes):
    record = replace(lent.as_record(lent.since), **changes)
    return Loans(lent.queue, lent.worker.client, (record,))


def test_adopter_yields_the_waiting_jobs_but_not_the_running_one():
    publisher, adopter, waiting = adopter_of_waiting_jobs()
    owned = {*jobs_at(adopter).table.jobs}
    receive(adopter, publisher, Reclaim(tuple(owned)))
    assert {*jobs_at(adopter).table.jobs} == owned.difference(waiting)


def test_loan_of_another_owner_takes_no_reclaimed_job_away():
    publisher, adopter, _ids = adopter_of_waiting_jobs()
    service = jobs_at(adopter)
    (running,) = [x for x in service.table.jobs.values() if x.worker is not None]
    reclaim(adopter, publisher, (running.id,))
    receive(adopter, publisher, loan_of(running))
    assert running.id in service.table.jobs


def test_job_can_wait_again_at_a_node_that_has_yielded_it():
    _publisher, adopter, (_first, second) = adopter_of_waiting_jobs()
    service = jobs_at(adopter)
    earlier = service.table.jobs[second]
    lane = earlier.lane
    service.table.remove([earlier])
    adopter.feed(lambda _: service.take_up([earlier.copy()]))
    assert [job.id for job in lane.jobs()].count(second) == 1
    lane.remove(lane.first)
    assert lane.first is service.table.jobs[second]
