"""A message whose receiver has ended is read once, by that receiver or another, or is reported."""

from collections import Counter

import pytest
from msgspec.structs import replace

from crdtpubsub._protocol.delivery.jobs.queue import Worker
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.messaging import returns
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.sim import Weather
from tests.sim.clusters import BehindBroker, Mesh
from tests.sim.helpers import nightly

SCOPE = "default"
DELAY_S = 0.02
SLOW = Weather(delay_s=DELAY_S, jitter_s=0.002)
PUBLISHER, LEAVER, STAYER = range(3)


def crew(world_type=Mesh, *, seed=1, workers=(LEAVER, STAYER), group="g", weather=SLOW):
    world = world_type(seed, max(workers) + 1, weather=weather)
    for i in workers:
        world.join(i, "jobs", "worker", group=group)
    world.run_for(8.0)
    return world


def job(number, **options):
    return Outgoing(SCOPE, "jobs", b"%d" % number, **options)


def publish(world, *messages):
    return world.slots[PUBLISHER].publish(*messages)


def read(world, *nodes):
    """Count how often each number was read."""
    processes = [world.slots[i] for i in nodes] if nodes else world.processes
    return Counter([int(payload) for x in processes for _, _, payload in x.delivered])


def warnings(world, i):
    counts = Counter()
    for report in world.slots[i].returned:
        counts[report.kind, report.subject] += report.count
    return dict(counts)


def assert_each_read_once(world, count):
    assert read(world) == Counter(range(count))
    assert world.slots[PUBLISHER].losses == []
    assert [process.returned for process in world.processes] == [[]] * len(world.processes)


def close_worker(world, i):
    """Close the worker at once. It stays listed, as until its leave has arrived."""
    world.slots[i].closed.add("worker")


# ---------------------------------------------------------------- each kind with each ending


def leave(world):
    world.leave(LEAVER, "jobs", "worker")


def close(world):
    close_worker(world, LEAVER)
    world.later(0.05, leave, world)


def close_scope(world):
    world.close_scope(LEAVER, SCOPE)


def remove(world):
    world.remove(STAYER, "jobs", world.slots[LEAVER].node, "worker")


def close_node(world):
    world.close_node(LEAVER)


def drain(world):
    world.checks.leaving(world.slots[LEAVER], SCOPE, "jobs", "worker")
    call = world.slots[LEAVER].drain(SCOPE)

    def close_when_drained():
        if call.is_done:
            close_node(world)
        else:
            world.later(0.01, close_when_drained)

    close_when_drained()


def crash(world):
    world.crash(LEAVER)


KINDS = ["job", "keyed", "keyed job", "member", "address"]
ENDINGS = [leave, close, close_scope, remove, close_node, drain, crash]


def message_of(world, kind, number):
    to_leaver = {"owner": world.slots[LEAVER].node, "client": "worker"}
    if kind == "address":
        return replace(job(number, **to_leaver), channel="")
    if kind == "member":
        return job(number, **to_leaver)
    return job(number, key=b"%d" % number if "keyed" in kind else None)


def send_during(world, ending, send):
    """Send 100 messages, 2 ms apart, and let the receiver end halfway. Return the results."""
    results = []
    for number in range(100):
        if number == 50:
            ending(world)
        results.append(send(number))
        world.run_for(0.002)
    world.run_for(12.0)
    assert_only_redelivered_jobs_repeat(world)
    assert ending is crash or set(read(world).values()) == {1}
    return results


def assert_only_redelivered_jobs_repeat(world):
    redelivered = Counter([int(payload) for x in world.processes for _, payload in x.redelivered])
    assert set((read(world) - redelivered).values()) == {1}


@pytest.mark.parametrize("world_type", [Mesh, *nightly(BehindBroker)])
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("kind", KINDS)
def test_unconfirmed_message_is_read_once_or_reported(kind, ending, world_type):
    world = crew(world_type, group="g" if "job" in kind else "")
    receipts = send_during(world, ending, lambda n: publish(world, message_of(world, kind, n))[0])
    world.run_for(70.0 if ending is crash else 0)  # a broker cannot tell that the node has ended
    accepted = {number for number, receipt in enumerate(receipts) if receipt.members}
    missing = accepted - read(world).keys()
    reported = len(world.slots[PUBLISHER].losses)
    if "job" in kind:
        assert (sorted(read(world)), reported) == ([*range(100)], 0)
        assert_only_redelivered_jobs_repeat(world)
        assert warnings(world, PUBLISHER) == warnings(world, LEAVER) == {}
        return
    if ending is crash:  # the unacknowledged ones may have been read
        assert 0 < len(missing) <= reported
        return
    if kind in ("member", "address"):  # a `send` to a closed node is refused, and also reported
        missing = set(range(100)) - read(world).keys()
    assert len(missing) == reported == sum(warnings(world, PUBLISHER).values())
    assert warnings(world, LEAVER) == {}
    if ending is not drain and kind != "address":
        assert missing


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("kind", ["job", "member", *nightly("keyed", "keyed job", "address")])
def test_confirmed_message_is_read_once_or_its_receipt_says_so(kind, ending):
    world = crew(group="g" if "job" in kind else "")
    confirm = world.slots[PUBLISHER].confirm
    tickets = send_during(world, ending, lambda n: confirm(message_of(world, kind, n), 5.0))
    for number, ticket in enumerate(tickets):
        outcomes = set(ticket.owners.values())
        assert ticket.ready
        if Outcome.UNKNOWN not in outcomes:
            assert (Outcome.DELIVERED in outcomes) == (number in read(world))
    assert warnings(world, PUBLISHER) == warnings(world, LEAVER) == {}


@pytest.mark.parametrize("ending", ENDINGS)
def test_request_is_read_once_or_its_caller_learns_of_the_refusal(ending):
    world = crew(group="")
    requests = send_during(world, ending, lambda n: world.slots[PUBLISHER].request(job(n), 5.0))
    for number, request in enumerate(requests):
        assert request.ready
        if request.outcome is not None and request.outcome.refused:
            assert number not in read(world)
    assert warnings(world, PUBLISHER) == warnings(world, LEAVER) == {}


@pytest.mark.parametrize("ending", ENDINGS[:4])
def test_broadcast_that_a_subscriber_has_left_is_no_loss(ending):
    world = crew(group="")
    for number in range(100):
        if number == 50:
            ending(world)
        publish(world, job(number))
        world.run_for(0.002)
    world.run_for(5.0)
    assert read(world, STAYER) == Counter(range(100))
    assert 0 < len(read(world, LEAVER)) < 100
    assert world.slots[PUBLISHER].losses == []
    assert warnings(world, PUBLISHER) == warnings(world, LEAVER) == {}


# ---------------------------------------------------------------- a moved job


def test_refused_job_moves_within_two_round_trips():
    world = crew()
    close_worker(world, LEAVER)
    publish(world, job(0), job(1))
    world.run_for(5 * DELAY_S + 0.02)
    assert read(world, STAYER) == Counter([0, 1])


def test_moved_job_keeps_its_headers_its_exclusion_its_token_and_its_age(monkeypatch):
    world = crew(workers=(LEAVER, STAYER, 3))
    publisher, stayer = world.slots[PUBLISHER], world.slots[STAYER]
    world.join(PUBLISHER, "replies")
    token = publisher.engine.seen_tokens.token(SCOPE)
    jobs = []
    finish = stayer.finish_at_once
    monkeypatch.setattr(stayer, "finish_at_once", lambda *x: (jobs.append(x[1]), finish(*x)))
    close_worker(world, LEAVER)
    options = {"headers": {"trace": "7"}, "exclude": (world.slots[3].node, "worker")}
    publish(world, *[job(n, **options, after=token, max_age_ms=9000) for n in range(6)])
    assert all(x.after for x in publisher.dispatcher.jobs.table.jobs.values())
    world.run_for(1.0)
    assert read(world, STAYER) == Counter(range(6))
    assert [(x.headers, x.max_age_ms) for x in jobs] == [({"trace": "7"}, 9000)] * 6
    ages_ms = sorted(age_ms for _, age_ms in stayer.ages.values())
    assert min(ages_ms[3:]) >= 2000 * DELAY_S


def test_refused_job_reaches_a_worker_that_has_reopened_under_its_id():
    world = crew(workers=(LEAVER,))
    close_worker(world, LEAVER)
    publish(world, job(0))
    leave(world)
    world.run_for(1.5 * DELAY_S)
    world.slots[LEAVER].closed.clear()
    world.join(LEAVER, "jobs", "worker", group="g")
    world.run_for(1.0)
    assert_each_read_once(world, 1)


def test_interrupt_while_jobs_move_loses_none(monkeypatch):
    def interrupt(*_args, **_options):
        monkeypatch.undo()
        raise KeyboardInterrupt

    world = crew()
    publisher = world.slots[PUBLISHER]
    close_worker(world, LEAVER)
    with publisher.burst():
        publish(world, *map(job, range(40)))
    monkeypatch.setattr(Worker, "forget_loan", interrupt)
    with pytest.raises(KeyboardInterrupt):
        world.run_for(1.0)
    publisher.feed(lambda _: publisher.dispatcher.recover())
    world.run_for(5.0)
    assert_each_read_once(world, 40)


@pytest.mark.parametrize(("kind", "missing"), [("keyed", 1), ("address", 0)])
def test_flush_fails_over_a_lost_message_with_a_key(kind, missing):
    world = crew(workers=(LEAVER,), group="")
    close_worker(world, LEAVER)
    publish(world, message_of(world, kind, 0))
    backlog = world.slots[PUBLISHER].dispatcher.backlog(later=False)
    while not backlog.is_settled():
        world.run_for(0.001)
    assert backlog.undelivered().total() == missing
    address = f"client 'worker' on node {world.slots[LEAVER].node[:8]}"
    assert warnings(world, PUBLISHER) == {("returned", "channel 'jobs'" if missing else address): 1}


# ---------------------------------------------------------------- bad links


# ---------------------------------------------------------------- the receiver logs the loss


def test_receiver_logs_the_returns_of_a_publisher_that_has_ended():
    world = crew(workers=(LEAVER,), group="")
    close_worker(world, LEAVER)
    publish(world, job(0, key=b"k"), job(1, key=b"k"))
    world.run_for(1.5 * DELAY_S)
    world.crash(PUBLISHER)
    world.run_for(10.0)
    assert warnings(world, LEAVER) == {("not_returned", "channel 'jobs'"): 2}


def test_receiver_logs_the_returns_beyond_its_budget(monkeypatch):
    monkeypatch.setattr(returns, "SPAN_MAX", 2)
    world = crew(workers=(LEAVER,), group="")
    leave(world)
    publish(world, *[job(number, key=b"k") for number in range(10)])
    world.run_for(1.0)
    assert warnings(world, PUBLISHER) == {("returned", "channel 'jobs'"): 2}
    assert warnings(world, LEAVER) == {("not_returned", "channel 'jobs'"): 8}


@pytest.mark.parametrize("has_closed_node", [False, True])
def test_message_for_a_consumer_of_django_that_has_gone_is_no_loss(has_closed_node):
    world = crew(workers=(LEAVER,))
    consumer = f"specific.{world.slots[LEAVER].node}0a1b!5f3c"
    world.slots[LEAVER].closed.add(consumer)
    publish(world, replace(message_of(world, "address", 0), client=consumer))
    if has_closed_node:
        world.goodbye(LEAVER)
    world.run_for(5.0)
    assert warnings(world, PUBLISHER) == warnings(world, LEAVER) == {}


@pytest.mark.parametrize("comes_first", [STAYER, 3])
def test_refused_job_waits_for_a_hidden_worker_or_a_new_one(comes_first):
    world = crew()
    world.add_node()
    world.run_for(5.0)
    world.pause(STAYER)
    world.run_until(lambda: world.states(PUBLISHER)[STAYER] == "down", within=20)
    close_worker(world, LEAVER)
    publish(world, job(0))
    world.run_for(2.0)
    assert not read(world)
    if comes_first == STAYER:
        world.resume(STAYER)
    else:
        world.join(comes_first, "jobs", "worker", group="g")
    world.run_for(8.0)
    assert read(world, comes_first) == Counter([0])
    assert_each_read_once(world, 1)
