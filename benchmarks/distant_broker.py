"""How long does a node far from its broker need to start, and to disappear after a kill?

Setup     Servers on loopback with TLS and a password, behind proxies that add `--round-trip-ms`.
          Two processes use these proxies, with the default settings. The URL of the Redis Cluster
          names a server that lacks the subjects' slot.
Measures  `start` of the second process; then from its SIGKILL until the first hides its member.
Excludes  Imports.
Compares  Nothing.
Run       python -m benchmarks.distant_broker --over nats redis sentinel cluster
Prints    For each broker, the medians: start_s, the same in round trips, and gone_s.
"""

import asyncio
import shutil
from importlib import import_module
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any, Final, NamedTuple

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit, log
from benchmarks.harness.processes import RECEIVE_S, Children, Pipe
from benchmarks.harness.progress import steps
from benchmarks.harness.waits import counted
from crdtpubsub import Node

# Not an import statement, which would make mypy check the tests' untyped servers.
distant = import_module("tests.transport.broker.distant")

CHANNEL: Final = "room"
SETTLED_S: Final = 2.0
"""Until then, the frames of the handshake would reveal the kill sooner than the regular checks."""


class Sample(NamedTuple):
    start_s: float
    gone_s: float


async def victim(pipe: Pipe, url: str, library: str) -> None:
    """Report the duration of `start`, and keep a member until the kill."""
    import_module(f"crdtpubsub._transport.broker.{library}")
    began_at = monotonic()
    async with Node(broker=url, cluster="default", wait_for_peers=False) as node:
        start_s = monotonic() - began_at
        async with node.subscribe(CHANNEL):
            pipe.send(start_s)
            await pipe.receive_async()


def library_of(setup: str) -> str:
    return "nats" if setup == "nats" else "redis"


async def start_and_kill(observer: Node, url: str, library: str) -> Sample:
    with Children() as children:
        child = children.start(victim, url, library)
        start_s = await child.receive_async()
        await observer.wait_for(CHANNEL, timeout=RECEIVE_S)
        await asyncio.sleep(SETTLED_S)
        killed_at = monotonic()
        child.process.kill()
        await counted(observer, CHANNEL, lambda count: count == 0, RECEIVE_S)
        return Sample(start_s, monotonic() - killed_at)


async def measure(broker: Any, library: str, round_trip_s: float, repeat: int) -> list[Sample]:
    async with (
        broker.route(round_trip_s) as route,
        Node(broker=route.url, cluster="default") as observer,
    ):
        runs = steps(range(repeat), "run")
        return [await start_and_kill(observer, route.url, library) for _ in runs]


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--over", nargs="+", choices=distant.SETUPS, default=distant.SETUPS)
    cli.add_argument("--round-trip-ms", type=float, default=300.0)
    cli.add_argument("--repeat", type=int, default=3)
    args = cli.parse_args()
    if not args.round_trip_ms > 0:
        cli.error(f"--round-trip-ms must be above 0, got {args.round_trip_ms:g}")
    if args.repeat < 1:
        cli.error(f"--repeat must be at least 1, got {args.repeat}")
    round_trip_s = args.round_trip_ms / 1000
    for setup in steps(args.over):
        library = library_of(setup)
        if not (shutil.which(f"{library}-server") and shutil.which("openssl")):
            log(f"skipped {setup}: it needs {library}-server and openssl")
            continue
        with TemporaryDirectory() as place, distant.secured_broker(setup, Path(place)) as broker:
            samples = asyncio.run(measure(broker, library, round_trip_s, args.repeat))
        start_s = median(sample.start_s for sample in samples)
        emit(
            "distant_broker",
            f"{setup}, round trip {args.round_trip_ms:g} ms",
            start_s=round(start_s, 2),
            start_round_trips=round(start_s / round_trip_s, 1),
            gone_s=round(median(sample.gone_s for sample in samples), 2),
            samples=len(samples),
        )


if __name__ == "__main__":
    run_command(main)
