"""Fuzz the decoder: every input must give a frame or a `FrameError`."""

from collections import Counter
from functools import cache
from random import Random
from typing import Any, get_type_hints

import msgpack
from msgspec import Struct

from crdtpubsub._protocol.wire.decode import Decoder
from crdtpubsub._protocol.wire.errors import FrameError
from crdtpubsub._protocol.wire.header import HEADER_BYTES
from tests.fuzz.corpus import CLUSTER, EXAMPLES, encode, seeds, spoil

BLOCK = 50_000

PLAIN = (int, bool, str, bytes)
OF_EACH_TYPE = (None, True, -1, 2**64 - 1, 0.5, "x", b"x", (), (1,), {})


@cache
def field_types(cls: type) -> dict[str, Any]:
    hints = get_type_hints(cls)
    return {name: hints[name] for name in cls.__match_args__}


def check(value: Any) -> None:
    """Check that each field has exactly its declared type, and each number fits 64 bits."""
    for name, kind in field_types(type(value)).items():
        held: Any = getattr(value, name)
        if kind in PLAIN:
            assert type(held) is kind, f"{name} is {held!r:.80}"
            number: Any = held if kind is int else 0
            assert 0 <= number < 2**64, f"{name} is {number}"
        for part in held if isinstance(held, tuple) else (held,):
            if isinstance(part, Struct):
                check(part)


def replace_value(frame: bytes, rng: Random) -> bytes:
    """Give one value another type. Mutated bytes rarely do that and stay valid msgpack."""
    body = msgpack.unpackb(frame[HEADER_BYTES:], strict_map_key=False)
    arrays = [body]
    for array in arrays:
        arrays += [item for item in array if isinstance(item, list) and item]
    if chosen := rng.choice(arrays):
        chosen[rng.randrange(len(chosen))] = rng.choice(OF_EACH_TYPE)
    return frame[:HEADER_BYTES] + msgpack.packb(body)


def run(seed: int, block: int, inputs: int, examples: int = EXAMPLES) -> Counter[str]:
    """Run one block of inputs, and count the outcomes."""
    rng = Random(f"decoder {seed} {block}")
    good = seeds(seed, examples)
    decoder = Decoder(CLUSTER)
    outcomes: Counter[str] = Counter()
    pool = list(good)
    for number in range(inputs):
        if number % 5 == 0:
            data = replace_value(rng.choice(good), rng)
        else:
            data = spoil(pool[rng.getrandbits(24) % len(pool)], rng, good)
        try:
            frame = decoder.decode(data)
        except FrameError as error:
            outcomes[error.reason] += 1
            if len(str(error)) >= 250:
                raise AssertionError(f"a long complaint about {data.hex()}") from error
            continue
        outcomes["accepted"] += 1
        check(frame)
        if outcomes["accepted"] % 16 == 0:  # accepted frames must survive a round trip
            again = decoder.decode(encode(frame))
            assert again == frame, f"heard another thing: {data.hex()}"
        if len(data) < 2000 and len(pool) < 5 * len(good):
            pool.append(data)  # mutate this input further
    return outcomes
