"""Lasting channels in simulated clusters."""

import pytest
from msgspec import msgpack

from crdtpubsub import QueueFullError
from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.engine.lasting import rows, store
from crdtpubsub._protocol.engine.lasting.repairs import LastingRepairs
from crdtpubsub._protocol.waits.changes import all_changes_seen
from crdtpubsub._protocol.waits.digests import CatchUp, Convergence
from crdtpubsub._protocol.wire.messages import Ask, Creators
from crdtpubsub.sim import CutMode, World
from tests.sim.clusters import Mesh
from tests.sim.helpers import QUICK, seeds, sent_messages
from tests.sim.worlds.lasting import LastingHistory, add, delete, finish, lasting


def lists(world):
    return {world.channels(process.index) for process in world.running()}


def warnings(world, i):
    return [note.kind for note in world.slots[i].notes if note.kind.startswith("lasting")]


def is_about_lasting(record):
    return getattr(record, "scope", "").startswith("lasting:")


def run_script(world, *calls):
    script = world.add_node()
    for call, channel in calls:
        call(world, script, channel)
    world.goodbye(script)


def forget_deletions_at_once(patch):
    patch.setattr(rows, "REMEMBERED_MAX", 0)


def delete_what_a_peer_lacks(patch):
    plain = LastingRepairs.on_rows

    def on_rows(self, peer, reply):
        known = {row.entry.owner for row in reply.rows}
        for entry, _ in [*self._store.rows]:
            if entry.owner not in known:
                self._store.merge(Delta(entry.owner, entry.ranges, {}))
        plain(self, peer, reply)

    patch.setattr(LastingRepairs, "on_rows", on_rows)


@pytest.mark.parametrize("plant", [forget_deletions_at_once, delete_what_a_peer_lacks])
def test_random_clusters_catch_a_planted_bug(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="is wrong on node"):
        [LastingHistory(seed).run() for seed in range(12)]


def test_new_scripts_add_and_delete():
    world = World(1, 3, settle=True)
    run_script(world, (add, "a"), (add, "b"))
    assert lists(world) == {("a", "b")}
    run_script(world, (delete, "a"))
    assert lists(world) == {("b",)}
    assert world.slots[0].engine.census("default") == (1, 0)


@pytest.mark.parametrize("adder", [0, 1])
def test_repeated_add_wins_over_a_concurrent_deletion(adder):
    world = World(1, 3, settle=True)
    add(world, 0, "room")
    world.partition([2])
    add(world, adder, "room")
    delete(world, 2, "room")
    assert warnings(world, adder) == ["lasting_unconfirmed"]
    world.heal()
    world.run_for(20)
    assert lists(world) == {("room",)}


@pytest.mark.parametrize("absence", ["pause", "partition of two"])
@pytest.mark.parametrize("absent_s", [5, 2 * QUICK.forget_after_s])
def test_no_absence_restores_a_channel(absence, absent_s):
    world = World(1, 4, config=QUICK, settle=True)
    run_script(world, (add, "room"))
    if absence == "pause":
        world.pause(3)
    else:
        world.partition([2, 3], mode=CutMode.BREAK)
    world.run_for(5)
    delete(world, 0, "room")
    world.run_for(absent_s)
    world.resume(3)
    world.heal()
    world.run_for(40)
    assert lists(world) == {()}


@pytest.mark.parametrize(("later", "expected"), [(2, ()), (3, ("room",))])
def test_deletion_is_forgotten_exactly_at_the_count(later, expected, monkeypatch):
    monkeypatch.setattr(rows, "REMEMBERED_MAX", 3)
    world = World(1, 3, config=QUICK, settle=True)
    run_script(world, (add, "room"))
    world.partition([2], mode=CutMode.BREAK)
    world.run_for(5)
    delete(world, 0, "room")
    for _ in range(later):
        add(world, 1, "other")
        delete(world, 0, "other")
        world.restart(1)
        world.run_for(5)
    world.heal()
    world.run_for(40)
    assert lists(world) == {expected}


def test_running_creator_keeps_its_deletion_beyond_the_count(monkeypatch):
    monkeypatch.setattr(rows, "REMEMBERED_MAX", 1)
    world = World(1, 3, config=QUICK, settle=True)
    add(world, 0, "room")
    world.partition([2], mode=CutMode.BREAK)
    delete(world, 1, "room")
    add(world, 1, "other")
    delete(world, 1, "other")
    world.run_for(60)
    assert len(lasting(world, 0).store.rows) == 1
    world.heal()
    world.run_for(60)
    assert lists(world) == {()}


@pytest.mark.parametrize("seed", seeds(1, nightly=8))
def test_random_clusters_that_forget_deletions_converge(seed, monkeypatch):
    """A forgotten deletion may be undone, so this only requires that all nodes agree."""
    monkeypatch.setattr(rows, "REMEMBERED_MAX", 1 + seed % 4)
    history = LastingHistory(seed)
    for _ in range(4):
        history.churn()
        history.world.heal()
        history.converge(history.nodes)
        history.world.run_for(10)
        assert len({frozenset(lasting(history.world, i).store.rows) for i in history.nodes}) == 1
        assert len(lists(history.world)) == 1


@pytest.mark.slow
def test_records_stay_small_with_all_deletions_that_are_remembered(monkeypatch):
    def largest_bytes():
        sizes = [len(msgpack.encode(x)) for x in sent if is_about_lasting(x)]
        sent.clear()
        return max(sizes)

    world = Mesh(1, 1, settle=True)
    for n in range(1, rows.REMEMBERED_MAX + 1):
        lasting(world, 0).store.merge(Delta(f"{n:032x}", (1, 3), {}), n)
    sent = sent_messages(monkeypatch)
    new = world.add_node()
    finish(world, new, CatchUp(world.slots[new].dispatcher).met(1, None))
    assert len(lasting(world, new).store.rows) == rows.REMEMBERED_MAX
    assert largest_bytes() < 500_000

    add(world, 0, "room")
    lasting(world, 0).store.delete("room")  # without a push
    finish(world, new, Convergence(world.slots[new].dispatcher).converged(None))
    assert world.channels(new) == ()
    assert largest_bytes() < 5_000

    replication = world.slots[new].engine.replication
    world.slots[new].feed(lambda _: replication.ask_about_lasting("default"))
    world.run_for(1)
    assert not world.slots[new].feed(lambda _: replication.ask_about_lasting("default"))
    assert sum(isinstance(x, Ask) for x in sent if is_about_lasting(x)) == 1
    assert largest_bytes() < 50_000


@pytest.mark.parametrize("change", ["add", "delete"])
@pytest.mark.parametrize("wait", ["met", "synced", "converged"])
def test_wait_covers_a_change_whose_push_was_lost(wait, change):
    world = World(1, 3, settle=True)
    add(world, 1, "a")
    add(world, 1, "b")
    replica = lasting(world, 0)
    getattr(replica, change)("c" if change == "add" else "a")
    world.slots[0].engine.take()  # drops the push
    if wait == "met":
        finish(world, 2, CatchUp(world.slots[2].dispatcher).met(2, None))
    elif wait == "synced":
        finish(world, 0, all_changes_seen(world.slots[0].dispatcher, "default", None))
    else:
        finish(world, 0, Convergence(world.slots[0].dispatcher).converged(None))
    assert world.channels(2) == (("a", "b", "c") if change == "add" else ("b",))


@pytest.mark.parametrize("limit", ["CHANNELS_MAX", "CREATORS_MAX"])
def test_add_raises_at_a_limit_and_merges_accept_the_overshoot(limit, monkeypatch):
    monkeypatch.setattr(store, limit, 1)
    world = World(1, 3, settle=True)
    world.run_for(5)
    world.add_channel(0, "a", outlives_node=True)
    world.add_channel(1, "b", outlives_node=True)
    world.run_for(1)
    with pytest.raises(QueueFullError, match="outlives_node"):
        add(world, 2, "c")
    add(world, 0, "a")
    assert lists(world) == {("a", "b")}


def test_merge_far_beyond_the_limit_is_refused_with_a_warning(monkeypatch):
    monkeypatch.setattr(store, "CREATORS_MAX", 1)
    world = World(1, 1)
    for n in range(store.OVERSHOOT_MAX + 1):
        lasting(world, 0).store.merge(Delta(f"{n + 1:032x}", (1, 2), {f"room-{n}": {"1": 1}}))
    world.slots[0].perform()
    assert len(world.channels(0)) == store.OVERSHOOT_MAX
    assert warnings(world, 0) == ["lasting_full"]


def test_new_node_numbers_its_deletion_above_those_that_it_has_yet_to_fetch():
    world = World(1, 2, settle=True)
    lasting(world, 0).store.rows.on_deletion(70)
    add(world, 0, "room")
    delete(world, 1, "room")
    assert [row.last_deletion for row in lasting(world, 0).store.rows] == [71]


def test_inadmissible_delta_does_not_prevent_convergence():
    world = World(1, 2, settle=True)
    lasting(world, 0).store.merge(Delta("1" * 32, (2**40, 2**40 + 1), {"room": {"1": 2**40}}))
    finish(world, 0, Convergence(world.slots[0].dispatcher).converged(None))
    assert not lasting(world, 0).store.members.holds("1" * 32)


def test_closing_the_only_copy_of_a_script_warns_although_the_peer_once_agreed(monkeypatch):
    world = World(1, 2, settle=True)
    add(world, 0, "shared")
    monkeypatch.setattr(store, "CHANNELS_MAX", 1)
    lasting(world, 0).store.merge(Delta("1" * 32, (1, 2), {"room": {"1": 1}}))
    monkeypatch.setattr(store, "OVERSHOOT_MAX", 1)  # so the peer never catches up
    replication = world.slots[0].engine.replication
    assert world.slots[0].feed(lambda _: replication.ask_about_lasting("default"))
    world.run_for(1)
    world.slots[0].feed(lambda _: replication.close_lasting())
    assert warnings(world, 0) == ["lasting_lost"]


def test_met_covers_a_deletion_of_a_peer_that_lacks_more_deletions():
    world = World(1, 2, settle=True)
    for channel in "abcd":
        add(world, 0, channel)
    for i, channel in [(0, "a"), (1, "b"), (1, "c")]:
        lasting(world, i).store.delete(channel)  # without a push

    def met():
        yield from CatchUp(world.slots[1].dispatcher).met(1, None)
        assert world.channels(1) == ("d",)

    finish(world, 1, met())


def test_deletion_holds_although_it_is_forgotten_at_once(monkeypatch):
    monkeypatch.setattr(rows, "REMEMBERED_MAX", 1)
    world = World(1, 2, settle=True)
    add(world, 0, "room")
    lasting(world, 0).store.delete("room")
    (row,) = lasting(world, 0).store.rows
    lasting(world, 1).store.merge(Delta("1" * 32, (1, 2), {}), 70)
    lasting(world, 1).store.merge_row(row)
    assert world.channels(1) == ()


def test_new_node_that_closes_without_waiting_does_not_warn_of_what_it_has_fetched():
    """The node of an RQ job waits only briefly for a busy peer."""
    world = World(1, 1, settle=True)
    add(world, 0, "room")
    job = world.add_node()
    while not world.channels(job):
        world.run_for(0.0002)
        assert world.now < 60
    world.slots[job].feed(lambda _: world.slots[job].engine.replication.close_lasting())
    assert warnings(world, job) == []


def test_node_does_not_keep_requesting_the_rows_of_a_peer_that_is_fetching_them(monkeypatch):
    world = Mesh(1, 1, settle=True)
    for n in range(200):
        lasting(world, 0).store.merge(Delta(f"{n + 1:032x}", (1, 2), {f"room-{n}": {"1": 1}}))
    sent = sent_messages(monkeypatch)
    new = world.add_node()
    repairs = world.slots[new].engine.replication.repairs
    while len(world.channels(new)) < 200:
        if world.channels(new):
            peers = [world.slots[0].engine.me]
            world.slots[new].feed(lambda _, peers=peers: repairs.request_digests("default", peers))
        world.run_for(0.001)
        assert world.now < 60
    assert not [x for x in sent if isinstance(x, Creators) and any(x.sums)]
