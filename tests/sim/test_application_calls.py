"""Metadata, received messages and counters in a `World`, as its users see them."""

import pytest

from crdtpubsub import Config, PayloadError, PayloadTooLargeError
from crdtpubsub._protocol.wire.payload import unpack
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World


@pytest.fixture
def world():
    return World(seed=1, nodes=2, config=Config(meta_bytes_max=100), settle=True)


def replicated_meta(world):
    world.run_for(1.0)
    engine = world.slots[1].engine
    [(owner, _client, seq)] = engine.members(DEFAULT_SCOPE, "room")
    return engine.member_set(DEFAULT_SCOPE).attributes(owner, seq).meta


@pytest.mark.parametrize("meta", [{"a": [1, b"x"]}, {}, "away", "", 0, False])
def test_metadata_is_packed(world, meta):
    world.join(0, "room", "ann", meta=meta)
    assert unpack(replicated_meta(world)) == meta
    world.update(0, "room", "ann", [meta])
    assert unpack(replicated_meta(world)) == [meta]


def test_none_keeps_metadata_in_a_join_and_clears_it_in_an_update(world):
    world.join(0, "room", "ann", meta="away")
    world.join(0, "room", "ann")
    assert unpack(replicated_meta(world)) == "away"
    world.update(0, "room", "ann", None)
    assert replicated_meta(world) == b""


@pytest.mark.parametrize(
    ("meta", "error"), [(object(), PayloadError), ([0] * 100, PayloadTooLargeError)]
)
def test_invalid_metadata_raises_and_adds_no_member(world, meta, error):
    with pytest.raises(error):
        world.join(0, "room", "ann", meta=meta)
    world.run_until_quiet()
    assert world.views("room") == {frozenset()}


def test_received_lists_the_messages_of_one_client_since_the_last_start(world):
    world.join(0, "room", "ann")
    world.join(0, "jobs", "ann", group="workers")
    world.join(0, "room")
    world.run_until_quiet()
    world.publish(0, "room", b"local")
    world.publish(1, "jobs", b"job")
    world.publish(1, "room", b"remote")
    world.run_for(1.0)
    assert world.received(0, "ann") == [("room", b"local"), ("jobs", b"job"), ("room", b"remote")]
    assert world.received(0) == [("room", b"local"), ("room", b"remote")]
    assert world.received(1, "ann") == []
    world.restart(0)
    assert world.received(0, "ann") == []


NAMES = (
    "asked_gone",
    "batched",
    "gap_shared",
    "gaps_signalled",
    "left_before_arrival",
    "picked_again",
    "refusal_hidden_by_a_join",
    "requests",
    "scope_closed_unheard",
    "suspect_passed",
)


def test_counters_start_at_zero_and_add_up() -> None:
    world = World(seed=1, nodes=2)
    assert {name: world.counters()[name] for name in NAMES} == dict.fromkeys(NAMES, 0)
    world.rare["gap_shared"] += 1
    for process in world.slots:
        process.engine.counters["requests"] += 1
    assert world.counters()["gap_shared"] == 1
    assert world.counters()["requests"] == 2
