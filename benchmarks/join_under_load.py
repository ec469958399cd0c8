"""How long does a caller's `join` take while a million memberships arrive from a peer?

Setup     A holds 1,000,000 memberships (1,000 clients in each of 1,000 channels) before B starts
          with A as its seed; A wrote them straight into its set, since a million calls of `join`
          take a minute and are not the question (`joins_bulk` asks it). B joins a channel of its
          own every 2 ms from its event loop, with `wait=False`.
Measures  On B: the duration of `await join()` while A's memberships arrive; how late the event loop
          woke (stall); the duration of one iteration of the I/O thread, including waits for the GIL
          (io_turn) and as CPU time (io_turn_cpu); bootstrap, from `start()` until B has all of A's
          channels in full; peak resident memory.
Excludes  Making the memberships on A (printed as made_s); joins before the first of A's
          memberships and after the last is there.
Compares  The same joins on an idle B afterwards (`quiet_*`). Scheduler noise (`machine_*`): how
          late a third process wakes that only sleeps for 2 ms and works for 0.2 ms.
Run       python -m benchmarks.join_under_load --memberships 1000000
Prints    One JSON line: p50, p99, max of join; stalls; bootstrap_s; peak_rss_mb.
"""

import asyncio
import resource
import sys
from time import monotonic, process_time, thread_time

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Children, Pipe, rss_bytes
from benchmarks.harness.progress import PROGRESS
from benchmarks.harness.stats import percentile, spread_us
from crdtpubsub import Client, Node
from crdtpubsub._runtime.io.loop_receiver import LoopReceiver
from crdtpubsub._runtime.io.thread import IOThread
from crdtpubsub._transport.base import TransportEvent
from crdtpubsub.names import DEFAULT_SCOPE

EVERY_S = 0.002
WORK_S = 0.0002
ARRIVED_S = 300.0
CLIENTS = 1000


async def holder(pipe: Pipe, memberships: int) -> None:
    async with Node("tcp://127.0.0.1:*", name="holder") as node:
        started_at = monotonic()
        core = node._runtime.core  # noqa: SLF001  (straight into the set: see "Setup")
        clients = [f"client-{n:06}" for n in range(min(CLIENTS, memberships))]
        for channel in range(memberships // len(clients)):
            with core.lock:
                mine = core.engine.member_set(DEFAULT_SCOPE)
                for client in clients:
                    mine.join(f"channel-{channel:06}", client)
        pipe.send((node.endpoint, monotonic() - started_at))
        await pipe.receive_async(ARRIVED_S)


class TimedJoiner:
    """Join at a fixed rate, and record the duration and start delay of each join."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._joined = 0
        self._due = monotonic()
        self.took_s: list[float] = []
        self.late_s: list[float] = []

    async def join(self) -> None:
        self._due = max(self._due + EVERY_S, monotonic())
        await asyncio.sleep(self._due - monotonic())
        start = monotonic()
        await self._client.join(f"mine-{self._joined:06}", wait=False)
        self.took_s.append(monotonic() - start)
        self.late_s.append(start - self._due)
        self._joined += 1
        self._due = max(self._due, start)


class TurnTimer:
    """The duration of each loop iteration of the I/O thread.

    Time spent waiting for events is excluded.
    """

    def __init__(self) -> None:
        self.took_s: list[float] = []
        self.cpu_s: list[float] = []
        self._waited_s = 0.0
        turn, poll = IOThread.turn, LoopReceiver.poll

        def timed_turn(loop: IOThread) -> None:
            self._waited_s, start, cpu_at = 0.0, monotonic(), thread_time()
            turn(loop)
            self.took_s.append(monotonic() - start - self._waited_s)
            self.cpu_s.append(thread_time() - cpu_at)

        def timed_poll(receiver: LoopReceiver, timeout_s: float) -> list[TransportEvent]:
            start = monotonic()
            happened = poll(receiver, timeout_s)
            self._waited_s += monotonic() - start
            return happened

        IOThread.turn, LoopReceiver.poll = timed_turn, timed_poll  # type: ignore[assignment, method-assign]


async def newcomer(pipe: Pipe, endpoint: str, memberships: int, switch_ms: float) -> None:
    sys.setswitchinterval(switch_ms / 1000)
    clients = min(CLIENTS, memberships)
    channels = memberships // clients
    before = rss_bytes()
    turns = TurnTimer()
    started_at, cpu_at = monotonic(), process_time()
    async with Node(
        "tcp://127.0.0.1:*", seeds=[endpoint], name="newcomer", wait_for_peers=False
    ) as node:
        client = node.client("me", max_pending=1)
        quiet, loaded = TimedJoiner(client), TimedJoiner(client)
        async with asyncio.timeout(ARRIVED_S):
            while not node.count("channel-000000"):  # noqa: ASYNC110  (it comes; see `wait_for`)
                await asyncio.sleep(0)
            first_at = monotonic()
            full = 0
            while full < channels:
                await loaded.join()
                while full < channels and node.count(f"channel-{full:06}") == clients:
                    full += 1
        full_at, cpu_s = monotonic(), process_time() - cpu_at
        turns_s, turns_cpu_s = turns.took_s[:], turns.cpu_s[:]
        quiet._joined = loaded._joined  # noqa: SLF001
        for _ in range(500):
            await quiet.join()
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        pipe.send(
            {
                "bootstrap_s": round(full_at - started_at, 2),
                "cpu_s": round(cpu_s, 2),
                "first_s": round(first_at - started_at, 3),
                "took_s": loaded.took_s,
                "late_s": loaded.late_s,
                "turns_s": turns_s,
                "turns_cpu_s": turns_cpu_s,
                "quiet_s": quiet.took_s,
                "rss_mb": round((rss_bytes() - before) / 1e6, 1),
                "peak_rss_mb": round(peak / 1e6, 1),
                "counters": dict(node.stats().counters),
            }
        )
        await pipe.receive_async()


async def bystander(pipe: Pipe) -> None:
    """Wakes every 2 ms; tells how much longer than it should 0.2 ms of its own work took."""
    stop = asyncio.ensure_future(pipe.receive_async(ARRIVED_S))
    took_s: list[float] = []
    while not stop.done():
        await asyncio.sleep(EVERY_S)
        start, cpu_at = monotonic(), thread_time()
        while thread_time() - cpu_at < WORK_S:
            pass
        took_s.append(monotonic() - start - WORK_S)
    pipe.send(took_s)
    await pipe.receive_async()


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--memberships", type=int, default=1_000_000)
    cli.add_argument(
        "--switch-ms", type=float, default=5.0, help="sys.setswitchinterval on B; 5 is Python's"
    )
    args = cli.parse_args()
    with Children() as children:
        a = children.start(holder, args.memberships)
        with PROGRESS.step("creating the memberships"):
            endpoint, made_s = a.receive(ARRIVED_S)
        b = children.start(newcomer, endpoint, args.memberships, args.switch_ms)
        c = children.start(bystander)
        with PROGRESS.step("loading them into a new node"):
            reply = b.receive(ARRIVED_S)
        machine = spread_us(c.ask("stop"))
    join = spread_us(reply["took_s"])
    quiet = spread_us(reply["quiet_s"])
    emit(
        "join_under_load",
        f"{args.memberships} memberships arrive",
        switch_ms=args.switch_ms,
        join_p50_ms=round(join["p50_us"] / 1000, 3),
        join_p99_ms=round(join["p99_us"] / 1000, 3),
        join_max_ms=round(join["max_us"] / 1000, 3),
        joins=join["samples"],
        stall_p50_ms=round(percentile(reply["late_s"], 50) * 1000, 3),
        stall_p99_ms=round(percentile(reply["late_s"], 99) * 1000, 3),
        stall_max_ms=round(max(reply["late_s"]) * 1000, 3),
        io_turn_p99_ms=round(percentile(reply["turns_s"], 99) * 1000, 3),
        io_turn_max_ms=round(max(reply["turns_s"]) * 1000, 3),
        io_turn_cpu_max_ms=round(max(reply["turns_cpu_s"]) * 1000, 3),
        machine_p99_ms=round(machine["p99_us"] / 1000, 3),
        machine_max_ms=round(machine["max_us"] / 1000, 3),
        quiet_p50_us=quiet["p50_us"],
        quiet_p99_us=quiet["p99_us"],
        bootstrap_s=reply["bootstrap_s"],
        bootstrap_cpu_s=reply["cpu_s"],
        first_s=reply["first_s"],
        rss_mb=reply["rss_mb"],
        peak_rss_mb=reply["peak_rss_mb"],
        made_s=round(made_s, 2),
        counters={
            key: value
            for key, value in sorted(reply["counters"].items())
            if value and not key.startswith("noted")
        },
    )


if __name__ == "__main__":
    run_command(main)
