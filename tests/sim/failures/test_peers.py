"""Peers that repeatedly fail and return cause no stale members, growth or redundant transfers."""

import gc
from collections.abc import Collection
from random import Random
from statistics import median

import pytest

from crdtpubsub._protocol.engine.events import EndpointChanged, SeedsChanged
from crdtpubsub._protocol.engine.messaging.accounting import STRANGERS_MAX
from crdtpubsub.config import Config
from crdtpubsub.sim import CutMode, World
from tests.conftest import NIGHTLY
from tests.sim.helpers import in_one_room

NODES = 3
QUICK = Config(suspicion_mult=1.0, suspicion_max_mult=1.0, forget_after_s=10.0)


def _known_ends(world: World, i: int) -> set[str]:
    """Return the ended nodes, and their addresses, that the membership layer of node `i` names."""
    ended = {x for p in world.processes for x in (p.node, p.endpoint)}
    ended -= {x for p in world.running() for x in (p.node, p.endpoint)}
    cluster = world.slots[i].engine.cluster
    # These remember ended nodes on purpose, each up to a limit.
    bounded = cluster.inbound, cluster.links.address_book, cluster.former.departed, cluster.gaps
    seen, found, unvisited = {*map(id, bounded)}, set(), [cluster]
    while unvisited:
        item = unvisited.pop()
        if isinstance(item, str):
            found |= {item} & ended
        elif id(item) not in seen and _is_table_or_membership(item):
            seen.add(id(item))
            unvisited += gc.get_referents(item)
            unvisited += item if isinstance(item, dict) else ()  # the collector omits string keys
    return found


def _is_table_or_membership(item: object) -> bool:
    return isinstance(item, Collection) or ".engine.membership." in type(item).__module__


@pytest.mark.slow
def test_restarts_leave_nothing_behind() -> None:
    """No old members and no growth, on whichever port and however the nodes ended."""
    rng = Random(24)
    world = in_one_room(World(24, nodes=NODES, config=QUICK, settle=True))
    for _ in range(1000 if NIGHTLY else 20):
        i = rng.randrange(1, NODES)  # the first one sees them all
        rng.choice((world.crash, world.goodbye))(i)
        world.run_for(rng.choice((0.0, 0.05, 0.3)))
        world.restart(i, new_port=rng.random() < 0.3)
        world.join(i, "room")
    world.run_until_quiet()
    assert world.views("room") == {frozenset(f"client-{i}@{i}" for i in range(NODES))}
    assert _known_ends(world, 0)
    world.run_for(QUICK.forget_after_s + 65.0)  # and as long as goodbyes are remembered
    for i, process in enumerate(world.slots):
        assert len(_known_ends(world, i)) <= 5, _known_ends(world, i)  # some are being dialled
        assert len([*process.engine.member_set("default").owners()]) == NODES
        cluster = process.engine.cluster
        assert len(cluster.former.left) == 0
        assert len(cluster.inbound) <= STRANGERS_MAX
        assert len(cluster.links.address_book) <= QUICK.address_book_max


@pytest.mark.nightly
@pytest.mark.parametrize("mode", [CutMode.DROP, CutMode.REJECT])
def test_long_dead_peers_cost_few_links_and_are_found_again(mode: CutMode) -> None:
    """Nobody has a seed, so only peers that were given up can be dialled."""
    world = World(28, nodes=16, settle=True)
    for process in world.running():
        process.feed(SeedsChanged(()))
    world.partition(range(8), mode=mode)
    world.run_for(120.0)
    assert max(len(process.links) for process in world.running()) <= 7 + 5
    world.heal()
    world.run_until_quiet(within=15.0)


def test_killed_workers_of_other_machines_keep_no_link() -> None:
    world = World(29, nodes=12, settle=True)
    for i in range(2, 12):
        world.crash(i)
    world.run_for(6.0)
    links = []
    for _ in range(10):  # a trial dial may be under way at any one moment
        world.run_for(0.1)
        links.append(len(world.slots[0].links))
    assert median(links) == 1


def test_second_running_node_of_one_name_is_reported() -> None:
    world = World(27, nodes=3, settle=True)
    world.restart(2)
    world.run_until_quiet()
    notes = [note for p in world.processes for note in p.notes if note.kind == "same_name"]
    assert notes == []
    world.add_node("node-2")
    world.run_until_quiet()
    reporters = {p.index for p in world.running() for note in p.notes if note.kind == "same_name"}
    assert reporters == {0, 1, 2, 3}


def test_new_node_sends_its_members_and_no_digests() -> None:
    """Digests from everybody to everybody would be most of the traffic while a cluster forms."""
    world = World(5, nodes=12)
    for i in range(12):
        world.join(i, "lobby")
    world.run_for(0.3)  # before the first round of gossip
    assert world.views("lobby") == {frozenset(f"client-{i}@{i}" for i in range(12))}
    said = [process.sent for process in world.slots]
    assert sum(sent.get("Digest", 0) + sent.get("Pull", 0) for sent in said) == 0
    assert sum(sent["Deltas"] for sent in said) <= 2 * 12 * 12


@pytest.mark.slow
def test_peers_relay_a_missed_goodbye() -> None:
    """Otherwise the closed node would be listed as down for 20 minutes."""
    world = World(30, nodes=4, settle=True)
    world.cut(3, 0, one_way=True)  # the goodbye to node 0 is lost
    world.goodbye(3)
    world.run_for(0.05)
    assert set(world.states(0)) == {1, 2}

    world = World(30, nodes=4, settle=True)
    world.partition(0)
    world.run_for(100.0)
    world.goodbye(3)
    world.run_for(200.0)
    assert world.states(0) == {1: "down", 2: "down", 3: "down"}
    world.heal()
    world.run_until(lambda: world.states(0) == {1: "alive", 2: "alive"}, within=15.0)


def test_node_with_a_new_address_is_found_by_all() -> None:
    """It tells the peers that it reaches, and they tell the others."""
    world = World(29, nodes=5, settle=True)
    for process in world.running():
        process.feed(SeedsChanged(()))
    world.join(1, "room", "ann")
    world.run_until_quiet()
    moved, new = world.slots[1], "tcp://10.0.9.9:7400"
    for link in [*world.links_to(moved), *moved.links.values()]:
        world.break_link(link, refused=False)
    del world.listening[moved.endpoint]
    moved.endpoint = new
    world.listening[new] = moved
    moved.feed(EndpointChanged(new))

    def linked() -> bool:
        held = [p for process in world.running() for p in process.engine.peers()]
        return all(p.linked and (p.endpoint == new) == (p.node == moved.node) for p in held)

    world.run_until(linked, within=15.0)
    world.run_until_quiet()
    assert world.views("room") == {frozenset({"ann@1"})}
    assert all(len(process.links) <= 4 for process in world.running())
