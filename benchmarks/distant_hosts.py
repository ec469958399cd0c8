"""How long do everyday calls take between two hosts that are far apart?

Setup     Two nodes in one process, over NATS with TLS and a password, with the default settings.
          One is beside the broker. A proxy adds `--round-trip-ms` for the other, which calls.
Measures  `start` of the distant node; once the two have met, `subscribe`, a `join` until the near
          node lists it, and a request with its reply. Each run has a new distant node.
Excludes  Imports, packet loss, and other traffic. `busy_hosts` simulates a busy, distant mesh.
Run       python -m benchmarks.distant_hosts --round-trip-ms 20 150 300
Prints    For each round trip, the medians: start_ms, subscribe_ms, join_ms and request_ms.
"""

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any, Final

from benchmarks.distant_broker import distant
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit, log
from benchmarks.harness.processes import RECEIVE_S
from benchmarks.harness.progress import steps
from crdtpubsub import Node

SETTLE_S: Final = 1.0
"""Keeps the end of the handshake out of the first call."""


class Stopwatch:
    def __init__(self) -> None:
        self._samples_ms: defaultdict[str, list[float]] = defaultdict(list)

    @contextmanager
    def timing(self, step: str) -> Iterator[None]:
        began_at = monotonic()
        yield
        self._samples_ms[step].append(1000 * (monotonic() - began_at))

    def medians(self) -> dict[str, float]:
        return {f"{step}_ms": round(median(x), 1) for step, x in self._samples_ms.items()}


async def echo(node: Node) -> None:
    async with node.subscribe("echo") as requests:
        async for request in requests:
            await request.reply(request.data)


async def time_calls(near: Node, far: Node, stopwatch: Stopwatch) -> None:
    async with AsyncExitStack() as stack:
        with stopwatch.timing("start"):
            await stack.enter_async_context(far)
        await far.wait_for("echo", timeout=RECEIVE_S)
        await asyncio.sleep(SETTLE_S)
        with stopwatch.timing("subscribe"):
            await stack.enter_async_context(far.subscribe("news"))
        with stopwatch.timing("request"):
            await far.request("echo", 1, timeout=RECEIVE_S)
        user = far.client()
        room = f"room.{far.id}"
        with stopwatch.timing("join"):
            await user.join(room, wait=False)
            await near.wait_for(room, timeout=RECEIVE_S)


async def measure(broker: Any, round_trip_s: float, repeat: int) -> dict[str, float]:
    stopwatch = Stopwatch()
    async with (
        Node(broker=broker.near_url, cluster="default") as near,
        broker.route(round_trip_s) as route,
    ):
        echoing = asyncio.create_task(echo(near))
        for _ in steps(range(repeat), "run"):
            await time_calls(
                near, Node(broker=route.url, cluster="default", wait_for_peers=False), stopwatch
            )
        echoing.cancel()
    return stopwatch.medians()


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--round-trip-ms", type=float, nargs="+", default=[20, 150, 300])
    cli.add_argument("--repeat", type=int, default=3)
    args = cli.parse_args()
    if not min(args.round_trip_ms) > 0:
        cli.error(f"--round-trip-ms must be above 0, got {min(args.round_trip_ms):g}")
    if args.repeat < 1:
        cli.error(f"--repeat must be at least 1, got {args.repeat}")
    if not (shutil.which("nats-server") and shutil.which("openssl")):
        log("skipped: it needs nats-server and openssl")
        return
    with TemporaryDirectory() as place, distant.secured_broker("nats", Path(place)) as broker:
        for round_trip_ms in steps(args.round_trip_ms, "round trip of {} ms"):
            figures = asyncio.run(measure(broker, round_trip_ms / 1000, args.repeat))
            case = f"round trip {round_trip_ms:g} ms"
            emit("distant_hosts", case, **figures, samples=args.repeat)


if __name__ == "__main__":
    run_command(main)
