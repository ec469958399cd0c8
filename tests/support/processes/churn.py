"""Scripts of joins and leaves: the same seed is the same script, in every process."""

import random
from collections.abc import Iterator
from dataclasses import dataclass

HOT_CHANNELS = 5


@dataclass(frozen=True, slots=True)
class Step:
    client: int
    channel: str
    joins: bool


def steps(seed: int, clients: int, channels: int) -> Iterator[Step]:
    """Yield endless steps in which a random client joins or leaves a random channel."""
    rng = random.Random(seed)
    present: set[tuple[int, int]] = set()
    while True:
        # Half of the steps go to a few channels, so that many a client leaves and comes again.
        channel = rng.randrange(HOT_CHANNELS if rng.random() < 0.5 else channels)
        pair = (rng.randrange(clients), channel)
        joins = pair not in present
        (present.add if joins else present.remove)(pair)
        yield Step(pair[0], f"room-{channel}", joins)
