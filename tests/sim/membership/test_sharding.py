"""Sharded scopes on simulated time: marks, routes, and what is not sent."""

from collections import Counter
from dataclasses import replace
from functools import partial
from operator import is_

import pytest

from crdtpubsub._crdt.delta import PATTERN
from crdtpubsub._crdt.marks import mark_of
from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.engine.messaging.routes import Route
from crdtpubsub._protocol.engine.sharding.announcer import FRAMES_PER_S
from crdtpubsub._protocol.engine.sharding.follows import FOLLOWED_S, REPEAT_S, Followers
from crdtpubsub._protocol.waits.changes import seen_by_linked
from crdtpubsub._protocol.wire.messages import Digest
from crdtpubsub.names import DECLARATION
from crdtpubsub.sim import World
from crdtpubsub.sim.checks import Checks
from tests.conftest import scaled
from tests.sim.helpers import sent_messages
from tests.sim.sharded import CHAT, follow, join, leave, sharded_world, state


def reset_links(world: World, *targets: int) -> None:
    """Break the links that lead to these nodes."""
    for i in targets:
        for link in world.links_to(world.slots[i]):
            world.break_link(link, refused=False)


def records_sent(world: World, kind: str = "Marks") -> int:
    """Return how many records of a kind all nodes have sent."""
    return sum(process.sent.get(kind, 0) for process in world.slots)


def marks_are_right(world: World) -> bool:
    """Return whether each running sharded node knows where all others have members."""
    running = {process.node: process for process in world.running()}
    for process in running.values():
        interests = state(process).interests
        if set(interests.peers) != running.keys() - {process.node} or interests.unknown:
            return False
        for node_id, told in interests.peers.items():
            theirs = state(running[node_id]).announcer.marks
            if (told.version, told.count, told.sum) != (theirs.version, len(theirs), theirs.sum):
                return False
            members = running[node_id].engine.member_set(CHAT)
            for channel in members.channels_of(node_id):
                if node_id not in interests.owners(mark_of(channel)):
                    return False
    return True


@pytest.mark.slow
def test_exactly_the_members_get_a_message_over_one_frame_to_each_owner() -> None:
    world = sharded_world(1, nodes=8)
    channels = [f"channel {number}" for number in range(80)]
    owners: dict[str, set[int]] = {channel: set() for channel in channels}
    for i, process in enumerate(world.slots):
        mine = [(channel, f"client {i}") for n, channel in enumerate(channels) if n % 8 <= i % 5]
        process.feed(lambda writer, mine=mine: writer.join_many(CHAT, mine))
        for channel, _ in mine:
            owners[channel].add(i)
    world.run_for(1.0)
    assert marks_are_right(world)
    for i in range(8):
        for channel in channels:
            reached = world.publish(i, channel, b"from %d" % i, scope=CHAT)
            assert reached == (len(owners[channel] - {i}), 0, i in owners[channel])
        world.run_for(0.5)
    expected = {
        (i, f"client {i}", channel, b"from %d" % sender)
        for channel, some in owners.items()
        for i in some
        for sender in range(8)
    }
    assert Counter((p.index, *row) for p in world.slots for row in p.delivered) == Counter(expected)
    counters = world.counters()
    assert counters["publications_received"] == sum(7 * len(some) for some in owners.values())
    assert "publications_nobody" not in counters


@pytest.mark.parametrize("full", [0, 2])
def test_new_node_reaches_all_members_before_marks_arrive(full: int) -> None:
    world = sharded_world(2, nodes=6, full=full)
    for i in range(6):
        join(world, i, "room", f"client {i}")
    world.run_for(1.0)
    newcomer = world.add_node()
    world.slots[newcomer].feed(lambda writer: writer.open_scope(CHAT, sharded=True))
    engine = world.slots[newcomer].engine
    sent_to: set[str] = set()
    while len(sent_to) < 6:  # to each, as soon as there is a link
        world.run_for(0.0005)
        linked = {peer.node for peer in engine.peers() if peer.linked}
        if linked - sent_to:
            world.publish(newcomer, "room", b"%d" % len(linked), scope=CHAT)
            sent_to |= linked
            reached = {owner for owner, _ in engine.route(CHAT, "room").links}
            assert reached == linked
    world.run_for(1.0)
    assert all((f"client {i}", "room", b"6") in world.slots[i].delivered for i in range(6))


MANY_MEMBERS = 10 * min(100_000, max(2_000, scaled(10_000)))


@pytest.mark.parametrize(
    "members",
    [10_000, pytest.param(MANY_MEMBERS, marks=pytest.mark.nightly)],
)
def test_joins_within_a_node_send_nothing(members: int) -> None:
    world = sharded_world(3, nodes=10)
    for i in range(10):
        join(world, i, "room", "first")
    world.run_for(2.0)
    before = records_sent(world), records_sent(world, "Deltas")
    for i in range(10):
        rows = [("room", f"client {n}") for n in range(members // 10 - 1)]
        world.slots[i].feed(lambda writer, rows=rows: writer.join_many(CHAT, rows))
    world.run_for(2.0)
    assert (records_sent(world), records_sent(world, "Deltas")) == before
    assert len(state(world.slots[0]).interests.table) == 9
    assert sum(len(state(process).announcer.marks) for process in world.slots) == 10
    assert len(truth(world)) == members


def test_rejoin_of_the_only_member_within_a_second_costs_no_frame() -> None:
    world = sharded_world(4, nodes=4)
    join(world, 0, "room", "ann")
    world.run_for(2.0)
    before = records_sent(world)
    for _ in range(5):
        leave(world, 0, "room", "ann")
        world.run_for(0.9)
        join(world, 0, "room", "ann")
        world.run_for(0.9)
    assert records_sent(world) == before
    leave(world, 0, "room", "ann")
    world.run_for(1.5)
    assert records_sent(world) == before + 1


def test_ends_of_marks_share_the_records_of_new_ones() -> None:
    world = sharded_world(1, nodes=2)
    before = records_sent(world)
    for number in range(100):
        join(world, 0, f"reply.{number}", "ann")
        world.run_for(0.015)
        leave(world, 0, f"reply.{number}", "ann")
        world.run_for(0.015)
    assert records_sent(world) - before < 105
    world.run_for(2.0)
    assert not state(world.slots[1]).interests.peers[world.slots[0].node].count
    assert marks_are_right(world)


@pytest.mark.slow
def test_marks_are_right_soon_after_links_were_reset_under_churn() -> None:
    world = sharded_world(5, nodes=5)
    for _ in range(8):  # 2 s each
        for number in range(40):
            i, channel = number % 5, f"channel {world.rng.randrange(50)}"
            (join if world.rng.random() < 0.6 else leave)(world, i, channel, "ann")
            world.run_for(0.05)
        reset_links(world, *range(5))
    world.run_until(lambda: marks_are_right(world), within=3.0)


def test_full_nodes_hold_the_members_of_sharded_ones_and_get_no_marks() -> None:
    world = sharded_world(6, nodes=5, full=2)
    for i in range(5):
        join(world, i, "room", f"client {i}")
    world.run_for(3.0)
    everybody = {f"client {i}@{i}" for i in range(5)}
    assert world.members(3, "room", scope=CHAT) == world.members(4, "room", scope=CHAT) == everybody
    assert world.members(0, "room", scope=CHAT) == {"client 0@0", "client 3@3", "client 4@4"}
    assert [world.publish(i, "room", b"x", scope=CHAT)[0] for i in range(5)] == [4] * 5
    for i in (3, 4):
        assert not world.slots[i].engine.counters["scope_not_open"]


def followed(world: World, i: int, channel: str = "room") -> bool | None:
    return world.slots[i].engine.replication.followed(CHAT, channel)


def truth(world: World, channel: str = "room") -> set[str]:
    """Return the members of a channel as their own nodes know them."""
    return {
        f"{client}@{process.index}"
        for process in world.running()
        for client in process.engine.member_set(CHAT).clients(process.node, channel)
    }


@pytest.mark.slow
@pytest.mark.parametrize("ends", [False, True])
def test_channels_with_the_same_mark_are_followed_apart(ends: bool) -> None:
    """If `ends`, the follow of the other channel ends before the owner joins."""
    channel, other = "room:58098", "room:59557"
    assert mark_of(channel) == mark_of(other)
    world = sharded_world(1, nodes=3)
    follow(world, 0, channel)
    follow(world, 0, other)
    world.run_for(FOLLOWED_S / 2 if ends else 1.0)
    if ends:
        follow(world, 0, channel)
        world.run_for(FOLLOWED_S / 2 + 1.0)
        assert other not in state(world.slots[0]).follows
    join(world, 1, channel, "ann")
    world.run_for(0.5)
    assert len(world.members(0, channel, scope=CHAT)) == 1


def test_follower_holds_a_channel_while_it_has_readers() -> None:
    world = sharded_world(7, nodes=4, full=1)
    for i in range(4):
        for number in range(1000):
            join(world, i, "room", f"client {number}")
        join(world, i, "other", "ann")
    world.run_for(3.0)
    assert followed(world, 0) is None
    follow(world, 0)
    world.run_until(lambda: followed(world, 0) is True, within=1.0)
    assert world.members(0, "room", scope=CHAT) == truth(world)
    assert len(world.members(0, "other", scope=CHAT)) == 2  # its own, and that of the full node
    leave(world, 1, "room", "client 7")
    join(world, 2, "room", "new")
    world.slots[3].feed(
        lambda writer: writer.remove(CHAT, [(world.slots[3].node, "room", "client 8")])
    )
    world.run_for(0.1)
    assert world.members(0, "room", scope=CHAT) == truth(world)
    members = records_sent(world, "Members")
    follows = records_sent(world, "Follow")
    world.run_for(45.0)
    assert records_sent(world, "Follow") - follows == 2 * 2  # every 20 s
    assert records_sent(world, "Members") == members
    world.run_for(20.0)
    assert followed(world, 0) is None
    assert len(world.members(0, "room", scope=CHAT)) == 1999


class Watcher:
    """A snapshot of the room on one node, kept current by that node's changes alone."""

    def __init__(self, world: World, i: int) -> None:
        self.world, self.i = world, i
        follow(world, i)
        world.run_until(lambda: followed(world, i) is True, within=1.0)
        self.view = set(world.members(i, "room", scope=CHAT))
        self.position = len(world.slots[i].changes)
        assert self.view == truth(world)

    def apply_changes(self) -> None:
        changes = self.world.slots[self.i].changes
        for change in changes[self.position :]:
            if change.scope == CHAT:
                number = self.world.number(change.owner)
                left = {f"{row[1]}@{number}" for row in change.left}
                joined = {f"{row[1]}@{number}" for row in change.joined}
                assert left <= self.view
                assert not joined & (self.view - left)
                self.view = self.view - left | joined
        self.position = len(changes)
        assert self.view == self.world.members(self.i, "room", scope=CHAT)


@pytest.mark.slow
def test_followers_converge_under_churn_crashes_and_a_partition() -> None:
    world = sharded_world(8, nodes=5, watchers=[0, 1, 2])
    for i in range(5):
        join(world, i, "room", "first")
    world.run_for(1.0)
    watchers = [Watcher(world, 0), Watcher(world, 1)]
    sides = [0, 2], [1, 3, 4]
    for step in range(50):
        for _ in range(16):
            i = world.rng.randrange(5)
            if world.slots[i].running:
                client = f"client {world.rng.randrange(30)}"
                (join if world.rng.random() < 0.6 else leave)(world, i, "room", client)
            world.run_for(0.05)
            for watcher in watchers:
                watcher.apply_changes()
        world.run_for(0.2)
        for watcher in watchers:
            watcher.apply_changes()
            wrong = {int(member.split("@")[1]) for member in watcher.view ^ truth(world)}
            excused = [4] if 5 < step < 13 else sides[1 - watcher.i] if 15 < step < 40 else []
            assert wrong <= set(excused), step
        match step:
            case 5:
                world.crash(4)
            case 10:
                world.restart(4)
                world.slots[4].feed(lambda writer: writer.open_scope(CHAT, sharded=True))
            case 15:
                world.partition(*sides)
            case 30:
                world.heal()
            case 42:
                watchers.append(Watcher(world, 2))
    world.slots[0].engine.member_set(CHAT).check()


@pytest.mark.parametrize("targets", [(0,), (1,), (0, 1)])
def test_changes_during_a_link_reset_arrive_with_the_new_link(targets: tuple[int, ...]) -> None:
    world = sharded_world(1, nodes=2)
    world.slots[1].feed(lambda writer: writer.join(CHAT, "a.*", "ann", traits=PATTERN))
    join(world, 1, "room", "ann")
    follow(world, 0)
    world.run_for(1.0)
    reset_links(world, *targets)
    world.slots[1].feed(lambda writer: writer.join(CHAT, "b.*", "ann", traits=PATTERN))
    join(world, 1, "room", "bob")
    world.run_for(2.0)
    assert world.slots[0].engine.route(CHAT, "b.1").links
    assert not world.slots[0].engine.route(CHAT, "c.1").links
    assert world.members(0, "room", scope=CHAT) == truth(world)


@pytest.mark.parametrize("how", ["link reset", "frames lost", "partition"])
def test_scope_that_was_reopened_unnoticed_is_followed_again(how: str) -> None:
    world = sharded_world(1, nodes=2)
    reader, route = world.slots[1], partial(world.slots[0].engine.route, CHAT)
    reader.feed(lambda writer: writer.join(CHAT, "old.*", "ann", traits=PATTERN))
    join(world, 1, "room", "ann")
    follow(world, 0)
    world.run_for(1.0)
    weather = world.network.weather
    if how == "link reset":
        reset_links(world, 0, 1)
    elif how == "partition":
        world.partition(1)
    else:
        world.network.weather = replace(weather, loss=1.0)
    reader.feed(lambda writer: writer.close_scope(CHAT))
    reader.feed(lambda writer: writer.open_scope(CHAT, sharded=True))
    reader.feed(lambda writer: writer.join(CHAT, "new.*", "bob", traits=PATTERN))
    join(world, 1, "room", "bob")
    world.run_for(0.2)
    world.network.weather = weather
    world.heal()
    world.run_for(4.0)
    assert (bool(route("old.1").links), bool(route("new.1").links)) == (False, True)
    assert world.members(0, "room", scope=CHAT) == {"bob@1"}


def test_renewal_of_patterns_is_answered_only_if_it_lacks_a_change() -> None:
    world = sharded_world(1, nodes=2)
    reader, route = world.slots[1], partial(world.slots[0].engine.route, CHAT)
    reader.feed(lambda writer: writer.join(CHAT, "a.*", "ann", traits=PATTERN))
    world.run_for(1.0)
    members = records_sent(world, "Members")
    world.run_for(2 * FOLLOWED_S)
    assert records_sent(world, "Members") == members
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Followers, "announce", lambda *_: None)
        reader.feed(lambda writer: writer.join(CHAT, "b.*", "ann", traits=PATTERN))
        leave(world, 1, "a.*", "ann")
        world.run_for(0.1)
    assert (bool(route("a.1").links), bool(route("b.1").links)) == (True, False)
    world.run_for(REPEAT_S)
    assert (bool(route("a.1").links), bool(route("b.1").links)) == (False, True)


def test_declaration_is_followed_and_removed_but_attracts_no_messages() -> None:
    world = sharded_world(1, nodes=3, full=1)
    ender, maker, full = world.slots
    join(world, 1, "room", DECLARATION)
    world.run_for(0.1)
    assert world.publish(0, "room", b"x", scope=CHAT) == (0, 0, 0)
    follow(world, 0)
    world.run_for(0.1)
    ender.remove(CHAT, "room")
    world.run_for(0.1)
    assert [p.engine.member_set(CHAT).by_owner("room") for p in (ender, maker, full)] == [{}] * 3
    world.run_for(1.5)
    assert len(state(ender).interests.table) == 0


@pytest.mark.parametrize("full", [0, 2], ids=["sharded", "full"])
def test_new_pattern_keeps_the_routes_of_other_channels(full: int) -> None:
    world = sharded_world(1, nodes=2, full=full)
    world.run_for(3.0)  # the end of the start drops all routes

    def subscribe(user: int) -> None:
        world.slots[1].feed(
            lambda writer: writer.join(CHAT, f"user.{user}.*", "ann", traits=PATTERN)
        )
        world.run_for(0.1)

    def routes() -> list[Route]:
        return [p.engine.route(CHAT, f"user.{user}.mail") for user in (1, 2) for p in world.slots]

    subscribe(1)
    before = routes()
    subscribe(2)
    after = routes()
    assert [route.members for route in (*before, *after)] == [1, 1, 0, 0, 1, 1, 1, 1]
    assert [*map(is_, before, after, strict=True)] == [True, True, False, False]
    leave(world, 1, "user.2.*", "ann")
    world.run_for(0.1)
    assert [route.members for route in routes()] == [1, 1, 0, 0]


def test_follow_waits_for_an_owner_that_is_alive_but_unlinked() -> None:
    world = sharded_world(1, nodes=3)
    for i in (1, 2):
        join(world, i, "room", "ann")
    world.run_for(1.0)
    reset_links(world, 1)
    while world.slots[0].engine.link_of(world.slots[1].node):
        world.run_for(0.0002)
    follow(world, 0)
    for _ in range(2000):
        if not followed(world, 0):
            world.run_for(0.001)
    assert followed(world, 0)
    assert world.members(0, "room", scope=CHAT) == truth(world)


def test_updates_do_not_postpone_the_renewal_of_a_follow() -> None:
    world = sharded_world(1, nodes=2, watchers=[0])
    Watcher(world, 0)
    for number in range(20):
        join(world, 1, "room", f"client {number}")
        world.run_for(5.0)
        assert world.members(0, "room", scope=CHAT) == truth(world)


@pytest.mark.slow
def test_expired_follow_of_a_quiet_channel_leaves_nothing_behind() -> None:
    world = sharded_world(1, nodes=2)
    world.slots[1].feed(
        lambda writer: writer.join_many(CHAT, [("room", f"client {n}") for n in range(2500)])
    )
    follow(world, 0)
    world.run_for(2.0)
    held = state(world.slots[0]).members.followed
    assert held.total() == 2500
    world.run_for(140.0)
    sent = records_sent(world, "Members")
    join(world, 1, "room", "late")  # its owner has forgotten the follower
    world.run_for(1.0)
    assert (held.total(), records_sent(world, "Members")) == (0, sent)


def test_full_scope_that_became_too_large_is_reported_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("crdtpubsub._protocol.engine.replication.scopes.LARGE", 100)
    world = sharded_world(9, nodes=3, full=2)
    for i in range(3):
        world.slots[i].feed(
            lambda writer: writer.join_many(CHAT, [("room", f"client {n}") for n in range(40)])
        )
    world.run_for(5.0)
    notes = [[note for note in p.notes if note.kind == "scope_large"] for p in world.slots]
    assert [len(some) for some in notes] == [0, 1, 1]
    assert "scope 'chat' has more than 100 memberships" in notes[1][0].text
    assert "sharded=True" in notes[1][0].text


class Unchecked(Checks):
    """Skips all checks, which are much of the work in a large cluster."""

    def after(self, *_: object, **__: object) -> None:
        pass


class Crowd(World):
    checked_by = Unchecked


CROWD_NODES = 10 * max(5, round(scaled(36) ** 0.5))  # the cost grows with the square
CROWD_S = max(900, scaled(900))


@pytest.mark.nightly
@pytest.mark.parametrize(
    "nodes", [20, pytest.param(CROWD_NODES, marks=pytest.mark.timeout(CROWD_S))]
)
def test_marks_of_a_large_cluster_cost_a_limited_number_of_frames(nodes: int) -> None:
    world = Crowd(11, nodes=nodes)
    others = nodes - 1
    world.run_until(
        lambda: all(sum(p.linked for p in q.engine.peers()) == others for q in world.slots),
        within=120.0,
    )
    for process in world.slots:
        process.feed(lambda writer: writer.open_scope(CHAT, sharded=True))
    world.run_until(lambda: marks_are_right(world), within=10.0)
    before, seconds = world.slots[0].sent.get("Marks", 0), 5
    for number in range(100 * seconds):
        join(world, 0, f"channel {number}", "ann")
        world.run_for(0.01)
    frames = world.slots[0].sent["Marks"] - before
    assert frames * others <= FRAMES_PER_S * seconds + others
    for i in range(0, nodes, nodes // 10):
        join(world, i, "room", "ann")
    world.run_until(lambda: marks_are_right(world), within=5.0)
    for i in range(0, nodes, nodes // 5):
        assert world.publish(i, "room", b"hi", scope=CHAT) == (9, 0, 1)


def test_quiet_mixed_cluster_compares_roots_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    world = sharded_world(12, nodes=5, full=2)
    for i in range(5):
        join(world, i, "room", f"client {i}")
    world.run_for(20.0)
    for i in (3, 4):  # changes that all peers know are not kept for a token
        assert not world.slots[i].engine.replication.scopes[CHAT].ledger
    sent = sent_messages(monkeypatch)
    world.run_for(20.0)
    rounds = [message for message in sent if isinstance(message, Digest)]
    assert len(rounds) >= 100
    assert [message for message in rounds if message.rows is not None] == []


def test_groups_of_full_nodes_are_known_before_the_next_gossip_cycle() -> None:
    world = World(1, nodes=5, settle=True)
    for process in world.slots[1:]:
        process.feed(lambda writer: writer.open_scope(CHAT))
        process.feed(lambda writer: writer.join(CHAT, "work", "worker", "workers"))
    world.run_for(2.0)
    world.slots[0].feed(lambda writer: writer.open_scope(CHAT, sharded=True))
    assert world.slots[0].engine.route(CHAT, "work").unrouted
    world.run_for(0.2)
    route = world.slots[0].engine.route(CHAT, "work")
    assert (route.unrouted, route.members) == ((), 4)


def test_removal_by_a_full_node_is_unconfirmed_while_a_follower_lists_the_member() -> None:
    """Equal digests do not cover it, so `converged` asks for it by name."""
    world = sharded_world(12, nodes=3, full=1, watchers=[1])
    owner, follower, remover = world.slots
    join(world, 0, "room", "ann")
    follow(world, 1)
    world.run_for(1.0)
    world.cut(0, 1)
    assert world.del_channel(2, "room", scope=CHAT) == 1
    token = Token(CHAT, remover.engine.replication.scopes[CHAT].removals.writes())

    def unconfirmed() -> list[str]:
        call = remover.call(seen_by_linked(remover.dispatcher, token, 0.45))
        world.run_for(0.5)
        return [*call.error.missing] if call.error else []

    listed = partial(follower.engine.member_set(CHAT).clients, owner.node, "room")
    for _ in range(4):
        assert (unconfirmed(), [*listed()]) == ([follower.node], ["ann"])
    world.heal()
    world.run_until(lambda: not listed(), within=30.0)
    assert unconfirmed() == []
