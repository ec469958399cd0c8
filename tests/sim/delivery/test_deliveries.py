"""Every message arrives once and in order, or `on_gap` is called; and never without a fault."""

import pytest

from crdtpubsub._protocol.delivery.buffers import held
from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.delivery.buffers.streams import Outbound, Stream
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.confirmations import Confirmations
from crdtpubsub._protocol.engine.membership.discovery import Discovery
from crdtpubsub._protocol.engine.messaging import accounting
from crdtpubsub._protocol.engine.replication.unsynced import Unsynced
from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.process import Process
from tests.sim.clusters import Mesh
from tests.sim.helpers import numbers, step_until
from tests.sim.pinned import cases, check_world
from tests.sim.rolling_restarts import run_rolling_restarts


def room(nodes: int = 3, **settings: float) -> World:
    """Return a quiet world in which node 1 subscribes."""
    world = Mesh(1, nodes=nodes, config=Config(**settings))
    world.join(1, "room", "ann")
    world.run_until_quiet()
    return world


def steady(world: World, seconds: float, first: int = 0) -> int:
    """Publish ten numbers a second on node 0; return the next number."""
    end = first + round(10 * seconds)
    for number in range(first, end):
        world.publish(0, "room", b"%d" % number)
        world.run_for(0.1)
    return end


def script(world: World, payload: bytes) -> int:
    """Start a node that publishes at once; return its number."""
    i = world.add_node()
    world.publish(i, "room", payload)
    return i


# ---------------------------------------------------------------- links that resume


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("fault", ["drop", "break", "pause", "one way", "bridged"])
def test_messages_survive_an_outage_of_fifty_seconds(nodes: int, fault: str) -> None:
    world = room(nodes)
    count = steady(world, 1.0)
    if fault == "pause":
        world.pause(1)
    elif fault in ("one way", "bridged"):
        world.cut(0, 1, one_way=fault == "one way")
    else:
        world.partition(1, mode=CutMode(fault))
    count = steady(world, 50.0, count)
    world.heal()
    world.resume(1)
    count = steady(world, 10.0, count)
    assert numbers(world.slots[1]) == list(range(count))


def test_resets_lose_nothing_and_signal_no_gap() -> None:
    world, count = room(), 0
    for second in range(12):
        count = steady(world, 1.0, count)
        world.publish(0, "room", b"%d" % count)
        count += 1
        world.reset(0, 1, late_s=second % 3 * 0.3)
        world.reset(1, 0)
    world.run_for(2.0)
    assert numbers(world.slots[1]) == list(range(count))
    assert world.slots[1].gaps_at == []


def test_longer_outage_frees_the_memory_and_signals_a_gap_before_later_messages() -> None:
    world = room(resume_s=10.0)
    count = before = steady(world, 1.0)
    world.partition(1)
    count = steady(world, 8.0, count)
    assert world.slots[0].sender.counters()["publications_held"] in (80, 81)  # one in flight
    count = steady(world, 12.0, count)
    assert world.slots[0].sender.counters()["outboxes_bytes"] == 0
    world.heal()
    count = steady(world, 10.0, count)
    assert numbers(world.slots[1])[-1] == count - 1
    assert world.slots[1].gaps_at[0] == before


def test_nothing_is_held_for_a_peer_whose_host_refuses() -> None:
    world = room()
    world.crash(1)
    steady(world, 1.0)
    assert not world.slots[0].sender.held


# ---------------------------------------------------------------- the first message


@pytest.mark.parametrize("paused_s", [0.0, 2.0, 20.0])
def test_first_message_reaches_a_subscriber_that_is_paused(paused_s: float) -> None:
    world = room()
    world.pause(1)
    script(world, b"7")
    world.run_for(paused_s)
    world.resume(1)
    world.run_for(3.0)
    assert numbers(world.slots[1]) == [7]


@pytest.mark.parametrize("publisher_sharded", [False, True])
@pytest.mark.parametrize("subscriber_sharded", [False, True])
@pytest.mark.parametrize("opened_after_s", [0.0, 40.0])  # before and after resume_s is over
@pytest.mark.parametrize("member", ["none", "subscriber", "worker"])
def test_peer_that_reconnects_after_resume_s_gets_messages_before_its_members_are_known(
    publisher_sharded: bool, subscriber_sharded: bool, opened_after_s: float, member: str
) -> None:
    world = room(2, resume_s=1.0)
    publisher, subscriber = world.slots
    world.open_scope(1, "side", sharded=subscriber_sharded)
    if member != "none":
        world.join(1, "hall", "bob", scope="side", group="workers" if member == "worker" else "")
    world.run_for(1.0)
    world.partition(1)
    world.run_for(opened_after_s)
    world.open_scope(0, "side", sharded=publisher_sharded)
    world.run_for(40.0 - opened_after_s)
    assert not publisher.engine.cluster.is_expected(subscriber.node)
    assert not publisher.engine.route("side", "hall").learning
    world.heal()
    peer = publisher.engine.cluster.peers[subscriber.node]
    step_until(world, lambda: peer.linked, within=10.0)  # publish before the first gossip arrives
    world.publish(0, "hall", b"7", scope="side")
    world.run_for(5.0)
    assert numbers(subscriber) == ([] if member == "none" else [7])
    assert not publisher.engine.route("side", "hall").learning


def test_process_that_restarts_at_a_seed_is_dialled_at_once() -> None:
    world = room()
    world.crash(0)
    world.run_for(20.0)
    world.restart(0)
    world.publish(0, "room", b"7")
    world.run_for(0.3)
    assert numbers(world.slots[1]) == [7]


def test_first_message_goes_once_to_a_queue_group_on_two_nodes() -> None:
    world = room()
    for i in (0, 2):
        world.join(i, "room", "worker", group="workers")
    world.run_until_quiet()
    script(world, b"7")
    world.run_for(1.0)
    assert numbers(world.slots[0]) + numbers(world.slots[2]) == [7] == numbers(world.slots[1])


def test_queue_group_that_is_found_late_gets_more_than_an_outbox_holds() -> None:
    world = room(2)
    world.join(0, "jobs", "worker", group="workers")
    world.outbox_bytes_max = 2048
    i = world.add_node()
    for number in range(100):
        world.publish(i, "jobs", (b"%d" % number).ljust(100))
    world.run_for(1.0)
    assert numbers(world.slots[0]) == list(range(100))


def test_messages_for_a_script_without_members_are_no_loss_when_it_ends() -> None:
    world = room()
    other = world.add_node()
    world.run_for(0.1)
    i = script(world, b"7")
    reports = []
    world.slots[i].publications.report = reports.append
    while world.slots[i].engine.link_of(world.slots[other].node) is None:
        world.run_for(0.0001)
    world.goodbye(other)
    world.run_for(1.0)
    assert world.slots[i].publications.unknown + world.slots[i].publications.unsent == 1
    assert reports == []


@pytest.mark.parametrize("opened", [None, "full", "sharded"])
@pytest.mark.parametrize("sharded", [False, True])
def test_loss_for_a_known_member_is_reported_while_another_scope_is_unsynced(
    sharded: bool, opened: str | None
) -> None:
    world = World(1, nodes=3)
    for i in range(3):
        world.open_scope(i, "chat", sharded=sharded)
    world.join(1, "room", "ann", scope="chat")
    world.open_scope(1, "game", sharded=opened == "sharded")
    world.run_for(10.0)
    world.pause(1)
    world.publish(0, "room", b"7", scope="chat")
    if opened:
        world.open_scope(0, "game", sharded=opened == "sharded")
    world.run_for(0.1)
    world.crash(1)
    world.run_for(5.0)
    assert world.slots[0].losses == [world.slots[1].node]


def losses_to_an_unsynced_peer(*, is_direct):
    world = World(1, nodes=3)
    world.open_scope(1, "game")
    world.join(1, "room", "ann", scope="game")
    world.run_for(10.0)
    world.pause(1)
    world.open_scope(0, "game")
    direct = Outgoing("game", "", b"7", owner=world.slots[1].node, client="ann")
    world.slots[0].publish(direct if is_direct else Outgoing("game", "room", b"7"))
    world.run_for(0.1)
    world.crash(1)
    world.run_for(5.0)
    return len(world.slots[0].losses)


def test_direct_message_to_an_unsynced_peer_is_no_guess():
    assert losses_to_an_unsynced_peer(is_direct=False) == 0
    assert losses_to_an_unsynced_peer(is_direct=True) == 1


def test_planted_bug_that_takes_a_direct_message_for_a_guess_hides_its_loss(monkeypatch):
    monkeypatch.setattr(held, "_has_direct_message", lambda _: False)
    assert losses_to_an_unsynced_peer(is_direct=True) == 0


@pytest.mark.parametrize("age_s", [0.5, 10.0])
def test_loss_for_a_known_member_of_a_closing_node_is_reported_by_a_new_node(age_s: float) -> None:
    world = room()
    i = script(world, b"7")
    world.run_for(age_s)
    world.publish(i, "room", b"8")
    world.goodbye(1)
    world.run_for(5.0)
    assert numbers(world.slots[1]) == [7]
    assert world.slots[i].losses == [world.slots[1].node]


@pytest.mark.parametrize("after_ms", range(0, 30, 3))
def test_first_message_is_no_loss_for_a_closing_node_with_other_members(after_ms: int) -> None:
    world = room()
    world.join(2, "hall", "bob")
    world.run_for(5.0)
    i = script(world, b"7")
    world.run_for(after_ms / 1000)
    world.goodbye(2)
    world.run_for(5.0)
    assert (numbers(world.slots[1]), world.slots[i].losses) == ([7], [])


@pytest.mark.parametrize(("after_s", "is_exempt"), [(1.0, True), (5.0, False)])
def test_broadcasts_of_a_guess_are_exempt_only_for_a_few_seconds(after_s, is_exempt) -> None:
    world = room()
    i = script(world, b"7")
    world.run_for(after_s)
    guesses = world.slots[i].engine.replication.guessed_until(world.slots[1].node)
    assert ("default" in guesses) == is_exempt


def test_scope_that_closes_while_it_is_unsynced_hides_no_later_loss() -> None:
    world = room()
    world.open_scope(1, "game")
    world.run_for(1.0)
    world.open_scope(0, "game")
    world.close_scope(0, "game")
    world.run_for(10.0)
    world.publish(0, "room", b"7")
    world.crash(1)
    world.run_for(5.0)
    assert world.slots[0].losses == [world.slots[1].node]


def test_refused_message_to_one_client_is_a_gap() -> None:
    world = World(1, nodes=2, settle=True, config=Config(outbox_high_water_bytes=1024))
    world.join(1, "room", "ann")
    world.run_for(1.0)
    world.lag(0, 1)
    to_ann = Outgoing("default", "", bytes(500), owner=world.slots[1].node, client="ann")
    receipts = [world.slots[0].dispatcher.send(to_ann, None) for _ in range(10)]
    world.unlag()
    world.run_for(1.0)
    assert 0 < sum(receipt.members for receipt in receipts) < 10
    assert world.slots[1].gaps_at == [sum(receipt.members for receipt in receipts)]


def test_fresh_node_does_not_wait_for_a_node_that_others_call_down() -> None:
    world = room()
    world.pause(1)
    world.run_for(10.0)
    i = script(world, b"7")
    world.run_for(0.1)
    assert world.slots[i].engine.unknown("default").awaited == []


# ---------------------------------------------------------------- publishers that came and went


@pytest.mark.parametrize("fault", ["pause", "sleep", "partition"])
def test_subscriber_that_was_away_while_a_script_ran_is_told(fault: str) -> None:
    world = room()
    if fault == "partition":
        world.partition(1, {0, 2, 3})
    else:
        world.pause(1, clock_stands=fault == "sleep")
    world.run_for(6.0)
    i = script(world, b"7")
    world.run_for(0.5)
    world.goodbye(i)
    world.heal()
    world.resume(1)
    world.run_for(8.0)
    assert world.slots[1].gaps_at
    assert world.slots[0].gaps_at == [] or fault == "partition"


def test_pause_before_the_first_tick_is_a_gap() -> None:
    world = World(1, nodes=1)
    process = world.slots[0]
    process.engine.cluster.start("node-0", process.endpoint, (), resolving=False)
    world.pause(0)
    world.run_for(4.0)
    world.resume(0)
    assert process.gaps_at == [0]


def test_script_that_cannot_reach_a_subscriber_has_another_node_tell_it() -> None:
    world = room()
    world.cut(1, 3)
    i = script(world, b"7")
    world.run_for(4.5)
    assert world.slots[1].gaps_at == []
    world.slots[i].engine.abandon([world.slots[1].node])
    world.goodbye(i)
    world.run_for(0.1)
    assert world.slots[1].gaps_at


def test_only_peer_that_ended_behind_a_partition_leaves_a_gap() -> None:
    world = room(2)
    world.partition(1)
    steady(world, 4.0)
    world.goodbye(0)
    world.heal()
    world.run_for(10.0)
    assert world.slots[1].gaps_at


# ---------------------------------------------------------------- planted bugs


def gap_never_flagged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Stream, "count_gap_now", lambda _: None)


def dropped_messages_not_counted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outbound, "skip", lambda *_, **__: None)
    patch.setattr(Stream, "count_gap_now", lambda _: None)


def repeats_delivered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(accounting, "_without_first", lambda messages, _: (messages, 0))


def held_in_reverse(patch: pytest.MonkeyPatch) -> None:
    plain = Held.take
    patch.setattr(Held, "take", lambda self: list(plain(self))[::-1])


def unanswered_confirmation_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Confirmations, "leaves_gap", lambda *_: False)


def gap_signalled_late(patch: pytest.MonkeyPatch) -> None:
    plain = Process.signal_gap
    patch.setattr(Process, "signal_gap", lambda self, x: self.world.later(1.0, plain, self, x))


PLANTS = [
    (gap_never_flagged, "on_gap was not called"),
    (dropped_messages_not_counted, "on_gap was not called"),
    (unanswered_confirmation_forgotten, "on_gap was not called"),
    (gap_signalled_late, "on_gap was not called"),
    (repeats_delivered, "delivered twice"),
    (held_in_reverse, "out of order"),
]


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTS))
def test_planted_bug_breaks_a_random_world(plant, failure, pinned):
    pinned(plant, check_world, failure)


@pytest.mark.parametrize(("cls", "name"), [(Discovery, "replay_since"), (Unsynced, "add")])
def test_planted_bug_loses_a_first_message(cls, name, pinned):
    def plant(patch):
        patch.setattr(cls, name, lambda *_: float("inf"))

    pinned(plant, run_rolling_restarts, "on_gap was not called")
