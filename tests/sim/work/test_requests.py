"""Requests, replies and invitations under faults: each happens once or reports a failure."""

from collections import Counter
from random import Random

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.faults import Weather
from tests.sim.confirmed import QUICK
from tests.sim.helpers import first_seeds


def answer_all(world: World, i: int, done: Counter[tuple[int, int]]) -> None:
    """Node `i` answers each request that it has got, once."""
    process = world.slots[i]
    if not process.running or process.paused:
        return
    process_number = world.processes.index(process)
    for asker, said in process.asked[done[process_number, -1] :]:
        done[process_number, -1] += 1
        process.reply(asker, said, b"re " + said[1])


def accident(world: World, rng: Random) -> None:
    match rng.randrange(40):
        case 0:
            world.reset(0, 1)
            world.reset(1, 0)
        case 1:
            world.reset(2, 0, late_s=0.3)
        case 2:
            world.cut(0, 2, one_way=True, mode=rng.choice(list(CutMode)))
            world.later(1.0, world.heal)
        case 3:
            world.restart(1)
            world.join(1, "work", "ann")


@pytest.mark.parametrize("seed", first_seeds(6, quick=2))
def test_request_gets_at_most_one_reply_during_faults(seed) -> None:
    """Node 0 asks the others while links break, frames are lost, and owners are killed."""
    rng = Random(seed)
    weather = Weather(loss=rng.choice((0.0, 0.05, 0.2)), duplicate=0.05, shuffle=0.05)
    world = World(seed, 3, weather=weather, config=QUICK)
    for i in (1, 2):
        world.join(i, "work", "ann")
    world.run_until_quiet()
    asker = world.slots[0]
    asked = {}
    done: Counter[tuple[int, int]] = Counter()
    for number in range(1, 1001):
        if number > 100 and len(asked) > 20:  # links are down for much of the time
            break
        owner = world.slots[rng.choice((1, 2))]
        if owner.running and asker.engine.link_of(owner.node) is not None:
            to = Outgoing(DEFAULT_SCOPE, "work", b"%d" % number, owner=owner.node, client="ann")
            asked[number] = asker.request(to, 4.0), world.processes.index(owner)
        world.run_for(rng.choice((0.0, 0.001, 0.05)))
        for i in (1, 2):
            if rng.random() < 0.7:
                answer_all(world, i, done)
        accident(world, rng)
    world.heal()
    world.network.calm()
    for _ in range(100):
        for i in (1, 2):
            answer_all(world, i, done)
        world.run_for(0.1)
    world.run_until_quiet()

    assert len(asked) > 20
    assert any(pending.reply for pending, _ in asked.values())
    for number, (pending, process_number) in asked.items():
        assert pending.ready  # `Process.wake` fails if it is settled twice
        times = sum(int(row[1]) == number for _, row in world.processes[process_number].asked)
        assert times <= 1, "a request was handled twice"
        if pending.outcome is not Outcome.UNKNOWN:
            assert times == (pending.outcome is Outcome.DELIVERED)
        if pending.reply:
            assert (times, pending.reply[1]) == (1, b"re %d" % number)


def invited(world: World, i: int) -> set[str]:
    return {channel for channel in (f"room-{n}" for n in range(40)) if world.members(i, channel)}


def test_invitations_through_loss_are_joins() -> None:
    world = World(5, 3, weather=Weather(loss=0.2, duplicate=0.1), config=QUICK)
    world.run_until_quiet()
    here, there = world.slots[0], world.slots[1]
    invitations = there.engine.arrivals._invitations
    there.may_invite = lambda _scope, client, _needs_messages: client == "ann"
    accept = invitations.accept

    def journalled(invite, *rest, **options) -> tuple[int, int]:
        if invite.client != "ann":
            return accept(invite, *rest, **options)
        with world.checks.joining(there, invite.scope, invite.channel, invite.client):
            return accept(invite, *rest, **options)

    invitations.accept = journalled  # type: ignore[method-assign]
    sent = {}
    for n in range(40):
        world.run_until(lambda: here.engine.link_of(there.node), within=30.0)
        client, sent[n] = "ann" if n % 4 else "bob", PendingRequest()
        to = Outgoing(DEFAULT_SCOPE, f"room-{n}", b"", owner=there.node, client=client)
        with here.burst():
            here.dispatcher.requests.invite(sent[n], to, "", 0, 30.0)
        world.run_for(0.01)
    world.run_for(20.0)
    world.network.calm()
    world.run_until_quiet()
    expected = {f"room-{n}" for n in range(40) if n % 4}
    for n, pending in sent.items():
        assert pending.outcome is (Outcome.DELIVERED if n % 4 else Outcome.REFUSED_NOBODY)
    for i in range(3):
        assert invited(world, i) == expected
    assert there.engine.member_set(DEFAULT_SCOPE).size(there.node) == len(expected)
    assert world.counters()["invites_accepted"] == len(expected), "one was done twice"


@pytest.mark.parametrize(("ending", "losses"), [("goodbye", 0), ("crash", 1)])
def test_reply_to_a_caller_that_has_closed_is_no_loss(ending, losses) -> None:
    world = World(seed=1, nodes=2)
    world.join(1, "work", "ann")
    world.run_until_quiet()
    world.slots[0].request(Outgoing(DEFAULT_SCOPE, "work", b"1"), 4.0)
    world.run_for(0.1)
    answer_all(world, 1, Counter())
    getattr(world, ending)(0)
    world.run_for(1.0)
    assert len(world.slots[1].losses) == losses


def test_confirmed_message_outlasts_the_wait_of_its_caller() -> None:
    world = World(seed=1, nodes=2)
    world.join(1, "room", "ann")
    world.run_until_quiet()
    world.pause(1)
    with world.slots[0].burst():
        ticket = world.slots[0].dispatcher.confirm(Outgoing(DEFAULT_SCOPE, "room", b"1"), 30, 0.4)
    world.run_for(0.39)
    assert not ticket.ready
    world.run_for(0.02)
    assert (ticket.ready, ticket.overdue, ticket.in_doubt()) == (True, True, [world.slots[1].node])
    world.resume(1)
    world.run_for(0.1)
    assert (ticket.in_doubt(), world.slots[1].delivered) == ([], [("ann", "room", b"1")])
