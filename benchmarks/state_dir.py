"""Does `start` grow in proportion to the channels in `state_dir`, and a write not at all?

One node has filled the directory. `start` is that of a new `SyncNode` without peers, and the best
of the repeats. `add` is the median of single calls of `add_channel(outlives_node=True)`. Before
each, a channel is deleted, because a scope has at most 100,000. The CPU times include all threads.
`file_bytes` is the size of the directory at those starts. `ratios` divides the times of the last
size by those of the first.

The directory is a temporary one, so `TMPDIR` chooses the disk.
"""

import asyncio
import gc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter, process_time

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit, ratios_as_figures
from benchmarks.harness.progress import steps
from crdtpubsub import Node, SyncNode

LOOPBACK = "tcp://127.0.0.1:*"
CONCURRENT_ADDS = 500  # they share their writes


async def fill(directory: Path, channels: int) -> None:
    async with Node(LOOPBACK, state_dir=directory) as node:
        for first in range(0, channels, CONCURRENT_ADDS):
            numbers = range(first, min(first + CONCURRENT_ADDS, channels))
            adds = [node.add_channel(f"room-{number}", outlives_node=True) for number in numbers]
            await asyncio.gather(*adds)


def wall_and_cpu_ms(action: Callable[[], object]) -> tuple[float, float]:
    wall_start_s = perf_counter()
    cpu_start_s = process_time()
    action()
    return 1000 * (perf_counter() - wall_start_s), 1000 * (process_time() - cpu_start_s)


def time_start(directory: Path, channels: int) -> tuple[float, float]:
    gc.collect()  # the previous node
    node = SyncNode(LOOPBACK, state_dir=directory)
    times_ms = wall_and_cpu_ms(node.start)
    loaded = len(node.channels())
    node.close()
    if loaded != channels:
        raise RuntimeError(f"the node must load {channels} channels, got {loaded}")
    return times_ms


def time_adds(directory: Path, adds: int) -> list[tuple[float, float]]:
    times_ms = []
    with SyncNode(LOOPBACK, state_dir=directory) as node:
        for number in range(adds):
            node.del_channel(f"room-{number}")
            add = partial(node.add_channel, f"new-{number}", outlives_node=True)
            times_ms.append(wall_and_cpu_ms(add))
    return times_ms


def measure(channels: int, repeat: int, adds: int) -> dict[str, float]:
    with TemporaryDirectory() as name:
        directory = Path(name)
        asyncio.run(fill(directory, channels))
        starts_ms = [time_start(directory, channels) for _ in range(repeat)]
        file_bytes = sum(path.stat().st_size for path in directory.iterdir())
        adds_ms = time_adds(directory, adds)
    times = {
        "start_ms": round(min(wall for wall, _ in starts_ms), 3),
        "start_cpu_ms": round(min(cpu for _, cpu in starts_ms), 3),
        "add_ms": round(median(wall for wall, _ in adds_ms), 3),
        "add_cpu_ms": round(median(cpu for _, cpu in adds_ms), 3),
    }
    emit("state_dir", f"{channels} channels", file_bytes=file_bytes, **times)
    return times


for_table = ratios_as_figures


def main() -> None:
    options = Parser(__name__)
    options.add_argument("--channels", type=int, nargs="+", default=[10_000, 100_000])
    options.add_argument("--repeat", type=int, default=5)
    options.add_argument("--adds", type=int, default=200)
    asked = options.parse_args()
    runs = [
        measure(channels, asked.repeat, asked.adds)
        for channels in steps(asked.channels, "{:,} channels")
    ]
    ratios = {name: round(runs[-1][name] / first, 1) for name, first in runs[0].items()}
    emit("state_dir", "growth", ratios=ratios)


if __name__ == "__main__":
    run_command(main)
