"""The receipt of a confirmed broadcast is exact, while members keep joining and leaving."""

from collections import Counter
from operator import methodcaller
from random import Random

import pytest

from crdtpubsub._protocol.delivery import receiver
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.questions import Questions
from crdtpubsub._protocol.waits.members import KEY_RECEIPT, MEMBERS, RECEIPT, MemberWait
from crdtpubsub.errors import UnreachableError
from crdtpubsub.sim import World
from crdtpubsub.sim.faults import Weather
from crdtpubsub.sim.receipts import wrong_verdict
from tests.sim.helpers import seeds
from tests.sim.sites import each_kind_of_scope

CLIENTS = ("ann", "bob", "cid")


def churn(seed, *, sharded):
    """Publish among changing members. Return the wrong verdicts, and the counts of rare cases."""
    rng = Random(seed)
    weather = Weather(loss=rng.choice((0.0, 0.05)), delay_s=0.01)
    world = World(seed, 4, weather=weather)
    for process in world.slots:
        process.feed(methodcaller("open_scope", "site", sharded=sharded))
    world.run_until_quiet()
    calls = []
    for number in range(300):
        there, publisher = rng.choice(world.slots), rng.choice(world.slots)
        verb = rng.choice(("join", "leave", "leave", "leave") if seed % 2 else ("join", "leave"))
        there.feed(methodcaller(verb, "site", "room", rng.choice(CLIENTS)))
        there.full = set(rng.sample(CLIENTS, rng.choice((0, 0, 1))))
        listed = dict(publisher.engine.route("site", "room").counts)
        ticket = publisher.confirm(Outgoing("site", "room", b"%d" % number), 5.0)
        calls.append((ticket, listed))
        world.run_for(rng.choice((0.0, 0.005, 0.05)))
    world.run_for(6.0)
    assert all(ticket.ready for ticket, _ in calls)
    return [wrong for call in calls if (wrong := wrong_verdict(world, *call))], world.rare


@pytest.mark.slow
@each_kind_of_scope
def test_receipts_are_exact_while_members_change(sharded):
    seen = Counter()
    for seed in seeds(2, nightly=4):
        wrong, rare = churn(seed, sharded=sharded)
        assert not wrong, f"seed {seed}"
        seen += rare
    assert seen["left_before_arrival"]
    assert seen["refusal_hidden_by_a_join"]


def refusals_inferred_by_the_publisher(patch):
    plain = Questions.on_answer

    def on_answer(self, owner, number, outcome, clients, _refusals=None):
        plain(self, owner, number, outcome, clients)

    patch.setattr(Questions, "on_answer", on_answer)


def partial_refusal_omitted(patch):
    plain = receiver.answer_row
    patch.setattr(
        receiver, "answer_row", lambda number, took, full: plain(number, took, 0 if took else full)
    )


@each_kind_of_scope
@pytest.mark.parametrize("plant", [refusals_inferred_by_the_publisher, partial_refusal_omitted])
def test_model_detects_a_wrong_verdict(sharded, plant, monkeypatch):
    plant(monkeypatch)
    wrong, _ = churn(0, sharded=sharded)
    assert any("check() says None" in text for text in wrong)


def test_silent_node_whose_members_are_unknown_may_have_the_message():
    world = World(1, 1, weather=Weather(delay_s=0.02))
    world.join(0, "room")
    for number in range(600):  # too many for the handshake, so they arrive after the groups
        world.join(0, "crowd", f"user-{number}")
    world.run_for(10.0)
    receiver, publisher = world.slots[0], world.slots[world.add_node()]

    def knows_only_groups():
        route = publisher.engine.route("default", "room")
        return route.maybe and not route.unrouted

    while not knows_only_groups():
        assert world.now < 11.0
        world.run_for(0.001)
    world.pause(receiver.index)
    ticket = publisher.confirm(Outgoing("default", "room", b"hello"), 1.0)
    world.run_until(lambda: ticket.ready, within=2.0)
    with pytest.raises(UnreachableError, match=f"{receiver.node}: no answer; it may have arrived"):
        ticket.receipt(list).check()
    world.resume(receiver.index)
    world.run_for(1.0)
    assert [payload for _, _, payload in receiver.delivered] == [b"hello"]


@pytest.mark.parametrize("confirmed", [RECEIPT, KEY_RECEIPT])
def test_confirmed_message_waits_for_a_peer_that_its_receipt_would_blame(confirmed):
    world = World(1, 3, settle=True)
    world.run_for(3.0)
    publisher, early, late = world.slots
    open_scope = methodcaller("open_scope", "site", sharded=True)
    early.feed(open_scope)
    world.run_for(0.1)
    publisher.feed(open_scope)
    receipt, other = (
        MemberWait(publisher.dispatcher, rule, "site", "room") for rule in (confirmed, MEMBERS)
    )
    assert {*receipt.check()} == {*other.check()} == {early.node}
    late.feed(open_scope)
    world.pause(2)
    world.run_for(0.05)
    assert ({*receipt.check()}, other.check()) == ({late.node}, [])
    world.resume(2)
    world.run_for(0.05)
    assert (receipt.check(), receipt.unknown.awaited_or_overdue) == ([], [])
