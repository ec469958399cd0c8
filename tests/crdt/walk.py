"""A fast, seeded random walk over the rules of the state machine.

Hypothesis finds and shrinks short histories. The walk piles up late messages, purges and rejoins
until rare paths interact. A failure names its seed: `walk(machine, seed)`.
"""

import random
from typing import Any

from crdtpubsub._crdt.intervals import Ranges
from tests.crdt.machine import MembersAgainstTextbook
from tests.crdt.strategies import CHANNELS, CLIENTS, REPLICAS, TRAITS, flatten

WEIGHTS = {
    "join_or_update": 8,
    "remove": 2,
    "leave": 3,
    "del_channel": 1,
    "send": 4,
    "send_in_slices": 2,
    "split_on_the_way": 1,
    "deliver": 24,
    "send_live": 3,
    "deliver_live": 4,
    "purge": 1,
    "sweep_a_slice": 2,
    "admit": 2,
}


def random_ranges(rng: random.Random) -> Ranges:
    """Return random ranges: everything, a prefix, one seq, or scattered seqs."""
    lo = rng.randint(1, 10)
    scattered = flatten({rng.randint(1, 12) for _ in range(rng.randint(1, 6))})
    return rng.choice(((1, 1 << 20), (1, lo + 1), (lo, lo + 1), scattered))


def walk(make: type[MembersAgainstTextbook], seed: int, steps: int = 60) -> None:
    """Apply `steps` random rules; check invariants after each and convergence at the end."""
    rng = random.Random(seed)
    machine = make()
    messages: list[Any] = []
    live_records: list[Any] = []
    rules, weights = list(WEIGHTS), list(WEIGHTS.values())
    try:
        for _ in range(steps):
            name = rng.choices(rules, weights)[0]
            at, owner = rng.choice(REPLICAS), rng.choice(REPLICAS)
            nodes = {"at": at, "owner": owner}
            arguments: dict[str, Any]
            match name:
                case "join_or_update":
                    arguments = {
                        "at": at,
                        "channel": rng.choice(CHANNELS),
                        "client": rng.choice(CLIENTS),
                        "group": rng.choice(("", "g")),
                        "meta": rng.choice((None, b"1", b"2")),
                        "traits": rng.choice(TRAITS),
                    }
                case "leave":
                    arguments = {
                        "at": at,
                        "channel": rng.choice(CHANNELS),
                        "client": rng.choice(CLIENTS),
                    }
                case "del_channel":
                    arguments = {"at": at, "channel": rng.choice(CHANNELS)}
                case "send_in_slices":
                    arguments = {**nodes, "seqs_max": rng.randint(1, 3)}
                case "remove" | "send" | "send_live":
                    arguments = {**nodes, "ranges": random_ranges(rng)}
                case "purge" | "admit":
                    arguments = nodes
                case "sweep_a_slice":
                    arguments = {}
                case "deliver_live" if live_records:
                    arguments = {"to": at, "live": rng.choice(live_records)}
                case "deliver" if messages:  # mostly recent messages
                    late = rng.random() < 0.3
                    arguments = {"to": at, "sent": rng.choice(messages if late else messages[-4:])}
                case "split_on_the_way" if messages:
                    arguments = {"sent": rng.choice(messages), "ranges": random_ranges(rng)}
                case _:
                    continue
            result = getattr(machine, name)(**arguments)
            sent = getattr(result, "values", (result,))
            if name == "send_live":
                live_records.extend(sent)
            else:
                messages.extend(each for each in sent if each is not None)
            machine.every_replica_shows_what_the_textbook_shows()
            machine.replicas_agree_with_the_journal()
            machine.sums_and_indexes_are_those_of_a_recomputation()
            machine.a_watcher_knows_the_members()
    except BaseException:
        machine.undo()
        raise
    machine.teardown()


def walks(make: type[MembersAgainstTextbook], seeds: int) -> None:
    """Run one walk for each seed below `seeds`."""
    for seed in range(seeds):
        try:
            walk(make, seed)
        except Exception as broken:
            broken.add_note(f"walk({make.__name__}, {seed})")
            raise
