"""Fuzz the bytes of `ChannelMap`: each input merges, or raises and changes nothing."""

from collections import Counter
from collections.abc import Iterator
from random import Random
from zlib import crc32

from crdtpubsub import ChannelMap, PayloadError
from crdtpubsub.names import NodeId
from tests.fuzz.corpus import EXAMPLES, SPOILS

BLOCK = 10_000


def with_checksum(body: bytes) -> bytes:
    return body + crc32(body).to_bytes(4)


def every_damage(data: bytes) -> Iterator[tuple[bytes, str]]:
    """Yield `data` doubled, cut and with each bit flipped, and a pattern for the error."""
    yield data + data, "checksum"
    for at in range(len(data)):
        yield data[:at], "has only|checksum"
        for bit in range(8):
            damaged = bytearray(data)
            damaged[at] ^= 1 << bit
            yield bytes(damaged), "checksum" if at > 4 else "version"


def valid_inputs(rng: Random, examples: int) -> list[bytes]:
    maps = [ChannelMap() for _ in range(3)]
    for rooms in maps:
        rooms._id = NodeId(rng.randbytes(16).hex())
    inputs = []
    for _ in range(examples):
        rooms = rng.choice(maps)
        inputs += [rooms.add_client(rng.choice("xyé"), client) for client in rng.sample("abcd", 3)]
        inputs += [rooms.add_channel(rng.choice("xyz")), rooms.to_bytes()]
        inputs += [rooms.del_client("x", "a"), rooms.del_channel(rng.choice("xyzé"))]
        rooms.merge(rng.choice(inputs))
    return inputs


def spoiled(rng: Random, valid: list[bytes]) -> bytes:
    body = bytearray(rng.choice(valid)[:-4])
    for _ in range(rng.choice([1, 1, 2, 3])):
        if body:
            rng.choice(SPOILS)(body, rng.randrange(len(body)), rng, valid)
    return with_checksum(bytes(body))  # or no input would get past the checksum


def run(seed: int, block: int, inputs: int, examples: int = EXAMPLES) -> Counter[str]:
    """Run one block of inputs, and count the outcomes."""
    rng = Random(f"stored {seed} {block}")
    valid = valid_inputs(rng, examples)
    outcomes: Counter[str] = Counter()
    for _ in range(inputs):
        before = rng.choice(valid)
        rooms = ChannelMap.from_bytes(before)
        data = spoiled(rng, valid)
        try:
            rooms.merge(data)
        except PayloadError:
            outcomes["rejected"] += 1
            assert rooms.to_bytes() == before, data.hex()
            continue
        outcomes["accepted"] += 1
        rooms._members.check()
        assert not rooms.merge(data), data.hex()
        assert ChannelMap.from_bytes(rooms.to_bytes()) == rooms, data.hex()
        for channel in rooms.channels():
            rooms.del_channel(channel)
        assert not rooms.channels(), data.hex()
    return outcomes
