"""Does the CPU time of a `ChannelMap` grow in proportion to its size?

`save`, `load` and `merge` handle a whole state, which four maps have written to channels of 100
clients. The target of `merge` has the first half of the memberships already. `shuffled` merges a
tenth as many single deltas of one map, in random order. `ids` loads a state that a tenth as many
maps have written. Each figure is the best of the repeats, with the garbage collector on.
`ratios` divides the times of the last size by those of the first.

`id_bytes` is the memory of an id whose clients were all deleted: what `tracemalloc` counts for the
map of `ids` after that, divided by the number of ids. `loaded_id_bytes` is the same for a copy of
that map, which never had the clients.
"""

import gc
import tracemalloc
from collections.abc import Callable, Iterable
from random import Random
from time import process_time

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit, ratios_as_figures
from benchmarks.harness.progress import steps
from crdtpubsub import ChannelMap

WRITERS = 4
CHANNEL_CLIENTS = 100


def merged(parts: Iterable[bytes | ChannelMap]) -> ChannelMap:
    result = ChannelMap()
    for part in parts:
        result.merge(part)
    return result


def add(writer: ChannelMap, number: int) -> bytes:
    return writer.add_client(f"room-{number // CHANNEL_CLIENTS}", f"user-{number}")


def half_and_whole_state(memberships: int) -> tuple[bytes, bytes]:
    writers = [ChannelMap() for _ in range(WRITERS)]
    for number in range(memberships // 2):
        add(writers[number % WRITERS], number)
    half = merged(writers).to_bytes()
    for number in range(memberships // 2, memberships):
        add(writers[number % WRITERS], number)
    return half, merged(writers).to_bytes()


def cpu_ms(action: Callable[..., object], *arguments: object) -> float:
    start_s = process_time()
    _result = action(*arguments)  # freed after the measurement
    return round(1000 * (process_time() - start_s), 3)


def emptied(state: bytes) -> ChannelMap:
    result = ChannelMap.from_bytes(state)
    for channel in result.channels():
        result.del_channel(channel)
    return result


def memory_bytes(load: Callable[[bytes], ChannelMap], state: bytes) -> int:
    tracemalloc.start()
    _result = load(state)  # freed after the measurement
    gc.collect()  # also empties the interpreter's free lists
    size_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return size_bytes


def measure(memberships: int, repeat: int) -> dict[str, float]:
    half, whole = half_and_whole_state(memberships)
    writer = ChannelMap()
    deltas = [add(writer, number) for number in range(memberships // 10)]
    Random(1).shuffle(deltas)
    many_ids = merged(add(ChannelMap(), number) for number in range(memberships // 10)).to_bytes()
    cases: dict[str, Callable[[], float]] = {
        "save_ms": lambda: cpu_ms(ChannelMap.from_bytes(whole).to_bytes),
        "load_ms": lambda: cpu_ms(ChannelMap.from_bytes, whole),
        "merge_ms": lambda: cpu_ms(ChannelMap.from_bytes(half).merge, whole),
        "shuffled_ms": lambda: cpu_ms(merged, deltas),
        "ids_ms": lambda: cpu_ms(ChannelMap.from_bytes, many_ids),
    }
    best = {name: min(cases[name]() for _ in range(repeat)) for name in steps(cases)}
    ids = memberships // 10
    sizes = {
        "state_bytes": len(whole),
        "id_bytes": memory_bytes(emptied, many_ids) // ids,
        "loaded_id_bytes": memory_bytes(ChannelMap.from_bytes, emptied(many_ids).to_bytes()) // ids,
    }
    emit("channel_map", f"{memberships} memberships", **sizes, **best)
    return best


for_table = ratios_as_figures


def main() -> None:
    options = Parser(__name__)
    options.add_argument("--memberships", type=int, nargs="+", default=[100_000, 1_000_000])
    options.add_argument("--repeat", type=int, default=3)
    asked = options.parse_args()
    runs = [
        measure(memberships, asked.repeat)
        for memberships in steps(asked.memberships, "{:,} memberships")
    ]
    ratios = {name: round(runs[-1][name] / first, 1) for name, first in runs[0].items()}
    emit("channel_map", "growth", ratios=ratios)


if __name__ == "__main__":
    run_command(main)
