"""Removals and tokens keep their place among the messages."""

import pytest

from crdtpubsub._protocol.delivery.buffers.queues import ABSENT_WAIT_S
from crdtpubsub._protocol.delivery.ordering import removals, token_barriers
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.waits.removal import RemovalCall
from crdtpubsub._protocol.wire.messages import Resync
from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, World
from tests.sim import sharded
from tests.sim.helpers import step_until

REMOVER, OWNER, THIRD = range(3)
LONG = bytes(20_000)


class Roomy(World):
    outbox_bytes_max = 2**20  # 53 long messages overflow it


def room(**options):
    """Return a world in which the owner has the members "banned" and "guest"."""
    world = Roomy(1, nodes=3, settle=True, **options)
    for client in ("banned", "guest"):
        world.join(OWNER, "room", client)
    world.run_for(4.0)
    return world


def ban(world, client="banned", owner=OWNER, channel="room"):
    remover, node = world.slots[REMOVER], world.slots[owner].node
    world.checks.removing(remover, "default", channel, node, client)
    return remover.remove("default", [(node, channel, client)])


def story(world, client="banned"):
    """Return the first bytes of the messages of a client, and its exit in its place."""
    owner = world.slots[OWNER]
    items = [
        payload[:6].rstrip(b"\0") if x == client else None for x, _, payload in owner.delivered
    ]
    for exited, at in reversed([*zip(owner.exits, owner.exits_at, strict=True)]):
        if exited.client == client:
            items.insert(at, "exit")
    return [*filter(None, items)]


def warnings(world):
    return [note.kind for note in world.slots[REMOVER].notes]


def test_silent_owner_costs_half_a_second_once_and_causes_a_warning():
    world = room()
    remover, owner = world.slots[REMOVER], world.slots[OWNER].node
    world.pause(OWNER)
    world.checks.deleting(remover, "default", "room")
    first = remover.call(
        RemovalCall(remover.dispatcher, "default", [(owner, "room", "banned")]).steps()
    )
    world.run_for(0.45)
    assert (first.is_done, warnings(world)) == (False, [])
    world.run_for(0.1)
    assert (first.is_done, first.error, warnings(world)) == (True, None, ["removal_unconfirmed"])
    assert remover.call(RemovalCall(remover.dispatcher, "default", "room").steps()).is_done
    world.resume(OWNER)
    world.run_for(0.1)
    assert not remover.engine.replication.silent.ids


def test_second_subscriber_gets_a_gap_if_an_unlinked_peer_removes_the_first():
    world = room()
    owner = world.slots[OWNER]
    world.join(OWNER, "hall", "first")
    world.run_for(3.0)
    world.partition([REMOVER], mode=CutMode.BREAK)
    world.join(OWNER, "hall", "second")
    owner.feed(lambda x: x.scopes["default"].reliances.on_subscribed("hall", "second"))
    world.run_for(2.5)
    ban(world, "first", channel="hall")
    world.heal()
    world.run_for(6.0)
    assert owner.gap_times


def test_removal_waits_one_round_trip_for_an_earlier_message():
    world = room()
    world.publish(REMOVER, "room", b"before")
    assert (ban(world), ban(world)) == (1, 0)
    assert "banned@1" in world.members(REMOVER, "room")
    world.run_for(0.02)
    assert world.views("room") == {frozenset({"guest@1"})}
    assert (story(world), warnings(world)) == ([b"before", "exit"], [])


@pytest.mark.parametrize("begins_with_job_report", [False, True])
def test_gossip_of_a_third_node_does_not_overtake_a_backlog(begins_with_job_report):
    world = room()
    world.lag(REMOVER, OWNER)
    if begins_with_job_report:  # unlike a message, it has no time of publication
        report = Resync(held=(), finished=(), is_answer=True)
        world.slots[REMOVER].dispatcher.jobs.post.send(world.slots[OWNER].node, report)
    for _ in range(5):
        world.publish(REMOVER, "room", b"before" + LONG)
    ban(world)
    world.publish(REMOVER, "room", b"after")
    world.run_for(6.0)
    assert story(world) == []
    world.unlag()
    world.run_for(6.0)
    assert story(world) == [b"before"] * 5 + ["exit"]
    assert story(world, "guest") == [b"before"] * 5 + [b"after"]


def test_removal_waits_for_messages_behind_a_removal_that_was_queued_without_a_link():
    world = room()
    remover, owner = world.slots[REMOVER], world.slots[OWNER].node
    world.partition([REMOVER], [OWNER], mode=CutMode.BREAK)
    world.run_until(lambda: remover.engine.link_of(owner) is None, within=1.0)
    world.publish(REMOVER, "room", b"before")
    ban(world)
    world.heal()
    step_until(world, lambda: remover.engine.link_of(owner))  # before the acknowledgement
    ban(world, "guest")
    assert "guest@1" in world.members(REMOVER, "room"), "or gossip could overtake the message"
    world.run_for(1.0)
    assert story(world, "guest") == [b"before", "exit"]


def test_job_goes_to_another_worker_while_a_removal_waits():
    world = room()
    for index in (OWNER, THIRD):
        world.join(index, "jobs", "worker", group="pack")
    world.run_for(1.0)
    world.pause(OWNER)
    world.publish(REMOVER, "room", b"before")
    ban(world, "worker", channel="jobs")
    for number in range(4):
        world.publish(REMOVER, "jobs", b"%d" % number)
    world.run_for(0.1)
    assert len(world.slots[THIRD].worked) == 4


def test_removal_goes_ahead_after_its_limit_with_a_warning(monkeypatch):
    monkeypatch.setattr(removals, "ACKNOWLEDGE_MAX_S", 1.0)
    world = room()
    world.pause(OWNER)
    world.publish(REMOVER, "room", b"before")
    ban(world)
    world.run_for(0.9)
    assert (len(world.members(THIRD, "room")), warnings(world)) == (2, [])
    world.run_for(0.2)
    assert world.members(THIRD, "room") == {"guest@1"}
    assert warnings(world) == ["removal_overtakes", "removal_unconfirmed"]


def test_owner_that_was_forgotten_with_a_removal_in_flight_gets_the_next_message():
    world = World(1, 2, config=Config(forget_after_s=40, suspicion_max_mult=1), settle=True)
    for client in ("banned", "other", "guest"):
        world.join(OWNER, "room", client)
    world.run_for(3.0)
    ban(world)
    ban(world, "other")
    world.run_until(lambda: story(world), within=1.0)
    world.partition([REMOVER], [OWNER])
    world.run_until(lambda: not world.slots[REMOVER].engine.peers(), within=90.0)
    world.heal()
    world.run_for(10.0)
    stream = world.slots[REMOVER].sender.outbound.stream(world.slots[OWNER].node)
    assert stream.next_number == stream.sent_max == 2  # or the next would count as a repetition
    world.publish(REMOVER, "room", b"after")
    world.run_for(1.0)
    assert (story(world), story(world, "guest")) == (["exit"], [b"after"])


def test_node_that_never_confirms_a_token_gets_its_message_with_a_warning(monkeypatch):
    monkeypatch.setattr(token_barriers, "WAIT_AFTER_DENIAL_S", 1.0)
    world = room()
    publisher = world.slots[REMOVER]
    monkeypatch.setattr(world.slots[OWNER].engine.seen_tokens, "seen", lambda _: False)
    publisher.dispatcher.barriers.add(publisher.engine.seen_tokens.token("default"), ())
    world.publish(REMOVER, "room", b"late")
    world.run_for(0.9)
    assert (story(world), warnings(world)) == ([], [])
    world.run_for(0.5)
    assert (story(world), warnings(world)) == ([b"late"], ["token_unconfirmed"])


def test_writer_that_was_hidden_is_listed_when_its_token_arrives():
    world = room()
    writer, listed = world.slots[THIRD], []
    world.slots[OWNER].on_delivery = lambda _: listed.append(world.members(OWNER, "users"))
    world.pause(THIRD)
    world.run_for(12.0)
    writer.paused = False  # a caller's thread runs before the I/O thread
    world.join(THIRD, "users", "bob")
    writer.publish(
        Outgoing("default", "room", b"hi", after=writer.engine.seen_tokens.token("default"))
    )
    writer.resume(frames_first=True)
    world.run_for(1.0)
    assert listed == [{"bob@2"}]


def test_hidden_node_has_one_barrier_that_outlives_dropped_messages():
    world = room()
    publisher, owner = world.slots[REMOVER], world.slots[OWNER].node
    world.pause(OWNER)
    world.run_for(5.0 + ABSENT_WAIT_S)
    for number in range(80):
        token = publisher.engine.seen_tokens.token("default")
        publisher.dispatcher.barriers.add(token, [world.slots[THIRD].node])
        world.publish(REMOVER, "room", b"%d" % number + LONG)
    held = publisher.sender.held[owner]
    assert publisher.losses
    assert [*held.unrouted] == [held.entries[0]]
    world.resume(OWNER)
    world.run_for(3.0)
    assert story(world)[-1] == b"79"


def test_confirmations_from_before_a_pause_do_not_release_a_message():
    world = room()
    writer, listed = world.slots[THIRD], []
    world.slots[OWNER].on_delivery = lambda _: listed.append(world.members(OWNER, "users"))
    world.join(THIRD, "users", "bob")
    token = writer.engine.seen_tokens.token("default")
    world.run_for(0.1)
    world.pause(THIRD)
    world.run_for(12.0)
    writer.paused = False  # a caller's thread runs before the I/O thread
    writer.feed(lambda _: writer.dispatcher.barriers.add(token, [x.node for x in world.slots]))
    writer.publish(Outgoing("default", "room", b"hi"))
    writer.resume(frames_first=True)
    world.run_for(2.0)
    assert listed == [{"bob@2"}]


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.parametrize("is_whole", [False, True])
def test_sharded_removal_names_a_long_lost_host_at_once(follows, is_whole):
    world = sharded.sharded_world(1, 3)
    for i in (OWNER, THIRD):
        sharded.join(world, i, "room", "ann")
    remover, lost, third = world.slots
    if follows:
        sharded.follow(world, REMOVER)
    world.run_for(1)
    world.vanish(OWNER)
    for _ in range(int(world.config.resume_s) + 15):
        world.run_for(1)
        if follows:
            sharded.follow(world, REMOVER)
    what = "room" if is_whole else [(x.node, "room", "ann") for x in (lost, third)]
    removing = RemovalCall(remover.dispatcher, sharded.CHAT, what)
    call = remover.call(removing.steps())
    world.run_for(0.1)
    assert call.is_done
    assert removing.unanswered == {lost.node}
    assert world.exits("room") == ["ann@2"]
