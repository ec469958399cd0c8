"""A flush succeeds only if another node has each job, also if a node is silent for long."""

import pytest

from crdtpubsub import Config
from crdtpubsub.sim import CutMode
from tests.sim.prefetching import add_worker, cluster, job, names, publish

PUBLISHER, SILENT, OTHER = range(3)
BRIEF = Config(resume_s=12.0)

each_kind = pytest.mark.parametrize("is_confirmed", [False, True])


def begin_flush(world, *, is_confirmed=False, confirm_s=0.3, is_cut=False):
    """Pause a node or break its links, publish a job, and return the backlog of a flush."""
    publisher = world.slots[PUBLISHER]
    if is_cut:
        world.partition(SILENT, mode=CutMode.BREAK)
        silent = world.slots[SILENT].node
        world.run_until(lambda: not publisher.engine.link_of(silent), within=1.0)
    else:
        world.pause(SILENT)
    if is_confirmed:
        publisher.confirm(job("a"), confirm_s)
    else:
        publish(world, PUBLISHER, job("a"))
    backlog = publisher.dispatcher.backlog(later=False)
    publisher.dispatcher.request_acks()
    publisher.perform()
    return backlog


def backups(world, i):
    return sum(map(len, world.slots[i].dispatcher.jobs.keeper.by_owner.values()))


@each_kind
def test_job_that_is_lent_to_a_silent_worker_gets_a_backup_before_the_flush_ends(is_confirmed):
    world = cluster(3, config=BRIEF)
    add_worker(world, SILENT, prefetch=None)
    backlog = begin_flush(world, is_confirmed=is_confirmed)
    world.run_until(backlog.is_settled, within=20.0)
    assert (backlog.undelivered(), backups(world, OTHER)) == ({}, 1)

    world.crash(PUBLISHER)
    world.crash(SILENT)
    worker = add_worker(world, OTHER)
    world.run_for(20.0)
    assert names(worker) == ["a"]


@pytest.mark.parametrize("timeout_s", [10.0, 20.0], ids=["hidden", "after resume_s"])
@pytest.mark.parametrize("prefetch", [None, 0], ids=["loan", "backup"])
def test_flush_fails_if_the_only_other_node_is_silent(prefetch, timeout_s):
    world = cluster(2, config=BRIEF)
    add_worker(world, SILENT, prefetch)
    backlog = begin_flush(world)
    world.run_for(timeout_s)
    assert backlog.undelivered() == {world.slots[SILENT].node: 1}


@each_kind
def test_flush_waits_while_the_only_other_node_reconnects(is_confirmed):
    world = cluster(2)
    worker = add_worker(world, SILENT, prefetch=None)
    backlog = begin_flush(world, is_confirmed=is_confirmed, confirm_s=60.0, is_cut=True)
    for seconds in (0.0, 1.0, 9.0):  # the node is hidden after the last
        world.run_for(seconds)
        assert backlog.undelivered() == {world.slots[SILENT].node: 1}
        assert seconds == 9.0 or not backlog.is_settled()
    world.heal()
    world.run_until(lambda: backlog.is_settled() and not backlog.undelivered(), within=20.0)
    world.crash(PUBLISHER)
    world.run_for(5.0)
    assert names(worker) == ["a"]


def test_flush_waits_for_a_confirmed_job_that_is_lent_to_a_silent_worker():
    world = cluster(3, config=BRIEF)
    add_worker(world, SILENT, prefetch=None)
    backlog = begin_flush(world, is_confirmed=True, confirm_s=60.0)
    world.run_for(20.0)
    assert not backlog.is_settled()
    assert backlog.undelivered() == {world.slots[SILENT].node: 1}
