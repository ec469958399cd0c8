"""The oracle of tokens detects each of these bugs."""

from dataclasses import replace
from typing import Any, Final

import msgspec
import pytest

from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.engine.replication.ledger import Ledger
from crdtpubsub._protocol.engine.replication.tokens import SeenTokens
from crdtpubsub._protocol.wire.messages import Ask
from crdtpubsub.names import NodeId
from crdtpubsub.sim import World
from tests.sim.pinned import cases
from tests.sim.synced import Script, in_bad_weather, third_parties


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


PLANTS: Final = (removals_not_asked, versions_not_asked, always_yes, joins_not_asked)


@pytest.mark.parametrize("plant", cases(zip(PLANTS), quick=[removals_not_asked]))
def test_a_planted_bug_is_noticed(plant, pinned):
    pinned(plant, in_bad_weather)


@pytest.mark.slow
def test_planted_bug_in_publish_after_is_noticed(pinned):
    def run(seed):
        with pytest.MonkeyPatch.context() as patch:
            third_parties(seed, patch=patch)

    pinned(lambda patch: patch.setattr(SeenTokens, "deltas", lambda *_: ()), run)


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


def hidden_peers_ignored(patch: pytest.MonkeyPatch) -> None:
    real = Ledger._retire

    def retire(self: Ledger) -> None:
        self._queries[0].pending.clear()
        real(self)

    patch.setattr(Ledger, "_retire", retire)


def test_planted_bug_in_the_ledger_is_noticed(monkeypatch):
    hidden_peers_ignored(monkeypatch)
    with pytest.raises(AssertionError):
        test_token_keeps_changes_that_a_dead_peer_has_not_confirmed(0)
