"""Fuzz the digests of `ChannelMap`: each is rejected, or answered with only what the map has."""

from collections import Counter
from random import Random

from crdtpubsub import ChannelMap, PayloadError
from tests.fuzz.corpus import EXAMPLES
from tests.fuzz.stored import spoiled, valid_inputs

BLOCK = 10_000


def run(seed: int, block: int, inputs: int, examples: int = EXAMPLES) -> Counter[str]:
    """Run one block of inputs, and count the outcomes."""
    rng = Random(f"digest {seed} {block}")
    maps = [ChannelMap.from_bytes(data) for data in valid_inputs(rng, examples)]
    valid = [rooms.digest() for rooms in maps]
    outcomes: Counter[str] = Counter()
    for _ in range(inputs):
        rooms = rng.choice(maps)
        digest = spoiled(rng, valid)
        try:
            answer = rooms.delta_for(digest)
        except PayloadError:
            outcomes["rejected"] += 1
            continue
        outcomes["accepted"] += 1
        assert not rooms.merge(answer), digest.hex()
        # The answer claims no deletion that the map lacks, or this merge would restore too little.
        reader = ChannelMap.from_bytes(answer)
        reader.merge(rooms.delta_for(reader.digest()))
        assert reader == rooms, digest.hex()
    return outcomes
