"""The guarantees of `synced` and of publishing after a token, on simulated faulty links.

The oracle records the script's operations before any query. It inspects the member sets of the
other nodes, and never a token.
"""

from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any, Final

import msgspec
import pytest

from crdtpubsub._crdt import token as tokens
from crdtpubsub._crdt.intervals import from_seqs
from crdtpubsub._crdt.token import Token, Writes
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.replication import ledger
from crdtpubsub._protocol.engine.replication.ledger import Ledger
from crdtpubsub._protocol.engine.replication.queries import Query
from crdtpubsub._protocol.engine.replication.tokens import SeenTokens
from crdtpubsub._protocol.waits.changes import NO_LINK, seen_by_all
from crdtpubsub._protocol.wire.messages import Ask
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.process import Process
from tests.conftest import NIGHTLY
from tests.sim.helpers import slow
from tests.sim.pinned import cases
from tests.support.internals import cluster_of

WAIT_S: Final = 60.0
CHANNELS: Final = ("room", "hall", "lobby")


@dataclass
class Question:
    """The script's record of the writes that node `process` had made when it asked."""

    process: Process
    token: Token
    query: Query
    joined: dict[int, int]  # sequence numbers that were live then, with their versions
    removed: list[tuple[NodeId, int]]  # memberships that this node removed


def ask_seen(process: Process, token: Token) -> Query:
    """Ask all peers whether they have the token's writes. The engine repeats the question."""
    query = process.engine.writer(process.clock()).queries.open(token, None)
    process.perform()
    return query


class Script:
    """Random writes, with a note of each."""

    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.rng = Random(seed)
        self.removed: dict[NodeId, list[tuple[NodeId, int]]] = {}

    def step(self, i: int) -> None:
        world, rng = self.world, self.rng
        process = world.slots[i]
        channel = rng.choice(CHANNELS)
        client = f"c{rng.randrange(4)}"
        members = process.engine.member_set(DEFAULT_SCOPE)
        note = self.removed.setdefault(process.node, [])
        match rng.randrange(6):
            case 0 | 1 | 2:
                world.join(i, channel, client, meta=bytes([rng.randrange(256)]))
            case 3:
                if (seq := members.clients(process.node, channel).get(client)) is not None:
                    note.append((process.node, seq))
                    world.leave(i, channel, client)
            case 4:
                others = [o for o in members.by_owner(channel) if members.clients(o, channel)]
                if others:
                    owner = rng.choice(sorted(others))
                    client, seq = rng.choice(sorted(members.clients(owner, channel).items()))
                    note.append((owner, seq))
                    world.remove(i, channel, owner, client)
            case _:
                for owner, clients in members.by_owner(channel).items():
                    note.extend((owner, seq) for seq in clients.values())
                world.del_channel(i, channel)

    def ask(self, i: int) -> Question:
        process = self.world.slots[i]
        members = process.engine.member_set(DEFAULT_SCOPE)
        seqs = members.live(process.node, members.seen(process.node))[1]
        token = process.engine.seen_tokens.token(DEFAULT_SCOPE)
        assert token is not None
        query = ask_seen(process, Token.parse(str(token)))
        removed = list(self.removed.get(process.node, ()))
        return Question(process, token, query, seqs, removed)

    def answered(self, question: Question) -> bool:
        return not any(question.query.update_lacking())

    def wait(self, question: Question, *, busy: bool = False) -> None:
        """Wait until every live peer has the writes."""
        until = self.world.now + WAIT_S
        while not self.answered(question):
            assert self.world.now < until, question.query.pending
            for _ in range(10):
                self.world.run_for(0.01)
                if self.answered(question):
                    break
            else:
                if busy:
                    self.step(self.rng.choice([p.index for p in self.world.running()]))
        question.query.close()

    def check(self, question: Question) -> None:
        """Every live peer lists what nobody has removed since, and nothing that was removed."""
        me = question.process.node
        gone = self.world.checks.journal.history(DEFAULT_SCOPE, me).removed
        up = set(cluster_of(question.process.engine).up())
        for peer in self.world.running():
            if peer.node not in up:
                continue
            held = peer.engine.member_set(DEFAULT_SCOPE)
            live = held.live(me, held.seen(me))[1]
            for seq, version in question.joined.items():
                if not gone >> seq & 1:
                    assert live.get(seq, -1) >= version, (peer.index, seq, version, live)
            for owner, seq in question.removed:
                assert seq not in held.live(owner, (seq, seq + 1))[1], (peer.index, seq)


def in_bad_weather(seed: int, *, questions: int = 6) -> None:
    """Mix writes, loss, cuts and restarts with queries, and check every answer."""
    world = World(seed, nodes=5, loss=0.1, settle=True, config=Config(forget_after_s=600.0))
    script = Script(world, seed)
    rng = script.rng
    for number in range(questions):
        fault = rng.randrange(4)
        i, j = rng.sample(range(5), 2)
        if fault == 0:
            world.partition({i}, {j}, mode=CutMode.DROP)
        elif fault == 1:
            world.partition({i})
        elif fault == 2:
            world.restart(j)
        for _ in range(rng.randrange(4, 15)):
            script.step(rng.choice([i, rng.randrange(5)]))
            if rng.random() < 0.3:
                world.run_for(rng.uniform(0.0, 0.5))
        question = script.ask(i)
        world.run_for(rng.choice([0.0, rng.uniform(0.0, 6.0)]))
        world.heal()
        script.wait(question, busy=number % 2 == 0)
        script.check(question)
    world.run_until_quiet()


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(12))
def test_synced_changes_are_listed_by_every_live_peer(seed: int) -> None:
    in_bad_weather(seed)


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
    peer = cluster_of(world.slots[0].engine).peers[world.slots[2].node]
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
    for _ in range(40):
        for _ in range(20):
            script.step(0)
        world.run_for(20.0)
        token = world.slots[0].engine.seen_tokens.token(DEFAULT_SCOPE)
        assert token is not None
        sizes.append(tokens.numbers(token.writes))
    assert sizes[-1] == 0
    assert max(sizes) < 200


@pytest.mark.parametrize("owner", [0, 2])
def test_token_keeps_changes_that_a_dead_peer_has_not_confirmed(owner: int) -> None:
    world = World(4, nodes=3, settle=True)
    script = Script(world, 4)
    world.join(owner, "room", "ann")
    world.run_until_quiet()
    world.partition({2})
    world.run_until(lambda: world.states(0)[2] == "down", within=30.0)
    script.removed[world.slots[0].node] = [(world.slots[owner].node, 1)]
    world.remove(0, "room", world.slots[owner].node, "ann")
    world.run_for(60.0)  # the third has confirmed it many times
    question = script.ask(0)
    assert any(part.removed for part in question.token.writes)
    world.heal()
    world.run_until(lambda: world.states(0)[2] == "alive", within=30.0)
    script.wait(question)
    script.check(question)


@pytest.mark.parametrize("stored", [40, ledger.NUMBERS_MAX])
def test_token_summarises_too_many_changes_but_synced_asks_for_each(
    stored: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "NUMBERS_MAX", stored)
    monkeypatch.setattr(ledger, "LIMIT_CHECK_CHANGES", stored // 8)
    world = RoomyWorld(5, nodes=2, settle=True)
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


class RoomyWorld(World):
    outbox_bytes_max = Config().outbox_bytes_max


def hide_last_node(fault: str, nodes: int = 3) -> World:
    """Let the users join on node 0, and then hide the last node."""
    world, last = RoomyWorld(6, nodes=nodes, settle=True), nodes - 1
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


@pytest.mark.parametrize("nodes", [*slow(2), 3])
@pytest.mark.parametrize("fault", ["pause", *slow("crash", "partition")])
def test_hidden_peer_does_not_prevent_tokens(fault: str, nodes: int) -> None:
    world = hide_last_node(fault, nodes)
    for meta in (b"\x01", b"\x02"):
        update_users(world, meta)
        token = token_once_confirmed(world)
        assert tokens.numbers(token.writes) < 10
        assert world.slots[nodes - 2].engine.seen_tokens.seen(token)
        assert not world.slots[nodes - 1].engine.seen_tokens.seen(token)


@pytest.mark.slow
def test_removals_of_the_members_of_a_dead_node_do_not_prevent_tokens() -> None:
    world = hide_last_node("crash")
    for user in USERS[::2]:
        world.remove(0, "away", world.slots[2].node, user)
    update_users(world, b"\x01")
    token = token_once_confirmed(world)
    newcomer = world.slots[world.add_node()]  # it never meets the dead node
    world.run_until(partial(newcomer.engine.seen_tokens.seen, token), within=10.0)


def test_lone_node_has_a_token_after_many_changes() -> None:
    world = World(7, nodes=1)
    for user in USERS:
        world.join(0, "online", user)
    update_users(world, b"\x01")
    assert world.slots[0].engine.seen_tokens.token(DEFAULT_SCOPE) is not None


def test_synced_asks_a_reconnected_peer_for_each_summarised_change() -> None:
    world = hide_last_node("partition")
    update_users(world, b"\x01")
    token_once_confirmed(world)
    all_changes = partial(world.slots[0].engine.seen_tokens.all_changes, DEFAULT_SCOPE)
    assert tokens.numbers(all_changes().writes) == 0
    world.heal()
    while world.states(0)[2] == "down":
        world.run_for(0.0002)
    assert len(all_changes().writes[0].updates) == len(USERS)
    world.run_until(lambda: not tokens.numbers(all_changes().writes), within=30.0)
    assert tokens.numbers(world.slots[0].engine.seen_tokens.token(DEFAULT_SCOPE).writes) == 0


# ---------------------------------------------------------------- publications after a token


def third_parties(seed: int, patch: pytest.MonkeyPatch) -> int:
    """Node 0 writes and passes its token to node 1, which publishes; node 2 must see the writes."""
    world = World(seed, nodes=4, loss=0.2, config=Config(forget_after_s=600.0))
    world.run_for(30.0)
    world.join(2, "ears", "bob")
    world.run_until(lambda: world.members(1, "ears") == {"bob@2"}, within=30.0)
    world.partition({0}, {2})
    script = Script(world, seed)
    ears = world.slots[1].engine.seen_tokens
    known: list[tuple[set[str], set[str]]] = []  # members that node 2 must and must not list
    delivered = 0

    def deliver(self, sender, segment, payloads, *more) -> None:
        nonlocal delivered
        plain(self, sender, segment, payloads, *more)
        for payload in payloads[segment[1] : segment[2]] if self.index == 2 else ():
            delivered += 1
            there, gone = known[int.from_bytes(payload) - 1]
            held = self.engine.member_set(DEFAULT_SCOPE).clients(world.slots[0].node, "news")
            assert there <= held.keys()
            assert gone.isdisjoint(held)

    plain = Process.deliver
    patch.setattr(Process, "deliver", deliver)
    for n in range(30):
        world.join(0, "news", f"c{n}", meta=b"x")
        if n % 3 == 2:
            world.leave(0, "news", f"c{n - 1}")
        token = world.slots[0].engine.seen_tokens.token(DEFAULT_SCOPE)
        assert token is not None
        process = world.slots[1]
        world.run_until(partial(ears.seen, token), within=60.0, what="seen there")
        own = set(
            world.slots[0].engine.member_set(DEFAULT_SCOPE).clients(world.slots[0].node, "news")
        )
        known.append((own, {f"c{m}" for m in range(n)} - own))
        payload = len(known).to_bytes(2)
        process.publish(Outgoing(DEFAULT_SCOPE, "ears", payload, after=token))
        if script.rng.random() < 0.2:
            world.reset(1, 2)
        # A message that is resent could otherwise arrive after the next writes.
        world.run_until(lambda: delivered == len(known), within=60.0, what="delivered")
    return delivered


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4 if NIGHTLY else 2))
def test_message_after_a_token_arrives_after_its_changes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert third_parties(seed, monkeypatch) > 5


@pytest.mark.parametrize("publisher", [0, *slow(1)])
@pytest.mark.parametrize("fault", ["pause", *slow("partition")])
def test_held_message_arrives_after_the_changes_that_its_token_summarises(
    fault: str, publisher: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = hide_last_node(fault)
    writer, process = world.slots[0].node, world.slots[publisher]
    update_users(world, b"\x01")
    for user in USERS[::3]:
        world.leave(0, "online", user)
    token = token_once_confirmed(world)
    process.dispatcher.barriers.add(
        token, [world.slots[1 - publisher].node]
    )  # as `publish` does beyond 256 changes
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


@pytest.mark.slow
def test_reconnected_peer_has_seen_a_summarising_token_only_with_all_its_changes() -> None:
    world = hide_last_node("partition")
    update_users(world, b"\x01")
    world.join(0, "online", "last")  # anti-entropy would pull this before the updates
    token, returned = token_once_confirmed(world), world.slots[2].engine
    world.heal()
    while not returned.seen_tokens.seen(token):
        world.run_for(0.0002)
    versions = returned.member_set(DEFAULT_SCOPE).live(world.slots[0].node, (1, 601))[1]
    assert [*versions.values()] == [1] * 600


# ---------------------------------------------------------------- planted bugs


def tokens_with(patch: pytest.MonkeyPatch, **fields: Any) -> None:
    real = Ledger.token

    def token(self: Ledger, *arguments: Any) -> tuple[Writes, ...]:
        return tuple([replace(part, **fields) for part in real(self, *arguments)])

    patch.setattr(Ledger, "token", token)


def removals_not_asked(patch: pytest.MonkeyPatch) -> None:
    tokens_with(patch, removed=())


def versions_not_asked(patch: pytest.MonkeyPatch) -> None:
    tokens_with(patch, updates=())


def joins_not_asked(patch: pytest.MonkeyPatch) -> None:
    tokens_with(patch, top=1, written=())


def always_yes(patch: pytest.MonkeyPatch) -> None:
    real = SeenTokens.on_ask

    def on_ask(self: SeenTokens, ask: Ask, sender: NodeId) -> None:
        real(self, msgspec.structs.replace(ask, writes=()), sender)

    patch.setattr(SeenTokens, "on_ask", on_ask)


def hidden_peers_ignored(patch: pytest.MonkeyPatch) -> None:
    real = Ledger._retire

    def retire(self: Ledger) -> None:
        self._queries[0].pending.clear()
        real(self)

    patch.setattr(Ledger, "_retire", retire)


PLANTS: Final = (removals_not_asked, versions_not_asked, always_yes, joins_not_asked)


@pytest.mark.parametrize("plant", cases(zip(PLANTS), quick=[removals_not_asked]))
def test_a_planted_bug_is_noticed(plant, pinned):
    pinned(plant, in_bad_weather)


@pytest.mark.slow
def test_planted_bug_in_the_ledger_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hidden_peers_ignored(monkeypatch)
    with pytest.raises(AssertionError):
        test_token_keeps_changes_that_a_dead_peer_has_not_confirmed(0)


@pytest.mark.slow
def test_planted_bug_in_publish_after_is_noticed(pinned):
    def run(seed):
        with pytest.MonkeyPatch.context() as patch:
            third_parties(seed, patch=patch)

    pinned(lambda patch: patch.setattr(SeenTokens, "deltas", lambda *_: ()), run)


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
