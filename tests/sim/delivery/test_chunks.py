"""Chunks of large messages are lost, duplicated and reordered, but never wrongly reassembled."""

import pytest

from crdtpubsub.config import Config
from crdtpubsub.sim import Weather, World
from tests.sim.helpers import seeds

SMALL_FRAMES = Config(frame_bytes=64)


def payloads(world: World, i: int, client: str) -> list[bytes]:
    return [data for who, _, data in world.slots[i].delivered if who == client]


def test_long_message_arrives_whole_and_before_later_ones() -> None:
    world = World(1, nodes=3, config=SMALL_FRAMES, settle=True)
    world.join(1, "room", "bob")
    world.join(2, "room", "cid")
    world.run_until_quiet()
    told = [bytes(range(256)) * 6, b"short", b"x" * 300]
    for payload in told:
        world.publish(0, "room", payload)
    world.run_for(1.0)
    assert payloads(world, 1, "bob") == told == payloads(world, 2, "cid")
    counters = world.counters()
    assert not counters.get("chunks_orphaned")
    assert not counters.get("assemblies_dropped")


@pytest.mark.slow
def test_many_nodes_send_long_messages_to_one_at_once() -> None:
    world = World(1, nodes=13, weather=Weather(delay_s=0.005, jitter_s=0), settle=True)
    world.join(0, "results", "collector")
    world.run_until_quiet()
    result = bytes(10_000_000)
    for sender in range(1, 13):
        world.publish(sender, "results", result)
    world.run_until(lambda: len(world.slots[0].delivered) == 12, within=30.0)
    assert not world.counters().get("chunks_refused")


@pytest.mark.parametrize("seed", seeds(2, nightly=6))
def test_lossy_links_deliver_long_messages_at_most_once(seed: int) -> None:
    weather = Weather(loss=0.05, duplicate=0.1, shuffle=0.05)
    world = World(seed, nodes=2, weather=weather, config=SMALL_FRAMES)
    world.run_until(lambda: len(world.states(0)) == 1, within=60.0)
    world.join(1, "room", "bob")
    world.run_until(lambda: world.members(0, "room") == {"bob@1"}, within=60.0)
    told = [bytes([n]) * (40 + 97 * n % 500) for n in range(60)]
    for number, payload in enumerate(told):
        world.publish(0, "room", payload)
        if number % 20 == 7:
            world.reset(0, 1, late_s=0.05)
        world.run_for(0.3)
    world.run_for(5.0)
    heard = payloads(world, 1, "bob")
    assert len(heard) == len(set(heard)) > 5
    assert heard == [payload for payload in told if payload in heard]
    assert world.counters()["chunks_orphaned"] > 0
    assert len(world.slots[1].assemblies) <= 1


@pytest.mark.nightly
def test_answer_of_many_parts_passes_an_outbox_that_holds_one() -> None:
    """A part that finds no room must not drop the part before it."""
    world = World(5, nodes=2, settle=True)
    world.partition((0,))
    for n in range(3000):
        world.join(0, f"room-{n}", "c")
    world.run_for(1.0)
    world.heal()
    world.run_until_quiet(60.0)
