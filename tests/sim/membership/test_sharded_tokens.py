"""A follower confirms a token of a sharded scope only when its lists show the token's changes."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses.requests import PendingRequest
from crdtpubsub._protocol.waits.changes import seen_by_all, seen_here
from crdtpubsub._protocol.wire.messages import Follow
from crdtpubsub.sim import World
from tests.sim.helpers import dropping
from tests.sim.sharded import CHAT, follow, join, leave, sharded_world, state

FOLLOWER, OWNER, THIRD = range(3)


def synced(world: World, i: int, token: Token | None = None) -> float:
    """Wait as `synced` does on node `i`; return the seconds that it took."""
    process, began_at = world.slots[i], world.now
    token = token or process.engine.seen_tokens.all_changes(CHAT)
    finish(world, process.call(seen_by_all(process.dispatcher, token, 5.0)))
    return world.now - began_at


def finish(world, operation):
    """Stop the world as soon as an operation has ended."""
    while not operation.is_done:
        world.run_for(0.0005)
    assert operation.error is None


def listed(world: World) -> dict[str, bytes]:
    """Return the metadata of the owner's members, as the follower has them."""
    members, owner = state(world.slots[FOLLOWER]).members, world.slots[OWNER].node
    return {c: members.attributes(owner, n).meta for c, n in members.clients(owner, "room").items()}


def followed_room(*clients: str, full: int = 0) -> World:
    world = sharded_world(1, nodes=3, full=full)
    for client in clients:
        join(world, OWNER, "room", client)
    for i in (FOLLOWER, THIRD):
        follow(world, i)
    world.run_for(1.0)
    return world


def losing_frames(world: World, write: Callable[[], object]) -> None:
    weather = world.network.weather
    world.network.weather = replace(weather, loss=1.0)
    write()
    world.run_for(0.02)
    world.network.weather = weather


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (lambda writer: writer.join(CHAT, "room", "bob"), {"ann": b"", "bob": b""}),
        (lambda writer: writer.update(CHAT, "room", "ann", b"m"), {"ann": b"m"}),
        (lambda writer: writer.leave(CHAT, "room", "ann"), {}),
    ],
    ids=["join", "update", "leave"],
)
def test_lost_change_is_fetched_before_the_token_is_confirmed(write, expected) -> None:
    world = followed_room("ann")
    losing_frames(world, lambda: world.slots[OWNER].feed(write))
    synced(world, OWNER)
    assert listed(world) == expected


def test_repeated_old_list_does_not_confirm_a_token() -> None:
    world = sharded_world(1, nodes=3)
    follower, frames = world.slots[FOLLOWER], []
    join(world, OWNER, "room", "ann")
    receive = follower.receive
    follower.receive = lambda item: (frames.append(item), receive(item))
    follow(world, FOLLOWER)
    world.run_for(1.0)
    follower.receive = receive
    with dropping(Follow):  # no newer list comes
        losing_frames(world, lambda: leave(world, OWNER, "room", "ann"))
        token = world.slots[OWNER].engine.seen_tokens.token(CHAT)
        world.run_for(3.0)
        for frame in frames:
            receive(frame)
    assert listed(world) == {"ann": b""}
    assert not follower.engine.seen_tokens.seen(token)


@pytest.mark.parametrize("full", [0, 1], ids=["sharded", "full"])
@pytest.mark.parametrize("change", ["removal", "invitation"])
def test_change_by_a_third_node_is_confirmed_after_the_owner_sent_it(
    change: str, full: int
) -> None:
    world = followed_room("ann", full=full)
    owner, third = world.slots[OWNER], world.slots[THIRD]
    owner.may_invite = lambda *_: True
    world.lag(OWNER, FOLLOWER)
    if change == "invitation":
        to = Outgoing(CHAT, "room", b"", owner=owner.node, client="bob")
        with third.burst():
            third.dispatcher.requests.invite(PendingRequest(), to, "", 0, 5.0)
    else:
        third.remove(CHAT, [(owner.node, "room", "ann")])
    world.run_for(0.1)
    world.later(0.15, world.unlag)
    invited = third.engine.seen_tokens.membership(CHAT, "room", owner.node, "bob")
    synced(world, THIRD, invited if change == "invitation" else None)
    assert sorted(listed(world)) == (["ann", "bob"] if change == "invitation" else [])


def test_own_removal_is_seen_without_a_new_list_of_the_owner() -> None:
    """Otherwise `publish(after=token())` blocks for as long as a broker outage lasts."""
    world = followed_room("ann", "bob")
    owner, third = world.slots[OWNER], world.slots[THIRD]
    third.remove(CHAT, [(owner.node, "room", "ann")])
    world.run_for(0.1)
    token = third.engine.seen_tokens.token(CHAT)
    assert owner.node in [part.owner for part in token.writes]
    world.pause(OWNER)
    for i in (FOLLOWER, THIRD):
        state(world.slots[i]).follows.ask_again(owner.node, ["room"])  # as after a lost frame
    assert third.call(seen_here(third.dispatcher, token, None)).is_done
    assert not world.slots[FOLLOWER].engine.seen_tokens.seen(token)
