"""Do abusive connections harm the other browsers of a `crdtpubsub.asgi.Channels`?

Setup     One server process with all default limits and a cap on its memory. 100 browsers in one
          topic send 20 messages a second in all. Two of them, and one more that is busy for some
          seconds, are also in the topic of the abusers. First they run alone, then beside one
          abuser of each kind in `harness/abusers.py`, which start during the first half.
Measures  The time from a push to each delivery; lost messages; browsers that were disconnected or
          got an error; the server's CPU time, and the peak growth of its memory.
Excludes  Abusers that connect again after they were closed: a proxy has to limit that. Traffic
          within the limits into the large topic, which costs a delivery for each of its browsers.
Compares  The same browsers on the same server without the abusers. A flood happens once, so its
          share of the delays depends on `--seconds`: Daphne itself parses 8,000 frames in 0.2 s.
Run       python -m benchmarks.abusive_browsers --servers uvicorn --seconds 55
Prints    A JSON line for each server: both delays, `ratio_p99`, and what each abuser was told.
"""

import asyncio
import gc
import re
import resource
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import Any, Final

from benchmarks.harness.abusers import ABUSERS, SHARED, abuse
from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import ROOT, emit
from benchmarks.harness.processes import Child, Children, cpu_seconds
from benchmarks.harness.progress import steps
from benchmarks.harness.stats import spread_us
from benchmarks.harness.web_socket import WAIT_S, WebSocket
from crdtpubsub.testing import private_cluster
from tests.support.ports import free_port

SERVERS: Final = {
    "uvicorn": "--log-level warning --ws-max-size 65536 --port",
    "daphne": "--verbosity 0 --bind 127.0.0.1 --port",
}
CAP_BYTES: Final = 96 * 1024 * 1024
"""What the server can allocate once the browsers have joined. One flood is larger."""

MESSAGES_PER_S: Final = 20
BUSY_S: Final = 3.0
MESSAGE: Final = b'[null,null,"lobby","message",{"n":'


class Room:
    """The well-behaved browsers, and what they have received."""

    def __init__(self) -> None:
        self.lines: list[WebSocket] = []
        self.received: list[list[tuple[int, float]]] = []  # for each browser: number, time
        self.sent_at: list[float] = []
        self.errors = 0

    async def connect(self, port: int, *topics: str) -> None:
        received: list[tuple[int, float]] = []

        def take(frame: bytes) -> None:
            if frame.startswith(MESSAGE):
                received.append((int(frame[len(MESSAGE) :].partition(b",")[0]), monotonic()))
            elif re.search(b'"(phx_error|phx_close|error)"', frame[:100]):
                self.errors += 1

        self.lines.append(await WebSocket.open(port, take))
        self.received.append(received)
        for topic in topics:
            await self.lines[-1].join(topic)

    async def talk(self, seconds: float) -> list[float]:
        """Send messages for so long, while the last browser is busy once; return the delays."""
        first, began_at, count = len(self.sent_at), monotonic(), round(seconds * MESSAGES_PER_S)
        busy, loop = self.lines[-1].transport, asyncio.get_running_loop()
        loop.call_later(seconds / 4, busy.pause_reading)  # when the numbers that grow begin
        loop.call_later(min(seconds / 4 + BUSY_S, seconds), busy.resume_reading)
        for n in range(first, first + count):
            await asyncio.sleep(began_at + (n - first) / MESSAGES_PER_S - monotonic())
            self.sent_at.append(monotonic())
            self.lines[n % len(self.lines)].push("lobby", "message", {"n": n, "text": "x" * 100})
        ends_at = monotonic() + WAIT_S / 2
        while monotonic() < ends_at:
            await asyncio.sleep(0.1)  # first: counting would delay the last message
            if not self.lost():
                break
        timed = self.received[:-1]
        return [at - self.sent_at[n] for received in timed for n, at in received if n >= first]

    def lost(self) -> int:
        return sum(len(self.sent_at) - len(dict(received)) for received in self.received)


@contextmanager
def server(name: str, port: int) -> Iterator[int]:
    """Run a server on loopback, and yield its process id."""
    options = [*SERVERS[name].split(), str(port)]
    command = [sys.executable, "-m", name, *options, "benchmarks.harness.abusers:app"]
    with private_cluster(), subprocess.Popen(command, cwd=ROOT, stdout=sys.__stderr__) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def memory_bytes(pid: int, field: str) -> int:
    status = Path(f"/proc/{pid}/status").read_text("ascii")
    return int(status.partition(f"{field}:")[2].split()[0]) * 1024


async def wait_for_server(port: int) -> None:
    async with asyncio.timeout(WAIT_S):
        while True:
            with suppress(ConnectionRefusedError):
                (await WebSocket.open(port, len)).transport.abort()
                return
            await asyncio.sleep(0.05)


async def timed(room: Room, pid: int, seconds: float, prefix: str) -> dict[str, float]:
    before_s = cpu_seconds(pid)
    spread = spread_us(await room.talk(seconds), prefix)
    return {**spread, f"{prefix}cores": round((cpu_seconds(pid) - before_s) / seconds, 3)}


async def compare(
    port: int, pid: int, abusers: Child, browsers: int, alone_s: float, abused_s: float
) -> dict[str, Any]:
    room = Room()
    await wait_for_server(port)
    gc.disable()  # a collection in this process would count as a delay
    try:
        for n in range(browsers + 1):
            await room.connect(port, "lobby", *([SHARED] if n >= browsers - 2 else []))
        await abusers.receive_async()
        await room.talk(min(alone_s, 1))  # the last presence diffs, and first allocations
        before = memory_bytes(pid, "VmRSS")
        cap = memory_bytes(pid, "VmData") + CAP_BYTES
        resource.prlimit(pid, resource.RLIMIT_DATA, (cap, cap))
        alone = await timed(room, pid, alone_s, "alone_")
        abusers.send("start")
        abused = await timed(room, pid, abused_s, "abused_")
        abusers.send("stop")
        told = await abusers.receive_async(2 * WAIT_S)
        return {
            **alone,
            **abused,
            "ratio_p99": round(abused["abused_p99_us"] / alone["alone_p99_us"], 2),
            "lost": room.lost(),
            "errors": room.errors,
            "disconnected": sum(line.close_code is not None for line in room.lines),
            "growth_mb": round((memory_bytes(pid, "VmHWM") - before) / 1e6, 1),
            "abusers": told,
        }
    finally:
        gc.enable()
        for line in room.lines:
            line.transport.abort()
        await asyncio.sleep(0)  # aborted connections close in the next turn


def measure(name: str, *, browsers: int, alone_s: float, abused_s: float) -> dict[str, Any]:
    """Return the figures of one server."""
    port = free_port()
    with server(name, port) as pid, Children() as children:
        abusers = children.start(abuse, port, abused_s / 2 / len(ABUSERS))
        return asyncio.run(compare(port, pid, abusers, browsers, alone_s, abused_s))


def main() -> None:
    """Measure each server in turn."""
    cli = Parser(__name__)
    cli.add_argument("--servers", nargs="+", choices=SERVERS, default=[*SERVERS])
    cli.add_argument("--browsers", type=int, default=100)
    cli.add_argument("--seconds", type=float, default=55, help="alone, and again beside abusers")
    options = cli.parse_args()
    for name in steps(options.servers):
        seconds = {"alone_s": options.seconds, "abused_s": options.seconds}
        emit("abusive_browsers", name, **measure(name, browsers=options.browsers, **seconds))


if __name__ == "__main__":
    run_command(main)
