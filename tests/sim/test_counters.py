"""`World.counters` lists some counters before anything has happened."""

from crdtpubsub.sim import World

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
