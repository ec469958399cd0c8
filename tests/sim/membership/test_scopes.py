"""Scopes that open and close, on simulated time."""

from crdtpubsub._crdt.delta import Delta
from crdtpubsub._protocol.wire.messages import Deltas
from crdtpubsub.sim import World
from tests.sim.helpers import inject


# P02 of Erlang's pg
def test_closing_a_scope_keeps_the_others() -> None:
    world = World(2, nodes=2, settle=True)
    for scope in ("s1", "s2"):
        world.open_scope(0, scope)
        world.join(0, "g", "me", scope=scope)
    assert world.channels(0, scope="s1") == world.channels(0, scope="s2") == ("g",)
    assert world.channels(0) == ()
    world.close_scope(0, "s1")
    world.run_until_quiet()
    assert world.channels(0, scope="s2") == ("g",)


# P08 of Erlang's pg
def test_late_members_of_a_closed_scope_are_ignored() -> None:
    world = World(8, nodes=2, settle=True)
    for i in range(2):
        world.open_scope(i, "s")
        world.join(i, "g", f"c{i}", scope="s")
    world.run_until_quiet()
    other = world.slots[1].node
    world.close_scope(1, "s")
    world.run_until_quiet()
    assert world.members(0, "g", scope="s") == {"c0@0"}
    late = Deltas("s", (Delta(other, (1, 4), {"g": {"late": 2, "later": 3}}),))
    inject(world, 0, other, late)
    world.run_for(3.0)
    assert world.members(0, "g", scope="s") == {"c0@0"}


# P19 of Erlang's pg
def test_reopened_scope_has_no_old_local_members() -> None:
    world = World(19, nodes=2, settle=True)
    for i in range(2):
        world.open_scope(i, "s")
    world.join(0, "g", "p", scope="s")
    world.join(1, "g", "r", scope="s")
    world.run_until_quiet()
    world.close_scope(0, "s")
    world.run_for(1.0)
    world.open_scope(0, "s")
    world.run_until_quiet()
    assert world.views("g", scope="s") == {frozenset({"r@1"})}
    world.join(0, "g", "p", scope="s")
    world.run_until_quiet()
    assert world.views("g", scope="s") == {frozenset({"p@0", "r@1"})}


# P20 of Erlang's pg
def test_scope_that_one_node_has_not_opened() -> None:
    world = World(20, nodes=3, settle=True)
    for i in (0, 1):
        world.open_scope(i, "s")
        world.join(i, "g", f"c{i}", scope="s")
    world.run_until_quiet()
    assert world.members(0, "g", scope="s") == {"c0@0", "c1@1"}
    assert set(world.states(2).values()) == {"alive"}
