"""Jobs, requests and confirmed messages across pauses, drains and full buffers."""

import pytest

from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.engine.replication.departed_members import DepartedMembers
from crdtpubsub._protocol.engine.replication.unknown import Need
from crdtpubsub._protocol.engine.sharding.follows import REPEAT_S
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub.config import Config
from crdtpubsub.errors import NoMembersError, UnreachableError
from crdtpubsub.sim import World
from crdtpubsub.sim.jobs.worker import SimulatedWorker, job_payload
from tests.sim.helpers import numbers, roomy


def job(number, size_bytes=0, **options):
    return Outgoing("app", "jobs", (b"%d" % number).ljust(size_bytes), **options)


def hire(process, group="workers"):
    process.feed(lambda writer: writer.join("app", "jobs", "worker", group))


def crew(*workers, group="workers", sharded=False, **options):
    world = World(1, nodes=3, settle=True, **options)
    for process in world.slots:
        process.feed(lambda writer: writer.open_scope("app", sharded=sharded))
        process.feed(lambda writer: writer.follow("app", "jobs"))
    for i in workers:
        hire(world.slots[i], group)
    world.run_for(10)
    return world, *world.slots


def hide(world, i):
    world.pause(i)
    world.run_until(lambda: world.states(0)[i] == "down", within=15)


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("key", [None, b"key"])
@pytest.mark.parametrize("replaced", [False, True])
def test_jobs_of_a_hidden_worker_go_to_the_first_available_one(sharded, key, replaced):
    world, caller, worker, other = crew(1, sharded=sharded)
    roomy(caller)
    hide(world, 1)
    caller.publish(*[job(n, key=key) for n in range(50)])
    if replaced:
        hire(other)
    world.run_for(2)
    world.resume(1)
    world.run_for(5)
    assert numbers(other if replaced else worker) == [*range(50)]
    assert numbers(worker if replaced else other) == []


@pytest.mark.parametrize("sharded", [False, True])
def test_first_jobs_are_spread(sharded):
    world, *processes = crew(sharded=sharded)
    queue = QueueName("app", "jobs", "workers")
    workers = [SimulatedWorker(process, queue, "worker", prefetch=None) for process in processes]
    world.run_for(1)
    script = world.slots[world.add_node()]
    script.feed(lambda writer: writer.open_scope("app", sharded=sharded))
    script.publish(*[Outgoing("app", "jobs", job_payload(str(n), 0.1)) for n in range(90)])
    world.run_for(3.5)
    assert [len(worker.runs) for worker in workers] == pytest.approx([30, 30, 30], abs=1)


def test_request_goes_to_the_member_with_the_fewest_open():
    world, caller, *workers = crew(1, 2)
    slow = caller.request(job(0), 60)
    (idle,) = [worker for worker in workers if worker.node != slow.owner]
    for number in range(1, 5):
        assert caller.request(job(number), 60).owner == idle.node
        world.run_for(0.1)
        idle.reply(*idle.asked[-1], b"done")
        world.run_for(0.1)


def test_request_outlasts_a_pause_but_not_a_lost_host():
    world, caller, worker, _ = crew(1)
    world.pause(1)
    pending = caller.request(job(0), 60)
    world.run_for(30)
    world.resume(1)
    worker.reply(*worker.asked[0], b"done")
    world.run_for(5)
    assert pending.reply[1] == b"done"
    world.vanish(1)
    pending = caller.request(job(1), 60)
    world.run_for(8)
    assert pending.gone


def test_jobs_beyond_a_full_buffer_move_on_when_their_worker_dies():
    world, caller, _, other = crew(1, config=Config(outbox_high_water_bytes=1024))
    world.pause(1)
    caller.publish(*[job(n, 1500) for n in range(200)], blockers=[])
    hire(other)
    world.run_for(0.1)
    world.crash(1)
    world.run_for(5)
    assert sorted(numbers(other)) == [*range(200)]
    assert 0 < len(other.redelivered) < 30


def test_refused_job_does_not_call_the_held_broadcast_refused():
    world, caller, worker, _ = crew(1)
    worker.feed(lambda writer: writer.join("app", "jobs", "listener"))
    world.run_for(1)
    hide(world, 1)
    ticket = caller.confirm(job(7), 1)
    world.run_for(2)
    receipt = ticket.receipt(list)
    assert receipt.groups["workers"].refused
    assert (receipt.owners, receipt.held) == ({}, (worker.node,))
    world.resume(1)
    world.run_for(5)
    assert worker.delivered == [("listener", "jobs", b"7")]


def test_two_peers_with_full_buffers_answer_each_other():
    world, a, b, _ = crew(0, 1, config=Config(outbox_high_water_bytes=1024))
    tickets = [
        here.confirm(job(n, 1500, owner=there.node, client="worker"), 5)
        for n in range(100)
        for here, there in ((a, b), (b, a))
    ]
    assert a.sender.lines
    assert b.sender.lines
    world.run_for(0.4)
    assert all(ticket.receipt(list).complete for ticket in tickets)
    assert numbers(a) == numbers(b) == [*range(100)]


def test_draining_node_receives_what_is_in_flight():
    world, caller, worker, _ = crew(1, group="")
    excluded = job(1, exclude=(worker.node, "worker"))
    caller.publish(job(0), excluded, job(2, key=b"key"))
    worker.drain("app")
    world.run_for(1)
    assert numbers(worker) == [0, 2]


@pytest.mark.parametrize("starting", [False, True])
def test_check_does_not_call_a_held_message_unsent(starting):
    world, caller, worker, _ = crew(1, group="")
    if starting:
        caller = world.slots[world.add_node()]
        caller.feed(lambda writer: writer.open_scope("app"))
    else:
        hide(world, 1)
    with pytest.raises(UnreachableError, match="may still arrive"):
        caller.confirm(job(0), 1).receipt(list).check()
    world.resume(1)
    world.run_for(5)
    assert numbers(worker) == [0]


def test_resent_confirmed_messages_keep_their_order():
    world, caller, worker, _ = crew(1, group="")
    for number in range(3):
        caller.confirm(job(number), 30)
        if number == 1:
            world.cut(0, 1, one_way=True)
            world.heal()
            world.reset(0, 1)
        world.run_for(0.05)
    world.run_for(5)
    assert numbers(worker) == [0, 1, 2]


@pytest.mark.parametrize("sharded", [False, True])
def test_only_a_sharded_scope_waits_for_the_groups_of_a_reconnecting_worker(sharded):
    """A follow that is renewed while an owner is hidden forgets that owner's answer."""
    world, caller, worker, _ = crew(1, sharded=sharded)
    hide(world, 1)
    world.run_for(REPEAT_S)
    world.resume(1)
    for _ in range(100):
        world.run_for(0.0005)  # less than a round trip
        if world.states(0)[1] != "down":
            break
    awaited = caller.engine.unknown("app", "jobs", Need.GROUPS).awaited
    assert awaited == ([worker.node] if sharded else [])
    caller.publish(*map(job, range(3)))
    world.run_for(1)
    assert not caller.engine.unknown("app", "jobs", Need.GROUPS).awaited
    assert numbers(worker) == [0, 1, 2]


@pytest.mark.parametrize("sharded", [False, True])
def test_drain_routes_nothing_to_a_member_that_was_removed_after_its_listing(sharded):
    world, caller, worker, _ = crew(1, group="", sharded=sharded)
    worker.feed(lambda writer: writer.join("app", "jobs", "witness"))
    rows = [*worker.engine.member_set("app").listing(worker.node)]
    caller.remove("app", [(worker.node, "jobs", "worker")])
    world.run_for(1)
    worker.engine.replication.scopes["app"].departed.on_leaving(rows)
    caller.publish(job(0))
    world.run_for(1)
    assert worker.delivered == [("witness", "jobs", b"0")]


# ---------------------------------------------------------------- planted bugs


def test_drain_that_forgets_its_members_is_noticed(monkeypatch):
    monkeypatch.setattr(DepartedMembers, "on_leaving", lambda *_: None)
    with pytest.raises(AssertionError):
        test_draining_node_receives_what_is_in_flight()


def test_check_that_ignores_held_messages_is_noticed(monkeypatch):
    monkeypatch.setattr(Receipt, "held", property(lambda _: (), lambda *_: None))
    with pytest.raises(NoMembersError):
        test_check_does_not_call_a_held_message_unsent(starting=False)


def test_resent_messages_in_the_wrong_order_are_noticed(monkeypatch):
    plain = Outbox.suspend
    monkeypatch.setattr(Outbox, "suspend", lambda self: plain(self)[::-1])
    with pytest.raises(AssertionError):
        test_resent_confirmed_messages_keep_their_order()
