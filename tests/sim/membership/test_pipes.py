"""A join in a peer's pipe counts as known there, and any doubt falls back to a question."""

from random import Random

import pytest

from crdtpubsub._protocol.delivery.buffers.outbox import Outbox
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.pipes import reader
from crdtpubsub._protocol.engine.pipes.reader import PipeReader
from crdtpubsub._protocol.engine.pipes.writer import PipeWriter
from crdtpubsub._protocol.engine.replication.deferred_writes import DeferredWrites
from crdtpubsub._protocol.engine.replication.ledger import Ledger
from crdtpubsub._protocol.engine.replication.pace import Pace
from crdtpubsub._protocol.engine.replication.replication import Replication
from crdtpubsub._protocol.engine.replication.unsynced import Unsynced
from crdtpubsub.config import Config
from crdtpubsub.sim.pipes import PipedWorld, SimulatedPipes
from tests.sim.helpers import member_changes, metadata, roomy, seeds
from tests.sim.subscribers import begin, received, subscribe


def settled(nodes=3, **options):
    world = PipedWorld(1, nodes, settle=True, **options)
    for process in world.slots:
        roomy(process)
    world.run_for(3.0)
    return world


def piped(nodes=3, **options):
    """Return a world in which node 0 has the proofs of its peers, and has no frame in flight."""
    world = settled(nodes, **options)
    world.join(1, "news")
    subscribe(world, 0, "first", "ann")
    world.run_for(2.0)
    return world


def pipes_of(world, i):
    return world.pipes[world.slots[i]]


def test_update_needs_no_frame():
    world = piped()
    frames = world.slots[0].frames_sent
    world.update(0, "first", "ann", b"new")
    assert world.slots[0].frames_sent == frames
    assert world.members(1, "first")  # merges the pipe
    assert metadata(world, 1, "first") == {"ann": b"new"}


def test_subscriber_neither_waits_nor_sends_a_frame():
    world = piped()
    frames = world.slots[0].frames_sent
    assert subscribe(world, 0, "room") == 0
    assert world.slots[0].frames_sent == frames
    assert pipes_of(world, 1).content
    assert world.views("room") == {frozenset({"reader@0"})}


def test_scope_opens_while_a_join_waits_in_the_pipe():
    world = piped()
    subscribe(world, 0, "room")
    assert pipes_of(world, 1).content
    world.open_scope(1, "side")
    assert "side" in world.slots[1].engine.replication.scopes


def test_pipes_are_proved_before_the_first_subscriber_also_with_a_later_peer():
    world = settled()
    assert subscribe(world, 0, "room") == 0
    new = world.add_node()
    world.run_for(5.0)
    assert subscribe(world, 0, "second") == subscribe(world, new, "third") == 0


def test_node_with_more_peers_than_pipes_opens_none_ahead_of_need():
    assert subscribe(settled(config=Config(pipe_peers_max=1)), 0, "room") > 0


def test_proofs_do_not_cancel_the_pause_after_a_no(monkeypatch):
    world = piped()
    pipes_of(world, 1).capacity_bytes = 0
    monkeypatch.setattr(Replication, "gossip_in", lambda *_, **__: None)  # the join never arrives
    asked = world.slots[0].sent["Ask"]
    waiting = begin(world, 0, "room")
    pipes_of(world, 1).capacity_bytes = 65_536  # the probes arrive
    world.run_for(0.3)
    assert not waiting.done
    assert 3 < world.slots[0].sent["Ask"] - asked < 20


def test_paused_peer_neither_delays_a_subscriber_nor_misses_it():
    world = piped()
    world.pause(1)
    assert subscribe(world, 0, "room") == 0
    world.run_for(1.0)
    world.resume(1, frames_first=False)
    world.publish(1, "room", b"1")
    world.run_for(1.0)
    assert (received(world, 0), world.slots[0].gap_times) == ([b"1"], [])


def test_round_that_needs_answers_is_not_ended_by_later_writes():
    world = piped()
    world.pause(1)
    awaited = begin(world, 0, "logouts", needs_answers=True)
    begin(world, 0, "room")
    world.run_for(0.3)
    assert not awaited.done
    world.resume(1)
    world.run_for(0.05)
    assert awaited.done


@pytest.mark.parametrize("lacking", ["shares_pipe", "shares_page"])
def test_pipe_is_not_used_without_a_proof(lacking):
    world = PipedWorld(1, 3)
    setattr(pipes_of(world, 1), lacking, False)
    pipes_of(world, 1).is_polled = True
    world.run_for(5.0)
    for n in range(5):
        assert subscribe(world, 0, f"room{n}") > 0
        assert world.members(1, f"room{n}")
        world.run_for(0.1)


@pytest.mark.parametrize("sharded", [0, 1])
def test_sharded_node_on_either_side_is_asked(sharded):
    world = piped(2)
    for i in range(2):
        world.open_scope(i, "s", sharded=i == sharded)
    for n in range(3):
        world.run_for(1.0)
        assert subscribe(world, 0, f"room{n}", scope="s") > 0


@pytest.mark.parametrize("cause", ["full", "closed", "long"])
def test_join_that_took_the_link_is_asked_about_even_by_a_later_round(cause):
    world = piped()
    if cause == "full":
        pipes_of(world, 1).capacity_bytes = 0
    elif cause == "closed":
        pipes_of(world, 0).close_all()
    world.join(0, "earlier", meta=bytes(4096) if cause == "long" else None)
    pipes_of(world, 1).capacity_bytes = 4096
    assert subscribe(world, 0, "room") > 0
    assert world.members(1, "earlier")
    world.run_for(0.1)
    assert subscribe(world, 0, "later") == 0


def test_round_whose_write_fails_asks_at_once():
    world = piped()
    pipes_of(world, 1).capacity_bytes = 0
    world.join(0, "earlier")
    pipes_of(world, 2).capacity_bytes = 0
    assert 0 < subscribe(world, 0, "room") < 0.05


def test_pipes_take_over_without_a_quiet_moment(monkeypatch):
    monkeypatch.setattr(PipeWriter, "probe_new_peers", lambda *_: None)
    world = settled()
    for n in range(100):
        awaited = begin(world, 0, f"room{n}")
        was_done_at_once = awaited is None or awaited.done
        world.run_for(0.0005)
    assert was_done_at_once


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize("change", ["left", "updated"])
def test_leave_and_update_wait_for_earlier_messages_but_a_join_does_not(change, is_queued):
    """This holds for two nodes only: a third one can relay the change ahead of the messages."""
    world = piped(2)
    member_changes(world, 1)
    before_message = []
    world.slots[1].on_delivery = lambda _: before_message.extend(member_changes(world, 1))
    world.lag(0, 1)
    world.slots[0].publish(*[Outgoing("default", "news", b"%d" % n) for n in range(1 + is_queued)])
    if change == "left":
        world.leave(0, "first", "ann")
    else:
        world.update(0, "first", "ann", b"new")
    assert subscribe(world, 0, "room") == 0
    assert world.members(1, "room")
    world.run_for(1.5)
    assert metadata(world, 1, "first") == {"ann": b""}
    world.unlag()
    world.run_for(0.05)
    assert before_message == [("joined", "reader@0")]
    assert member_changes(world, 1) == [(change, "ann@0")]


@pytest.mark.parametrize("pause_s", [0.0, 0.1, 0.7])
def test_rejoin_does_not_end_the_old_membership_ahead_of_earlier_messages(pause_s):
    world = piped()
    world.lag(0, 1)
    world.publish(0, "news", b"1")
    world.leave(0, "first", "ann")
    world.run_for(pause_s)
    world.join(0, "first", "ann", meta=b"new")
    world.run_for(0.1)
    assert world.members(1, "first")
    assert metadata(world, 1, "first") == {"ann": b""}
    world.unlag()
    world.run_for(0.05)
    assert metadata(world, 1, "first") == {"ann": b"new"}


@pytest.mark.parametrize("pause_s", [0.0, 0.1])
@pytest.mark.parametrize("behind", ["message", "long push", "nothing"])
def test_successor_in_a_channel_waits_until_the_peers_have_the_leave(behind, pause_s):
    world = piped()
    world.lag(0, 1)
    if behind == "message":
        world.publish(0, "news", b"1")
    elif behind == "long push":
        world.join(0, "other", meta=bytes(4096))
    subscribe(world, 2, "elsewhere")
    world.leave(0, "first", "ann")
    world.run_for(pause_s)
    awaited = begin(world, 0, "first", "bob")
    assert awaited.done is (behind == "nothing")
    world.unlag()
    while not awaited.done:
        world.run_for(0.0001)
    assert world.views("first") == {frozenset({"bob@0"})}


@pytest.mark.parametrize("obstacle", ["message", "full pipe"])
@pytest.mark.parametrize("change", ["update", "leave"])
def test_exact_round_waits_for_a_change_that_follows_a_written_join(change, obstacle):
    world = piped()
    world.join(0, "first", "bob")
    world.run_for(0.1)
    for client in ("x", "y"):  # after these pushes, the change waits for the round
        world.join(0, "other", client)
    world.lag(0, 1)
    if obstacle == "message":
        world.publish(0, "news", b"1")
    else:
        pipes_of(world, 1).capacity_bytes = 0
    if change == "update":
        world.join(0, "first", "bob", group="workers")
    else:
        world.leave(0, "first", "ann")
    awaited = begin(world, 0, "first", "bob")
    assert not awaited.done
    world.unlag()
    world.run_for(0.1)
    assert awaited.done


def test_late_timers_make_the_rounds_of_a_busy_site_share_pushes():
    world = piped()
    process = world.slots[0]
    pace = process.engine.replication.join_acks.pace
    for _ in range(100):
        pace.on_asked(process.clock())
    assert subscribe(world, 0, "a") == subscribe(world, 0, "b") == 0
    world.run_for(0.003)
    pace.on_timer(0.05)
    assert begin(world, 0, "c") is begin(world, 0, "d")


def test_every_peer_counts_a_round_although_the_next_push_is_for_one_of_them(monkeypatch):
    world = piped()
    subscribe(world, 0, "room")
    assert world.views("room") == {frozenset({"reader@0"})}
    counted = []
    monkeypatch.setattr(Pace, "on_asked", lambda pace, _: counted.append(pace))
    world.join(0, "ahead", "bob")
    world.publish(0, "news", b"1")  # only node 1 gets the join at once
    world.run_for(0.1)
    assert world.views("ahead") == {frozenset({"bob@0"})}
    assert len(counted) == len(set(counted)) == 2


def test_peer_that_raises_its_incarnation_under_load_keeps_its_pipe():
    world = piped()
    peer = world.slots[1]
    peer.feed(lambda writer: writer.cluster.raise_incarnation())
    world.run_for(0.002)
    assert world.slots[0].engine.cluster.peers[peer.node].info == peer.engine.info
    assert subscribe(world, 0, "room") == 0


def test_peer_that_has_reopened_its_scope_unnoticed_is_asked():
    world = piped(2)
    for process in world.slots:
        process.feed(lambda writer: writer.open_scope("site"))
    world.run_for(3.0)
    assert subscribe(world, 0, "first", scope="site") == 0
    world.lag(1, 0)
    world.slots[1].feed(lambda writer: writer.close_scope("site"))
    world.slots[1].feed(lambda writer: writer.open_scope("site"))
    assert not begin(world, 0, "room", scope="site").done


def test_waiting_leave_applies_when_its_writer_is_killed():
    world = piped(2)
    world.lag(0, 1)
    world.publish(0, "news", b"1")
    world.leave(0, "first", "ann")
    world.crash(0)
    world.run_for(3.0)
    assert not world.members(1, "first", include_down=True)
    assert not world.slots[1].engine.pipe_reader.waiting


def test_writer_that_was_hidden_waits_for_answers():
    world = piped()
    world.pause(0, clock_stands=True)
    world.run_until(lambda: world.states(1)[0] == "down", within=20)
    world.slots[0].paused = False  # its caller runs before its I/O thread
    assert not begin(world, 0, "room").done


def test_damaged_pipe_loses_no_join_and_no_message_and_leaves_a_gap():
    world = piped()
    writer = world.slots[0]
    replication = writer.engine.replication
    peer = writer.engine.cluster.peers[world.slots[1].node]
    world.lag(1, 0)
    writer.feed(lambda _: replication.repairs.send_digest(replication.scopes["default"], peer))
    assert subscribe(world, 0, "room") == 0
    pipes_of(world, 1).content[0] ^= 0xFF
    world.run_for(0.05)  # the digest arrives, which predates the join
    assert not world.members(1, "room")
    world.publish(1, "room", b"1")
    world.unlag()
    world.run_for(0.1)
    assert world.members(1, "room")
    assert received(world, 0) == [b"1"]
    assert writer.gap_times
    assert [note.kind for note in world.slots[1].notes] == ["pipe_revoked"]
    assert subscribe(world, 0, "asked") > 0
    assert subscribe(world, 0, "piped") == 0


def test_join_beyond_the_common_limit_waits_for_an_answer():
    world = piped(config=Config(owner_members_max=2))
    assert subscribe(world, 0, "second") == 0
    assert not begin(world, 0, "third").done


def test_join_beyond_the_lower_limit_of_a_reader_leaves_a_gap():
    world = piped(config=Config(owner_members_max=2))
    world.slots[0].engine.cluster.config = Config()
    assert subscribe(world, 0, "second") == subscribe(world, 0, "third") == 0
    world.run_for(1.0)
    assert world.slots[0].gap_times
    assert not begin(world, 0, "fourth").done


def test_waiting_pushes_are_bounded(monkeypatch):
    monkeypatch.setattr(reader, "WAITING_MAX", 2)
    world = piped(2)
    world.lag(0, 1)
    world.publish(0, "news", b"1")
    for n in range(5):
        subscribe(world, 0, f"room{n}")
        world.leave(0, f"room{n}", "reader")
    world.slots[1].merge_pipe()
    assert [*map(len, world.slots[1].engine.pipe_reader.waiting.values())] == [2]
    world.unlag()
    world.run_until_quiet()


@pytest.mark.parametrize("seed", seeds(2, nightly=6))
def test_all_peers_list_a_subscriber_when_its_wait_ends(seed):
    rng = Random(seed)
    world = PipedWorld(seed, 4, settle=True)
    last_clients = {}
    for n in range(150):
        i, j = rng.sample(range(4), 2)
        pipes_of(world, j).capacity_bytes = rng.choice((0, 200, 65_536, 65_536, 65_536))
        world.publish(i, f"room{rng.randrange(n + 1)}", b"%d" % n)
        world.leave(i, f"room{rng.randrange(n + 1)}", "reader")
        world.join(i, f"plain{n}")
        world.leave(i, f"own{i}", last_clients.get(i, "none"))
        last_clients[i] = f"c{n}"
        subscribe(world, i, f"own{i}", f"c{n}", limit_s=2.0)
        assert world.members(j, f"own{i}") == {f"c{n}@{i}"}
        subscribe(world, i, f"room{n}", limit_s=2.0)
        assert world.members(j, f"room{n}")
        assert world.members(j, f"plain{n}")
        world.run_for(rng.choice((0.0, 0.0, 0.01)))
    assert min(world.counters()[name] for name in ("pipe_writes", "pipe_fallbacks")) > 10


def ignore_failures(self, state, event):
    for pipe in self.proved[state].values():
        pipe.written_below = event.top


@pytest.mark.parametrize(
    ("bug", "test", "arguments"),
    [
        (
            (PipeWriter, "on_written", ignore_failures),
            test_all_peers_list_a_subscriber_when_its_wait_ends,
            [0],
        ),
        (
            (SimulatedPipes, "shows_nonce", lambda *_: True),
            test_pipe_is_not_used_without_a_proof,
            ["shares_page"],
        ),
        (
            (Outbox, "position", lambda _: (0, 0)),
            test_leave_and_update_wait_for_earlier_messages_but_a_join_does_not,
            ["left", False],
        ),
        (
            (DeferredWrites, "has_unconfirmed_change", lambda *_: False),
            test_all_peers_list_a_subscriber_when_its_wait_ends,
            [0],
        ),
        (
            (Ledger, "has_rejoin", lambda *_: False),
            test_rejoin_does_not_end_the_old_membership_ahead_of_earlier_messages,
            [0.1],
        ),
        ((PipeReader, "revoke", lambda _: None), test_writer_that_was_hidden_waits_for_answers, []),
        (
            (Unsynced, "add_until_reply", lambda self, peer, _: self.add(peer)),
            test_damaged_pipe_loses_no_join_and_no_message_and_leaves_a_gap,
            [],
        ),
    ],
)
def test_planted_bug_is_found(monkeypatch, bug, test, arguments):
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError):
        test(*arguments)
