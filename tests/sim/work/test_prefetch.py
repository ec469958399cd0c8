"""Jobs wait at their publisher for a free worker with a prefetch."""

from collections import Counter

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub._protocol.waits.removal import RemovalCall
from crdtpubsub.sim.jobs.workload import messages_sent
from tests.sim.clusters import Mesh
from tests.sim.helpers import QUICK, transfers
from tests.sim.prefetching import (
    CHANNEL,
    DELAY_S,
    GROUP,
    SCOPE,
    add_worker,
    cluster,
    job,
    keep_busy,
    names,
    publish,
    refusals,
    waiting,
)

PUBLISHER, WORKER, OTHER = range(3)


def numbered(count):
    return [str(number) for number in range(count)]


# ---------------------------------------------------------------- a waiting job


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("prefetch", [0, 3])
@pytest.mark.parametrize("node", [PUBLISHER, WORKER])
def test_jobs_of_one_publisher_and_group_keep_their_call_order(node, prefetch, sharded):
    world = cluster(2, sharded=sharded)
    worker = add_worker(world, node, prefetch)
    for number in range(30):
        if number % 3 == 2:
            world.slots[PUBLISHER].confirm(job(number, 0.02), 10.0)
        else:
            publish(world, PUBLISHER, job(number, 0.02))
        world.run_for(0.004)
        assert len(worker.unread) <= prefetch + 1  # a reader may be about to wake
    world.run_for(2.0)
    assert names(worker) == numbered(30)


@pytest.mark.parametrize("is_confirmed", [False, True])
@pytest.mark.parametrize("node", [PUBLISHER, WORKER])
def test_first_job_waits_without_being_sent(node, is_confirmed):
    world = cluster(3)
    worker = add_worker(world, node)
    keep_busy(world, OTHER, work_s=1.0)
    publisher = world.slots[PUBLISHER]
    if is_confirmed:
        publisher.confirm(job("first"), 10.0)
    else:
        publisher.publish(job("first"))
    assert waiting(publisher) == 1
    world.run_for(2.0)
    assert (names(worker), refusals(publisher)) == (["long", "first"], 0)


def test_short_jobs_pass_a_long_one():
    world = cluster(3)
    workers = [add_worker(world, i) for i in (WORKER, OTHER)]
    publish(world, PUBLISHER, job("long", 5.0), *[job(number, 0.01) for number in range(10)])
    world.run_for(1.0)
    assert sorted(map(names, workers)) == [numbered(10), ["long"]]


def test_other_messages_overtake_a_waiting_job():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    world.slots[WORKER].feed(lambda writer: writer.join(SCOPE, CHANNEL, "listener"))
    keep_busy(world, PUBLISHER, work_s=1.0)
    direct = Outgoing(SCOPE, "", b"direct", owner=worker.process.node, client=worker.client)
    (receipt, _, _) = publish(world, PUBLISHER, job("waits"), job("keyed", key=b"k"), direct)
    assert receipt.groups == {GROUP: Outcome.QUEUED}
    world.run_for(0.1)
    assert names(worker) == ["long", "keyed"]
    assert ("", b"direct") in world.received(WORKER, worker.client)
    assert (CHANNEL, job("waits").payload) in world.received(WORKER, "listener")
    world.run_for(1.0)
    assert names(worker)[2:] == ["waits"]


def test_waiting_job_keeps_its_headers_and_age():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    published_at = worker.process.clock()
    publish(world, PUBLISHER, job("long", 2.0), job("a", headers={"trace": "1"}, max_age_ms=5000))
    world.run_for(3.0)
    got = worker.runs[-1].job
    assert (names(worker), got.headers, got.max_age_ms) == (["long", "a"], {"trace": "1"}, 5000)
    assert got.since == pytest.approx(published_at, abs=2 * DELAY_S)


def test_waiting_job_expires_at_its_publisher():
    world = cluster(2)
    worker = add_worker(world, WORKER)
    publish(world, PUBLISHER, job("long", 2.0), job("a", max_age_ms=500), job("b"))
    world.run_for(3.0)
    assert names(worker) == ["long", "b"]
    assert [x.count for x in world.slots[PUBLISHER].reports if x.kind == "jobs_expired"] == [1]


def test_waiting_job_keeps_its_token():
    """The worker's node learns of the join on a third node only from the job."""
    world = cluster(3)
    worker = add_worker(world, WORKER)
    publish(world, PUBLISHER, job("long", 0.1))
    world.run_for(6 * DELAY_S)
    world.cut(OTHER, WORKER)
    world.slots[OTHER].feed(lambda writer: writer.join(SCOPE, "room", "ann"))
    world.run_for(4 * DELAY_S)
    token = world.slots[OTHER].engine.seen_tokens.token(SCOPE)
    members_at_delivery = []
    worker.on_start = lambda _run: members_at_delivery.append(
        world.members(WORKER, "room", scope=SCOPE)
    )
    publish(world, PUBLISHER, job("a", after=token))
    world.run_for(3 * DELAY_S)
    jobs = world.slots[PUBLISHER].dispatcher.jobs.table.jobs.values()
    assert [bool(x.after) for x in jobs if x.lane] == [True]
    world.run_for(0.3)
    assert members_at_delivery == [{"ann@2"}]


def test_waiting_jobs_are_given_up_after_forget_after_s_without_a_worker():
    world = cluster(2, config=QUICK)
    publisher = world.slots[PUBLISHER]
    worker = add_worker(world, WORKER)
    publish(world, PUBLISHER, job("long", 600.0), job("a"), job("b"), job("c", queue=GROUP))
    world.run_for(QUICK.forget_after_s + 1.0)  # a busy worker is no reason to give up
    worker.close()
    world.run_for(QUICK.forget_after_s - 0.1)
    assert (waiting(publisher), publisher.losses) == (3, [])
    world.run_for(0.3)
    assert (waiting(publisher), len(publisher.losses)) == (1, 2)
    assert [x.payload for x, _ in publisher.given_up] == [job("a").payload, job("b").payload]


# ---------------------------------------------------------------- several publishers


class CountingMesh(Mesh):
    crossings = 0

    def send(self, link, data):
        self.crossings += data.count(b" takes ")
        super().send(link, data)


@pytest.mark.parametrize(("interval_s", "prefetch"), [(0.0, 0), (0.04, 5)])
def test_eight_publishers_take_turns_and_send_each_payload_at_most_twice(interval_s, prefetch):
    world = cluster(10, world_type=CountingMesh)
    workers = [add_worker(world, i, prefetch) for i in (8, 9)]
    for _ in range(20):
        for i in range(8):
            publish(world, i, job(i, 0.02))
        world.run_for(interval_s)
    world.run_for(4.0)
    deliveries = sorted([x for worker in workers for x in worker.runs], key=lambda x: x.started_at)
    assert len(deliveries) == 160
    first_half = Counter([delivery.job.origin for delivery in deliveries[:80]])
    assert len(first_half) == 8
    assert min(first_half.values()) >= 7
    assert 160 <= world.crossings <= 2 * 160  # as a loan, and as a backup


# ---------------------------------------------------------------- costs


@pytest.mark.parametrize("sharded", [False, True])
def test_nothing_polls_while_jobs_wait_and_no_job_changes_a_membership(sharded):
    world = cluster(3, sharded=sharded)
    workers = [add_worker(world, i) for i in (WORKER, OTHER)]
    publish(world, PUBLISHER, job("first"))  # a sharded node fetches the members
    world.run_for(1.0)
    changes_before = [len(process.changes) for process in world.slots]
    transfers_before = transfers(world)
    publish(world, PUBLISHER, *[job("long", 30.0)] * 2, *map(job, range(10)))
    world.run_for(1.0)
    sent_before = messages_sent(world)
    world.run_for(25.0)
    assert waiting(world.slots[PUBLISHER]) == 10
    assert messages_sent(world) == sent_before
    assert world.run_until_idle() == 0
    world.run_for(5.0)
    assert sum([len(worker.runs) for worker in workers]) == 13
    assert [len(process.changes) for process in world.slots] == changes_before
    assert transfers(world) == transfers_before


# ---------------------------------------------------------------- mixed groups


def test_worker_without_a_prefetch_takes_the_jobs_that_the_others_refuse():
    world = cluster(3)
    limited = add_worker(world, WORKER)
    keep_busy(world, PUBLISHER, work_s=10.0)
    publish(world, PUBLISHER, *[job(number, 1.0) for number in range(5)])
    unlimited = add_worker(world, OTHER, prefetch=None)
    assert names(unlimited) == numbered(5)
    publish(world, PUBLISHER, *[job(number, 1.0) for number in range(5, 10)])
    world.run_for(0.1)
    assert (names(limited), names(unlimited)) == (["long"], numbered(10))


# ---------------------------------------------------------------- flush and removal


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("after_s", [0.0, 0.007, 1.0])
def test_flush_ends_once_another_node_has_the_waiting_jobs(after_s, sharded):
    world = cluster(2, sharded=sharded)
    worker = add_worker(world, WORKER)
    publisher = world.slots[PUBLISHER]
    publish(world, PUBLISHER, *[job(number, 2.0) for number in range(5)])
    world.run_for(after_s)
    flush = publisher.call(publisher.flush_steps(10.0))
    for _ in range(100):
        if not flush.is_done:
            world.run_for(DELAY_S)
    assert flush.is_done
    assert not worker.unread
    world.crash(PUBLISHER)
    world.run_for(15.0)
    assert names(worker) == numbered(5)


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("after_s", [0.0, 0.007, 1.0])
def test_removed_worker_gets_the_earlier_jobs_before_its_exit(after_s, sharded):
    world = cluster(2, sharded=sharded)
    worker = add_worker(world, WORKER)
    publisher = world.slots[PUBLISHER]
    publish(world, PUBLISHER, *[job(number, 60.0) for number in range(5)])
    world.run_for(after_s)
    publisher.call(RemovalCall(publisher.dispatcher, SCOPE, CHANNEL).steps())
    world.run_for(1.0)
    assert (names(worker), world.exits(CHANNEL)) == (numbered(5), [f"{worker.client}@{WORKER}"])
