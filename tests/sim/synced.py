"""Random writes and tokens on faulty links.

The oracle records the script's operations before any query. It inspects the member sets of the
other nodes, and never a token.
"""

from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

import pytest

from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.engine.replication.queries import Query
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from crdtpubsub.sim import CutMode, World
from crdtpubsub.sim.process import Process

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
        up = set(question.process.engine.cluster.up())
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
    world = World(seed, nodes=5, loss=0.1, settle=True)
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


def third_parties(seed: int, patch: pytest.MonkeyPatch) -> int:
    """Node 0 writes and passes its token to node 1, which publishes; node 2 must see the writes."""
    world = World(seed, nodes=4, loss=0.2)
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
