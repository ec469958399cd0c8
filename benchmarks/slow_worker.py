"""What does one slow worker cost the others, and how far does it fall behind?

Setup     Four worker processes each broadcast 150 messages of 3 kB a second, and subscribe to ten
          new channels a second. The last has a computing thread, and is stopped for 90 ms in each
          100, as under a limit of a tenth of a core.
Measures  The wait of the healthy workers' `subscribe`, and the lag from their `publish` until the
          slow worker reads the message. The rounds are pooled.
Excludes  Starting the processes, and messages that are refused, or unread 2 s after the end.
Compares  The mesh over TCP, and Redis as the broker, in turn.
Run       python -m benchmarks.slow_worker
          python -m benchmarks.slow_worker --over tcp --per-s 50 --payload-bytes 100000
Prints    subscribe_p50_ms and subscribe_max_ms; lag_p50_ms and lag_max_ms.
"""

import argparse
import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from time import monotonic, sleep
from typing import Any, Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Children, Pipe
from benchmarks.harness.progress import steps
from benchmarks.harness.stats import percentile
from crdtpubsub import Message, Node

WORKERS: Final = 4
SLOW_RANK: Final = WORKERS - 1
SUBSCRIBES_PER_S: Final = 10
RUNS_S: Final = 0.01
STOPPED_S: Final = 0.09
SETTLE_S: Final = 2.0
"""After the throttling, the slow worker gets this long to read its backlog."""


def compute(until: float) -> None:
    while monotonic() < until:
        sum(range(500))


async def at_rate(per_s: float, until: float, act: Callable[[int], Awaitable[object]]) -> None:
    """Start `act` at this rate, in tasks of its own, as HTTP requests do."""
    began_at = monotonic()
    async with asyncio.TaskGroup() as tasks:

        async def run(number: int) -> None:
            await act(number)

        number = 0
        while monotonic() < until:
            number += 1
            tasks.create_task(run(number))
            await asyncio.sleep(began_at + number / per_s - monotonic())


async def worker(pipe: Pipe, where: dict[str, Any], rank: int, options: argparse.Namespace) -> None:
    """Send the endpoint, and then answer the time at which to stop with the measured seconds."""
    waits_s: list[float] = []
    lags_s: list[float] = []
    padding = bytes(options.payload_bytes)

    def on_chat(messages: list[Message]) -> None:
        for sender, sent_at, _ in (message.data for message in messages):
            if sender != SLOW_RANK:
                lags_s.append(monotonic() - sent_at)

    async def visit(number: int) -> None:
        began_at = monotonic()
        async with node.subscribe(f"room-{rank}-{number}", on_gap=lambda: None):
            waits_s.append(monotonic() - began_at)
            await asyncio.sleep(0.5)

    async def broadcast(_: int) -> None:
        await node.publish("chat", [rank, monotonic(), padding])

    async with Node(**where) as node, node.subscribe("chat", on_gap=lambda: None) as chat:
        reader = asyncio.create_task(chat.handle(on_chat))
        pipe.send(node.endpoint)
        await node.wait_for("chat", WORKERS, timeout=30)
        pipe.send("ready")
        until = await asyncio.to_thread(pipe.receive)
        if rank == SLOW_RANK:
            threading.Thread(target=compute, args=(until,), daemon=True).start()
        await asyncio.gather(
            at_rate(options.per_s, until, broadcast), at_rate(SUBSCRIBES_PER_S, until, visit)
        )
        await asyncio.sleep(until + SETTLE_S - monotonic())
        reader.cancel()
        pipe.send(lags_s if rank == SLOW_RANK else waits_s)
        await asyncio.to_thread(pipe.receive)  # so that no worker closes before the others are done


def throttle(pid: int, until: float) -> None:
    while monotonic() < until:
        os.kill(pid, signal.SIGSTOP)
        try:
            sleep(STOPPED_S)
        finally:
            os.kill(pid, signal.SIGCONT)
        sleep(RUNS_S)


def measure(over: str, options: argparse.Namespace) -> tuple[list[float], list[float]]:
    """Return the waits of the healthy workers, and the lags of the slow one."""
    where: dict[str, Any] = {"cluster": f"slow-worker-{os.getpid()}"}
    with ExitStack() as stack:
        if over == "redis":
            where["broker"] = f"redis://{stack.enter_context(Arena('redis')).server}"
        else:
            where |= {"bind": "tcp://127.0.0.1:*", "seeds": []}
        children = stack.enter_context(Children())
        workers = []
        for rank in range(WORKERS):
            workers.append(children.start(worker, where, rank, options))
            endpoint = workers[-1].receive()
            if over == "tcp" and not rank:
                where["seeds"] = [endpoint]
        for child in workers:
            child.receive()
        until = monotonic() + options.seconds
        for child in workers:
            child.send(until)
        throttle(workers[SLOW_RANK].pid, until)
        *healthy, lags_s = [child.receive() for child in workers]
    return [wait_s for waits_s in healthy for wait_s in waits_s], lags_s


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--over", nargs="+", choices=["tcp", "redis"], default=["tcp", "redis"])
    cli.add_argument("--repeat", type=int, default=3, help="rounds")
    cli.add_argument("--seconds", type=float, default=15.0, help="of each round")
    cli.add_argument("--per-s", type=float, default=150.0, help="messages of each worker")
    cli.add_argument("--payload-bytes", type=int, default=3000)
    options = cli.parse_args()
    seconds: dict[str, dict[str, list[float]]] = {
        over: {"subscribe": [], "lag": []} for over in options.over
    }
    for _ in steps(range(options.repeat), "rounds"):
        for over in steps(options.over):
            waits_s, lags_s = measure(over, options)
            seconds[over]["subscribe"] += waits_s
            seconds[over]["lag"] += lags_s
    for over, measured in seconds.items():
        figures = {
            f"{name}_{key}_ms": round(1000 * percentile(values, percent), 1)
            for name, values in measured.items()
            for key, percent in {"p50": 50, "max": 100}.items()
        }
        emit("slow_worker", over, **figures)
    return 0


if __name__ == "__main__":
    run_command(main)
