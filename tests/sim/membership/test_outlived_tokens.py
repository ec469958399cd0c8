"""A stored token outlives its node, as in a user's session during a deploy."""

import pytest

from crdtpubsub._protocol.waits.changes import ahead_of_messages, seen_by_all, seen_here
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World
from tests.sim.helpers import warnings
from tests.sim.worlds.broker import BrokerWorld

AUTHOR, SURVIVOR = 2, 0
PEER_TIMEOUT_S = 4


def open_scope(world, i, scope):
    if scope == "sharded":
        world.slots[i].feed(lambda writer: writer.open_scope(scope, sharded=True))
    elif scope != DEFAULT_SCOPE:
        world.open_scope(i, scope)


def token_of_a_join(world, i, scope):
    if scope == "sharded":
        world.slots[i].feed(lambda writer: writer.join(scope, "room", "ann"))
    else:
        world.join(i, "room", "ann", scope=scope)
    return world.slots[i].engine.seen_tokens.token(scope)


def formed(kind, scope):
    world = kind(1, 3, settle=True)
    for i in range(3):
        open_scope(world, i, scope)
    world.run_for(2)
    return world


def finish(world, i, wait, token, within):
    call = world.slots[i].call(wait(world.slots[i].dispatcher, token, 60.0))
    world.run_until(lambda: call.is_done, within=within)
    assert call.error is None


@pytest.mark.parametrize("scope", [DEFAULT_SCOPE, "sharded"])
@pytest.mark.parametrize("end", ["goodbye", "crash"])
@pytest.mark.parametrize("kind", [World, BrokerWorld])
def test_waits_end_after_the_author_was_replaced(kind, end, scope):
    world = formed(kind, scope)
    token = token_of_a_join(world, AUTHOR, scope)
    world.run_for(1)
    getattr(world, end)(AUTHOR)
    world.run_for(2)
    open_scope(world, new := world.add_node(), scope)
    world.run_for(1)
    finish(world, new, seen_here, token, within=PEER_TIMEOUT_S + 1)
    for i in (new, SURVIVOR):
        for wait in (seen_here, seen_by_all, ahead_of_messages):
            finish(world, i, wait, token, within=0.3)
    assert warnings(world, new).count("token_unconfirmed") <= 1
    assert "token_unconfirmed" not in warnings(world, SURVIVOR)


def test_token_of_a_closed_scope_is_given_up_with_a_warning():
    world = formed(World, "full")
    token = token_of_a_join(world, AUTHOR, "full")
    world.close_scope(AUTHOR, "full")
    open_scope(world, new := world.add_node(), "full")
    world.run_for(1)
    finish(world, new, seen_by_all, token, within=PEER_TIMEOUT_S + 2)
    assert "token_unconfirmed" in warnings(world, new)


def test_token_of_a_node_that_is_not_discovered_yet_is_awaited():
    world = formed(World, DEFAULT_SCOPE)
    new = world.add_node()
    token = token_of_a_join(world, new, DEFAULT_SCOPE)
    world.pause(new)
    world.later(2, world.resume, new)
    finish(world, SURVIVOR, seen_by_all, token, within=PEER_TIMEOUT_S)
    assert [len(world.members(i, "room")) for i in range(4)] == [1] * 4
