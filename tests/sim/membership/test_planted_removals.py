"""Random worlds of moderators detect a removal or a token that is out of place."""

from functools import partial

import pytest

from crdtpubsub._protocol.delivery.ordering.removals import Removals
from crdtpubsub._protocol.delivery.ordering.token_barriers import TokenBarriers
from crdtpubsub._protocol.engine.replication.tokens import SeenTokens
from crdtpubsub._protocol.engine.sharding.state import ShardedState
from crdtpubsub._protocol.waits import removal
from crdtpubsub._protocol.waits.removal import RemovalCall
from tests.sim import sharded
from tests.sim.pinned import cases
from tests.sim.worlds.edges import run_edges
from tests.sim.worlds.moderation import Moderation


def removal_enters_the_set_at_once(patch):
    patch.setattr(Removals, "_follows_messages", lambda *_: False)


def removal_travels_only_by_gossip(patch):
    plain = Removals._send

    def send(self, scope, owner, ranges, **options):
        if not self._scopes[scope].members.holds(owner):
            plain(self, scope, owner, ranges, **options)

    patch.setattr(Removals, "_send", send)


def removal_overtakes_in_silence(patch):
    patch.setattr(Removals, "_warn_if_overtaking", lambda *_: None)


def new_node_does_not_learn_the_members(patch):
    patch.setattr(RemovalCall, "_awaited", lambda *_: set())
    patch.setattr(removal, "warn_of_unknown_members", lambda *_: None)


def no_barrier(patch):
    patch.setattr(TokenBarriers, "add", lambda *_: None)


def no_barrier_in_the_replay_log(patch):
    patch.setattr(TokenBarriers, "on_replay", lambda *_: None)


def every_token_fits_into_its_message(patch):
    patch.setattr(SeenTokens, "fits_into_message", lambda *_: True)


def sharded_token_names_no_leave(patch):
    plain = ShardedState.token

    def token(self):
        full, self._full_nodes = self._full_nodes, set()
        writes, self._full_nodes = plain(self), full
        return writes

    patch.setattr(ShardedState, "token", token)


TOO_EARLY = "before the changes of its token"
PLANTED = [
    (removal_enters_the_set_at_once, "overtook a message"),
    (removal_travels_only_by_gossip, "from after its removal"),
    (removal_overtakes_in_silence, "overtook a message"),
    (new_node_does_not_learn_the_members, "has not found|overtook a message"),
    (no_barrier, TOO_EARLY),
    (no_barrier_in_the_replay_log, TOO_EARLY),
    (every_token_fits_into_its_message, TOO_EARLY),
]

COSTLY = (
    every_token_fits_into_its_message,
    removal_enters_the_set_at_once,
    no_barrier_in_the_replay_log,
)


@pytest.mark.parametrize(("plant", "failure"), cases(PLANTED, nightly=COSTLY))
def test_random_worlds_detect_a_planted_bug(plant, failure, pinned):
    run = partial(run_edges, programs=Moderation)
    pinned(plant, run, failure, seeds=range(1000), control=True)


def check_that_a_sharded_token_covers_a_leave():
    world = sharded.sharded_world(1, 2, full=1)
    writer, reader = [x.engine.seen_tokens for x in world.slots]
    sharded.join(world, 0, "users", "ann")
    world.run_for(2.0)
    sharded.leave(world, 0, "users", "ann")
    token = writer.token(sharded.CHAT)
    assert any(part.removed for part in token.writes), "the token names no leave"
    assert not reader.seen(token)
    world.run_for(2.0)
    assert reader.seen(token)


def test_sharded_token_covers_a_leave_and_its_planted_bug_is_detected(monkeypatch):
    """Fewer than one random world in a thousand reaches this case."""
    check_that_a_sharded_token_covers_a_leave()
    sharded_token_names_no_leave(monkeypatch)
    with pytest.raises(AssertionError, match="names no leave"):
        check_that_a_sharded_token_covers_a_leave()
