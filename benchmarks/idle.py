"""Does an idle node cost more among more peers?

Setup     One real node over a real NATS server, without a secret. Its peers are stand-ins in one
          process: simulated nodes without timers or members, which talk only to the real node. So
          two cores can hold 1,000 of them.
Measures  The real node's CPU time while nothing happens, as a share of a core, and its memory.
Excludes  The probes and the gossip that real peers would begin, about two frames a second.
Compares  The checkouts in `--trees`, in turn.
Run       python -m benchmarks.idle --nodes 40 300 1000 [--slow-timers] [--trees . ../earlier]
Prints    A JSON line for each size and checkout.
"""

import argparse
import asyncio
import json
import sys
from bisect import bisect_left
from collections.abc import Callable
from pathlib import Path
from time import monotonic
from typing import Any, Final

import nats

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import ROOT, emit
from benchmarks.harness.processes import cpu_seconds, rss_bytes
from benchmarks.harness.progress import steps
from crdtpubsub._transport.broker.roster import ALL, CALL, HEARTBEAT, HEARTBEAT_S, ROLL, address_of
from crdtpubsub.names import VIA, NodeId
from crdtpubsub.sim.checks import Checks
from crdtpubsub.sim.process import CLUSTER, Process
from tests.sim.worlds.broker import BrokeredProcess, BrokerWorld

PREFIX: Final = f"crdtpubsub.{CLUSTER.hex()}.0."
NODE: Final = """
import json, sys, time
from crdtpubsub import Config, SyncNode
with SyncNode(cluster="sim", broker=sys.argv[1], config=Config(**json.loads(sys.argv[2]))) as node:
    for line in sys.stdin:
        print(sum(peer.state == "alive" for peer in node.peers()), flush=True)
"""
"""The real node. It answers each line with the number of its live peers."""


class StandIn(BrokeredProcess):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.roster.connected = True

    def _tick_now(self) -> None:
        pass

    def _poll(self) -> None:
        while self.roster.events:
            self._on_event(self.roster.events.pop(0))

    def _publish(self, to: str, message: bytes, _tag: str) -> None:
        self.world.forward(to, message)  # type: ignore[attr-defined]


class Unchecked(Checks):
    """The invariants are about a closed world."""

    def after(self, *_: object, **__: object) -> None:
        pass


class StandIns(BrokerWorld):
    checked_by = Unchecked

    def __init__(self, count: int, publish: Callable[[str, bytes], object]) -> None:
        super().__init__(1, count)
        self.real = ""  # the address of the real node
        self._publish = publish
        self._by_address = {
            address_of(each.endpoint): self._brokered(each.index) for each in self.slots
        }
        self.run_for(0.01)

    def _create(self, index: int, node: NodeId, **options: Any) -> Process:
        return StandIn(self, index, node, **options | {"endpoint": VIA + node, "seeds": ()})

    def before_real(self) -> str:
        """Return the address from which the real node expects heartbeats."""
        ring = sorted(self._by_address)
        return ring[bisect_left(ring, self.real) - 1] if ring else ""

    def forward(self, to: str, message: bytes) -> None:
        if to == self.real:
            self._publish(to, message)

    def receive(self, to: str, message: bytes) -> None:
        if message.startswith(CALL):
            endpoint, node_id, *_ = message[len(CALL) :].decode().split("\n")
            self.real = address_of(endpoint)
            roll = "\n".join([node_id, *(each.endpoint for each in self.slots)])
            self._publish(self.real, ROLL + roll.encode())
        elif to != ALL and (each := self._by_address.get(to)) is not None:
            each.roster.on_message(message, each.clock())
            each.resume(frames_first=True)
            self.run_for(0.001)


async def measure(server: str, tree: Path, count: int, args: argparse.Namespace) -> None:
    client, sending = await nats.connect(f"nats://{server}", no_echo=True), set()
    settings = {"probe_interval_s": 5, "gossip_interval_s": 10} if args.slow_timers else {}

    def publish(to: str, message: bytes) -> None:
        sending.add(task := asyncio.create_task(client.publish(PREFIX + to, message)))
        task.add_done_callback(sending.discard)

    async def receive(message: Any) -> None:
        peers.receive(message.subject.removeprefix(PREFIX), message.data)

    async def send_heartbeats() -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S * (10 if args.slow_timers else 1))
            publish(peers.real or ALL, HEARTBEAT + peers.before_real().encode())

    async def live_peers() -> int:
        assert node.stdin and node.stdout  # noqa: PT018
        node.stdin.write(b"\n")
        return int(await node.stdout.readline())

    peers = StandIns(count - 1, publish)
    for to in (ALL, *(address_of(each.endpoint) for each in peers.slots)):
        await client.subscribe(PREFIX + to, cb=receive)
    await client.flush()
    checking = asyncio.create_task(send_heartbeats())
    node = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", NODE, f"nats://{server}", json.dumps(settings)),
        cwd=tree,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(120):
            while await live_peers() < count - 1:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        await asyncio.sleep(args.settle_s)
        began_at, cpu_s = monotonic(), cpu_seconds(node.pid)
        await asyncio.sleep(args.idle_s)
        share = (cpu_seconds(node.pid) - cpu_s) / (monotonic() - began_at)
        assert await live_peers() == count - 1
        case = f"{count} nodes" + (", slow timers" if args.slow_timers else "")
        figures = {"cpu_percent": round(100 * share, 3), "process_mb": rss_bytes(node.pid) / 1e6}
        emit("idle", case, tree=tree.name, **figures)
    finally:
        checking.cancel()
        node.kill()
        await node.wait()
        await client.close()


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="+", default=[40, 300, 1000])
    cli.add_argument("--trees", type=Path, nargs="+", default=[ROOT])
    cli.add_argument("--slow-timers", action="store_true", help="probe every 5 s, gossip every 10")
    cli.add_argument("--settle-s", type=float, default=12.0)
    cli.add_argument("--idle-s", type=float, default=20.0)
    args = cli.parse_args()
    for count in steps(args.nodes, "{} nodes"):
        for tree in args.trees:
            with Arena("nats") as arena:
                asyncio.run(measure(arena.server, tree.resolve(), count, args))


if __name__ == "__main__":
    run_command(main)
