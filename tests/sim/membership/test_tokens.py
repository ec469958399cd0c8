"""The guarantees of `synced` and of publishing after a token, on simulated faulty links."""

from typing import Final

import pytest

from crdtpubsub._crdt import token as tokens
from crdtpubsub._crdt.intervals import from_seqs
from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.replication import ledger
from crdtpubsub._protocol.waits.changes import NO_LINK, seen_by_all
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.process import Process
from tests.sim.clusters import Mesh
from tests.sim.helpers import seeds
from tests.sim.synced import Script, third_parties


def test_synced_takes_one_round_trip_on_a_quiet_cluster() -> None:
    world = World(1, nodes=5, settle=True)
    script = Script(world, 1)
    for _ in range(30):
        script.step(0)
    question = script.ask(0)
    asked = world.now
    while not script.answered(question):
        world.run_for(0.001)
    assert world.now - asked < 0.05
    assert world.slots[0].sent["Ask"] == 1
    script.check(question)


def test_missing_peers_are_named_with_a_reason() -> None:
    world = World(2, nodes=4, settle=True)
    script = Script(world, 2)
    world.crash(3)
    world.run_until(lambda: world.states(0)[3] == "down", within=30.0)
    world.partition({0}, {2}, mode=CutMode.REJECT)
    peer = world.slots[0].engine.cluster.peers[world.slots[2].node]
    world.run_until(lambda: not peer.linked, within=30.0)
    world.slots[1].paused = True
    world.join(0, "room", "ann")
    question = script.ask(0)
    synced = world.slots[0].call(seen_by_all(world.slots[0].dispatcher, question.token, 0.0))
    missing = {node: why for node, (_, why) in synced.error.missing.items()}
    assert missing[world.slots[2].node] == NO_LINK
    assert "not confirmed" in missing[world.slots[1].node]
    assert world.slots[3].node not in missing
    world.resume(1)
    world.heal()
    script.wait(question)
    script.check(question)


@pytest.mark.nightly
def test_token_omits_changes_that_all_peers_have() -> None:
    world = World(3, nodes=4, settle=True)
    script = Script(world, 3)
    sizes = []
    for _ in range(15):
        for _ in range(20):
            script.step(0)
        world.run_for(20.0)
        token = world.slots[0].engine.seen_tokens.token(DEFAULT_SCOPE)
        assert token is not None
        sizes.append(tokens.numbers(token.writes))
    assert sizes[-1] == 0
    assert max(sizes) < 200


@pytest.mark.parametrize("stored", [40, ledger.NUMBERS_MAX])
def test_token_summarises_too_many_changes_but_synced_asks_for_each(
    stored: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "NUMBERS_MAX", stored)
    monkeypatch.setattr(ledger, "LIMIT_CHECK_CHANGES", stored // 8)
    world = Mesh(5, nodes=2, settle=True)
    writer, reader = world.slots
    users = [("room", f"user{n}") for n in range(4000)]
    writer.feed(lambda x: x.open_scope("crowd"))
    reader.feed(lambda x: x.open_scope("crowd"))
    writer.feed(lambda x: x.join_many("crowd", users))
    world.run_until(lambda: reader.engine.count("crowd", "room") == 4000, within=5.0)
    world.pause(1)
    for start in range(0, 4000, 200):
        rows = [(writer.node, *user) for user in users[start : start + 200 : 2]]
        writer.feed(lambda x, rows=rows: x.remove("crowd", rows))
    assert tokens.numbers(writer.engine.seen_tokens.token("crowd").writes) < 10
    (changes,) = (every := writer.engine.seen_tokens.all_changes("crowd")).writes
    assert changes.removed == from_seqs(range(1, 4000, 2))
    synced = writer.call(seen_by_all(writer.dispatcher, every, 5.0))
    world.resume(1)
    world.run_until(lambda: synced.is_done, within=5.0)
    assert (synced.error, reader.engine.count("crowd", "room")) == (None, 2000)
    world.run_for(3.0)
    assert tokens.numbers(writer.engine.seen_tokens.token("crowd").writes) == 0


# ---------------------------------------------------------------- many changes, and a hidden peer

USERS: Final = [f"user{n}" for n in range(600)]


def hide_last_node(fault: str, nodes: int = 3) -> World:
    """Let the users join on node 0, and then hide the last node."""
    world, last = Mesh(6, nodes=nodes, settle=True), nodes - 1
    for user in USERS:
        world.join(0, "online", user)
        world.join(last, "away", user)
    world.run_until_quiet()
    getattr(world, fault)(last)
    others = range(last)
    world.run_until(lambda: all(world.states(i)[last] == "down" for i in others), within=30.0)
    return world


def update_users(world: World, meta: bytes) -> None:
    for user in USERS:
        world.update(0, "online", user, meta)


def token_once_confirmed(world: World) -> Token:
    """Wait until the live peers have confirmed the changes, and return a token."""
    process = world.slots[0]
    world.run_for(0.2)
    token = process.engine.seen_tokens.token(DEFAULT_SCOPE)
    assert token is not None
    return Token.parse(str(token))


@pytest.mark.parametrize(("fault", "nodes"), [("pause", 3), ("crash", 3), ("partition", 2)])
def test_hidden_peer_does_not_prevent_tokens(fault: str, nodes: int) -> None:
    world = hide_last_node(fault, nodes)
    for meta in (b"\x01", b"\x02"):
        update_users(world, meta)
        token = token_once_confirmed(world)
        assert tokens.numbers(token.writes) < 10
        assert world.slots[nodes - 2].engine.seen_tokens.seen(token)
        assert not world.slots[nodes - 1].engine.seen_tokens.seen(token)


# ---------------------------------------------------------------- publications after a token


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, nightly=3))
def test_message_after_a_token_arrives_after_its_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert third_parties(seed, monkeypatch) > 5


@pytest.mark.parametrize(("fault", "publisher"), [("pause", 0), ("partition", 1)])
def test_held_message_arrives_after_the_changes_that_its_token_summarises(
    fault: str, publisher: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = hide_last_node(fault)
    writer, process = world.slots[0].node, world.slots[publisher]
    update_users(world, b"\x01")
    for user in USERS[::3]:
        world.leave(0, "online", user)
    token = token_once_confirmed(world)
    # As `publish` does beyond 256 changes.
    process.dispatcher.barriers.add(token, [world.slots[1 - publisher].node])
    process.publish(Outgoing(DEFAULT_SCOPE, "away", b"\x01"))
    versions_at_delivery = []

    def deliver(self, *arguments) -> None:
        plain(self, *arguments)
        members = self.engine.member_set(DEFAULT_SCOPE)
        versions_at_delivery.append([*members.live(writer, members.seen(writer))[1].values()])

    plain = Process.deliver
    monkeypatch.setattr(Process, "deliver", deliver)
    if publisher:
        world.crash(0)  # so that only the publisher has the changes
    world.resume(2) if fault == "pause" else world.heal()
    world.run_until(lambda: bool(versions_at_delivery), within=30.0)
    assert versions_at_delivery == [[1] * 400]


def test_removal_that_was_forgotten_with_its_owner_is_no_longer_awaited():
    """The member reappears with its owner, so no peer can ever confirm that removal."""
    world = World(1, nodes=3, settle=True, config=Config(forget_after_s=80.0))
    remover, owner, _ = world.slots
    world.join(1, "room", "ann")
    world.run_until_quiet()
    world.partition(1)
    world.run_for(70.0)
    world.cut(0, 2)
    assert world.remove(0, "room", owner.node, "ann") == 1
    world.run_until(lambda: owner.node not in remover.engine.cluster.peers, within=30.0)
    world.heal()
    world.cut(0, 2)  # the owner reconnects first
    world.run_until(lambda: world.members(0, "room"), within=30.0)
    world.heal()
    world.run_for(30.0)
    assert world.members(0, "room") == world.members(2, "room") == {"ann@1"}
    assert not remover.engine.replication.scopes[DEFAULT_SCOPE].ledger
