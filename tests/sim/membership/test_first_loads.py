"""A newcomer loads more than the burst of an allowance, and reaches no limit."""

import pytest

from crdtpubsub._protocol.engine.membership import allowance
from crdtpubsub.config import Config
from tests.sim.clusters import Mesh
from tests.sim.sites import APP, follow, seconds_until
from tests.sim.worlds.lasting import add

MEMBERS = 400
"""With one member in each record, these cost 5,200 units."""


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(allowance, "BURST", 3000)
    monkeypatch.setattr(allowance, "PER_S", 500)
    return Mesh(1, 1, config=Config(transfer_births=1), settle=True)


def assert_loads_at_once(world, has_loaded):
    assert seconds_until(world, has_loaded, step_s=0.1) < 2.0
    assert "over_budget" not in world.counters()


def test_members_of_several_scopes(world):
    world.open_scope(0, APP)
    for number in range(MEMBERS):
        world.join(0, "room", f"user-{number}")
        world.join(0, "room", f"user-{number}", scope=APP)
    world.open_scope(world.add_node(), APP)
    assert_loads_at_once(
        world,
        lambda: (
            len(world.members(1, "room")) == len(world.members(1, "room", scope=APP)) == MEMBERS
        ),
    )


def test_lasting_channels(world):
    for number in range(MEMBERS):
        add(world, 0, f"room-{number}")
    world.add_node()
    assert_loads_at_once(world, lambda: len(world.channels(1)) == MEMBERS)


def test_member_list_of_a_sharded_scope_beside_a_full_scope(world):
    world.open_scope(0, APP, sharded=True)
    for number in range(MEMBERS):
        world.join(0, "room", f"user-{number}")
        world.join(0, "room", f"user-{number}", scope=APP)
    world.open_scope(world.add_node(), APP, sharded=True)
    follow(world.slots[1], "room")
    assert_loads_at_once(
        world,
        lambda: (
            len(world.members(1, "room")) == len(world.members(1, "room", scope=APP)) == MEMBERS
        ),
    )
