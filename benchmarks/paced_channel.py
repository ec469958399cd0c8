"""Does a subscriber that paces its channel delay another channel of the same two processes?

Setup     One process publishes 200 small messages a second to a channel of another. In the paced
          phase, it also publishes messages of 100 kB as fast as it may, to a subscriber of that
          other process which needs 1 ms for each. The nodes have default settings.
Measures  One-way latency of the small messages in each phase, and the slow subscriber's rate,
          largest queue and losses.
Excludes  Starting the processes.
Compares  The paced phase with the quiet one.
Run       python -m benchmarks.paced_channel
Prints    p50_us and p99_us of both phases; read_per_s, queue_mib and lost.
"""

import asyncio
import os
from time import monotonic
from typing import Final

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import RECEIVE_S, Children, Pipe
from benchmarks.harness.progress import PROGRESS
from benchmarks.harness.stats import spread_us
from crdtpubsub import Node

SMALL_PER_S: Final = 200
LARGE: Final = bytes(100_000)
WORK_S: Final = 0.001
PHASES: Final = ("quiet", "paced")


async def subscriber(pipe: Pipe, cluster: str, messages: int) -> None:
    latencies_s: dict[str, list[float]] = {phase: [] for phase in PHASES}
    queued_bytes: list[int] = []

    async def read_slowly() -> None:
        async for _ in large:
            queued_bytes.append(large.client.pending_bytes)
            await asyncio.sleep(WORK_S)

    async with (
        Node(cluster=cluster) as node,
        node.subscribe("large") as large,
        node.subscribe("small") as small,
    ):
        reading = asyncio.create_task(read_slowly())
        for _ in range(len(PHASES) * messages):
            phase, sent_at = (await small.get()).data
            latencies_s[phase].append(monotonic() - sent_at)
        reading.cancel()
        pipe.send((latencies_s, queued_bytes, large.client.dropped))
        await pipe.receive_async()


async def publisher(pipe: Pipe, cluster: str, messages: int) -> None:
    async def publish_small(phase: str) -> None:
        for _ in range(messages):
            await asyncio.sleep(1 / SMALL_PER_S)
            await node.publish("small", [phase, monotonic()])

    async def flood() -> None:
        while True:
            await node.publish("large", LARGE)

    async with Node(cluster=cluster) as node:
        await node.wait_for("small", 1, timeout=RECEIVE_S)
        await publish_small("quiet")
        began_at = monotonic()
        flooding = asyncio.create_task(flood())
        await publish_small("paced")
        flooding.cancel()
        pipe.send(monotonic() - began_at)
        await pipe.receive_async()


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--messages", type=int, default=1000, help="small ones, in each phase")
    messages = cli.parse_args().messages
    cluster = f"paced-channel-{os.getpid()}"
    with Children() as children, PROGRESS.step("a quiet and a paced phase"):
        reader = children.start(subscriber, cluster, messages)
        paced_s = children.start(publisher, cluster, messages).receive()
        latencies_s, queued_bytes, lost = reader.receive()
    spreads = {phase: spread_us(latencies_s[phase]) for phase in PHASES}
    emit(
        "paced_channel",
        "100 kB",
        **{f"{x}_{key}": spreads[x][key] for x in PHASES for key in ("p50_us", "p99_us")},
        read_per_s=round(len(queued_bytes) / paced_s),
        queue_mib=round(max(queued_bytes, default=0) / 2**20, 1),
        lost=lost,
    )
    return int(lost > 0)


if __name__ == "__main__":
    run_command(main)
