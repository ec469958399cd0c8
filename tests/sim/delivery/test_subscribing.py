"""What is published after a subscriber's wait arrives, or the subscriber is told."""

import pytest

from crdtpubsub._crdt.delta import PATTERN
from crdtpubsub._protocol.engine.membership.discovery import SEED_REDIAL_S, patience_s
from crdtpubsub._protocol.engine.replication.join_acks import CHURN_LINGER_S, JoinAcks
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S
from crdtpubsub._protocol.wire.messages import Ask, Deltas, Seen
from crdtpubsub.sim import World
from tests.sim.helpers import sent_messages
from tests.sim.subscribers import begin, subscribe
from tests.sim.subscriptions import run_subscriptions


def test_random_worlds_notice_a_subscriber_that_does_not_wait(pinned):
    def plant(patch):
        patch.setattr(JoinAcks, "request", lambda *_, **__: None)

    pinned(plant, run_subscriptions, "without a gap")


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [
        ({}, {}, False),
        ({"group": "g"}, {"group": "g"}, False),
        ({"traits": PATTERN}, {"traits": PATTERN}, False),
        ({"traits": PATTERN}, {"channel": "ab"}, False),
        ({}, {"channel": "ab"}, True),
        ({}, {"traits": PATTERN}, True),
        ({}, {"group": "g"}, True),
        ({"group": "g"}, {}, True),
        ({"group": "g"}, {"group": "h"}, True),
        ({"traits": PATTERN}, {"channel": "ab", "group": "g"}, True),
    ],
)
def test_subscriber_waits_only_for_messages_that_peers_do_not_send_yet(first, second, waits):
    world = World(1, 3, settle=True)
    assert subscribe(world, 0, "a*", "first", **first) > 0
    assert bool(subscribe(world, 0, **{"channel": "a*", **second})) is waits


def test_concurrent_subscribers_share_a_round(monkeypatch):
    world = World(1, 3, settle=True)
    world.run_for(SEED_REDIAL_S)
    sent = sent_messages(monkeypatch)
    rounds = [begin(world, 0, f"job.{n}") for n in range(100)]
    assert begin(world, 0, "job.0", "second") is rounds[0]
    world.run_for(0.05)
    assert all(x.done for x in rounds)
    assert [*map(type, sent)].count(Seen) == 2 * 2


@pytest.mark.parametrize("end", ["resume", "crash"])
@pytest.mark.parametrize("pause_s", [0.0, 20.0])
def test_hung_peer_delays_once_and_leaves_a_gap(end, pause_s):
    world = World(1, 3, settle=True)
    world.pause(2)
    assert subscribe(world, 0, "a") >= SILENT_S - 0.001
    world.run_for(pause_s)
    assert 0 < subscribe(world, 0, "b") < 0.05
    assert not world.slots[0].gap_times
    getattr(world, end)(2)
    world.run_for(10.0)
    assert world.slots[0].gap_times
    if end == "resume":
        world.pause(2)
        assert subscribe(world, 0, "c") >= SILENT_S - 0.001


def test_new_node_waits_once_for_a_hung_seed():
    world = World(1, 3, settle=True)
    world.run_for(3.0)  # a seed that is new itself would replay its messages
    world.pause(0)
    new = world.add_node()
    waited_s = subscribe(world, new, "a", limit_s=5.0)
    assert waited_s == pytest.approx(patience_s(world.config), abs=0.15)
    assert subscribe(world, new, "b") < 0.05
    world.resume(0)
    world.run_for(3.0)
    assert world.slots[new].gap_times


@pytest.mark.parametrize("end", ["crash", "goodbye"])
def test_peer_that_ends_is_not_waited_for(end):
    world = World(1, 3, settle=True)
    getattr(world, end)(2)
    assert subscribe(world, 0, "a") < SILENT_S / 2
    world.run_for(3.0)
    assert not world.slots[0].gap_times


def test_leaves_travel_with_the_next_join_under_churn(monkeypatch):
    world = World(1, 3, settle=True)
    sent = sent_messages(monkeypatch)
    for n in range(20):
        subscribe(world, 0, f"job.{n}")
        world.run_for(0.005)
        world.leave(0, f"job.{n}", "reader")
    kinds = [*map(type, sent)]
    assert kinds.count(Ask) == 20
    assert kinds.count(Deltas) <= 22  # the first leave, and one before a digest
    world.run_for(CHURN_LINGER_S)
    assert not world.members(1, "job.19")


@pytest.mark.parametrize("case", ["single", "group", "join", "publish"])
def test_other_changes_are_not_delayed(case):
    world = World(1, 3, settle=True)
    world.join(1, "news")
    world.run_for(3.0)
    if case != "single":
        subscribe(world, 0, "before")
    subscribe(world, 0, "a", group="g" * (case == "group"))
    world.run_for(0.005)
    world.leave(0, "a", "reader")
    if case == "join":
        world.join(0, "b")
    elif case == "publish":
        world.publish(0, "news", b"")
    gossip = world.slots[0].engine.replication.scopes["default"].gossip
    assert [gossip.is_behind(x.node) for x in world.slots[1:]] == [False, case == "publish"]
