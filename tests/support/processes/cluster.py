"""A cluster of real processes, with proxies between them for fault injection.

    async with Cluster() as cluster:
        a, b = await cluster.start("a"), await cluster.start("b")
        await a.join("room", "ada")
        await until(a_sees, ...)

Every node is dialled through its own TCP proxy in the test process. The proxy reads the caller's
node id from the first frame of a connection, so it can cut the link between any two nodes. Nothing
here sleeps for a fixed time: everything waits for a condition, with a deadline.
"""

import asyncio
import contextlib
import json
import os
import re
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import IO, Any, Final, Self

from crdtpubsub.cli.demo.proxy import Proxy, ProxyNetwork
from tests.support import waiting
from tests.support.forking import python
from tests.support.ports import free_port

ROOT: Final = Path(__file__).resolve().parents[3]
STRICT: Final = ("-X", "dev", "-W", "error")
WAIT_S: Final = 20.0
"""Longer than that of `tests.support.nodes`: it covers the start of a process."""
POLL_S: Final = 0.005

NO_SUSPICION: Final = {"suspicion_mult": 200.0, "forget_after_s": 100_000.0}
"""Settings under which missed probes take longer than `WAIT_S` to hide a node.

Members that disappear in time were then removed by a goodbye or a refused connection.
"""


until = partial(waiting.until, timeout=WAIT_S, poll_s=POLL_S)


async def equals(
    look: Callable[[], Awaitable[object]], expected: object, *, timeout: float = WAIT_S
) -> float:
    """Wait until `look()` equals `expected`, and return the elapsed seconds."""
    began_s = time.monotonic()
    while (seen := await look()) != expected:
        took_s = time.monotonic() - began_s
        assert took_s < timeout, f"after {took_s:.1f} s {seen!r:.500}, not {expected!r:.500}"
        await asyncio.sleep(POLL_S)
    return time.monotonic() - began_s


def without_slowness(complaints: str) -> str:
    """Remove the slowness warnings that asyncio's debug mode prints on a busy machine."""
    return re.sub(r"^Executing <.*> took [0-9.]+ seconds\r?\n", "", complaints, flags=re.MULTILINE)


def without_losses(complaints: str) -> str:
    """Also remove the warnings about messages that were on their way to a killed or hung node."""
    losses = r"\d+ \w+\(s\) for .* may be lost|dropped \d+ message|closed, and dropped"
    return re.sub(rf"(?m)^crdtpubsub: \S+ ({losses}).*\n", "", without_slowness(complaints))


class Refused(Exception):
    """The child's node raised; the text begins with the name of the error."""


class Gone(AssertionError):
    """The child ended, or its pipe did, before it answered."""


class Process:
    """The parent's handle on a child node. Each command of `child.py` is a method."""

    module = "tests.support.processes.child"
    proxy_class = Proxy
    wrapper: tuple[str, ...] = ()
    """A command prefix for the interpreter, such as one that sets a namespace or limits."""
    patience_s = WAIT_S
    """How long the process may take to start, to answer and to exit."""

    def __init__(self, cluster: Cluster, name: str, flags: tuple[str, ...]) -> None:
        self.cluster = cluster
        self.name = name
        self.flags = flags
        self.id = ""
        self.port = free_port()
        self.proxy = self.proxy_class(cluster, name)
        self.proxy.port = free_port()  # others name it as a seed before it listens
        self.errors: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `stop`
        self._process: asyncio.subprocess.Process | None = None
        self._serial = count()
        self._busy = asyncio.Lock()

    def __repr__(self) -> str:
        return f"Process({self.name}, {self.id[:8]}, pid {self.pid})"

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    @property
    def endpoint(self) -> str:
        return self.proxy.endpoint

    async def address(self) -> dict[str, object]:
        """Where the node listens, and how others reach it."""
        self.proxy.target_port = self.port
        await self.proxy.listen()
        bind = f"tcp://127.0.0.1:{self.port}"
        # The proxies read the node ids, so the links must not be encrypted.
        return {"bind": bind, "advertise": self.endpoint, "insecure": True}

    def moves(self) -> None:
        """Give the process new addresses at its next start."""
        assert not self.running
        self.port = free_port()
        self.proxy.port = free_port()

    async def start(self, seeds: Iterable[str], **options: object) -> Self:
        """Start a new process at the same address."""
        assert not self.running
        given = {**await self.address(), "name": self.name, "seeds": list(seeds), **options}
        self._process = await asyncio.create_subprocess_exec(
            *self.wrapper,
            *python(*self.flags),
            "-m",
            self.module,
            json.dumps(given),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=self.errors,
            cwd=ROOT,
            limit=2**26,
        )
        self.id = (await self._line())["id"]
        self.cluster.knows(self.id, self.name)
        await self.ask("start")
        return self

    async def ask(self, verb: str, *, patience_s: float = 0, **arguments: object) -> Any:
        """Send a command to the child and return its answer.

        Raises:
            Refused: the child's node raised an error.
        """
        async with self._busy:
            assert self._process is not None
            assert self._process.stdin is not None
            serial = next(self._serial)
            request = {"serial": serial, "do": verb, **arguments}
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
            with contextlib.suppress(ConnectionError):  # then there is no answer either
                await self._process.stdin.drain()
            answer = await self._line(patience_s)
            while answer["serial"] < serial:  # skip answers to cancelled calls
                answer = await self._line(patience_s)
        assert answer["serial"] == serial
        if "error" in answer:
            raise Refused(answer["error"])
        return answer["result"]

    async def _line(self, patience_s: float = 0) -> dict[str, Any]:
        assert self._process is not None
        assert self._process.stdout is not None
        async with asyncio.timeout(patience_s or self.patience_s):
            line = await self._process.stdout.readline()
        if not line:
            raise Gone(f"{self.name} ended: {self.complaints()}")
        answer: dict[str, Any] = json.loads(line)
        return answer

    # ---------------------------------------------------------------- short for `ask`

    async def join(self, channel: str, *clients: str) -> None:
        for client in clients:
            await self.ask("join", channel=channel, client=client)

    async def leave(self, channel: str, *clients: str) -> list[bool]:
        return [await self.ask("leave", channel=channel, client=client) for client in clients]

    async def sees(self, channel: str) -> set[tuple[str, str]]:
        """Return the members of a channel as `(process name, client)`.

        An owner that matches no current process keeps its node id, so stale members show up.
        """
        names = {process.id: process.name for process in self.cluster.processes.values()}
        view = await self.ask("view", channel=channel)
        seen = [(names.get(node, node), client) for node, client, _meta in view]
        assert len(seen) == len(set(seen)), f"a member twice: {seen}"
        return set(seen)

    async def clients(self, channel: str) -> set[str]:
        """Return the client ids of a channel's members."""
        return {client for _, client in await self.sees(channel)}

    async def peer_states(self) -> dict[str, str]:
        """Return the state of each peer by node id."""
        return {node: state for node, _, state, _ in await self.ask("peers")}

    async def linked(self) -> set[str]:
        """Return the node ids of the peers that are alive and linked."""
        peers = await self.ask("peers")
        return {node for node, _, state, linked in peers if linked and state == "alive"}

    # ---------------------------------------------------------------- cruelty

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)  # Popen's own way may reap it behind the event loop's back

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.signal(signal.SIGKILL)
        await self._ended()

    async def close(self) -> None:
        """Close the node; the process must exit by itself with nothing on stderr."""
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert await self._ended() == 0, self.complaints()
        assert not self.complaints(), self.complaints()

    async def expect_end_by(self, number: signal.Signals) -> None:
        """The process must end by this signal, with nothing on stderr."""
        assert await self._ended() == -number, self.complaints()
        assert not self.complaints(), self.complaints()

    async def _ended(self) -> int:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.close()
        async with asyncio.timeout(self.patience_s):
            code = await self._process.wait()
        await self.proxy.close()
        return code

    def complaints(self) -> str:
        """Return the child's stderr output."""
        self.errors.seek(0)
        return without_slowness(self.errors.read().decode(errors="replace"))

    async def stop(self) -> None:
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
            await self._ended()
        await self.proxy.close()
        self.errors.close()


class Cluster(ProxyNetwork):
    """Processes by name. Whatever happens, none of them survives `async with`."""

    def __init__(self, *, flags: tuple[str, ...] = STRICT) -> None:
        super().__init__()
        self.flags = flags
        self.processes: dict[str, Process] = {}
        self._cuts: set[frozenset[str]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                running = [p for p in self.processes.values() if p.running]
                await asyncio.gather(*(process.close() for process in running))
        finally:
            for process in self.processes.values():
                await process.stop()

    def make(self, name: str) -> Process:
        """Create a process without starting it. Subclasses may run it elsewhere."""
        return Process(self, name, self.flags)

    async def start(self, name: str, *, seeds: Iterable[str] | None = None, **more: Any) -> Process:
        """Start a node. By default its seeds are the first two existing nodes."""
        process = self.processes.get(name)
        if process is None:
            process = self.processes[name] = self.make(name)
        if seeds is None:
            others = [p for p in self.processes.values() if p is not process]
            seeds = [p.endpoint for p in others[:2]]
        return await process.start(seeds, **more)

    async def start_all(self, *names: str, **more: Any) -> list[Process]:
        """Start these, and wait until every one is linked with every other."""
        first = await self.start(names[0], **more)
        rest = await asyncio.gather(
            *(self.start(name, seeds=[first.endpoint], **more) for name in names[1:])
        )
        started = [first, *rest]
        await self.meshed(*started)
        return started

    async def meshed(self, *processes: Process) -> float:
        """Wait until each of these is linked with all the others of them."""
        began_s = time.monotonic()
        for process in processes:
            others = {other.id for other in processes if other is not process}

            async def all_linked(process: Process = process, others: set[str] = others) -> bool:
                return others <= await process.linked()

            await until(all_linked)
        return time.monotonic() - began_s

    async def settle(self, *processes: Process) -> None:
        """Wait until each node's digest has matched those of its linked peers."""
        for process in processes:
            await process.ask("converged", timeout=WAIT_S)

    async def split(self, *sides: Iterable[Process]) -> None:
        """Drop all links between processes of different sides; new ones are dropped too."""
        groups = [[process.name for process in side] for side in sides]
        for here, group in enumerate(groups):
            for there in groups[here + 1 :]:
                self._cuts |= {frozenset((a, b)) for a in group for b in there}
        for process in self.processes.values():
            await process.proxy.drop(a for a in self.processes if self.divided(a, process.name))

    def heal(self) -> None:
        """Allow links again; the nodes reconnect by themselves."""
        self._cuts.clear()

    def divided(self, one: str, other: str) -> bool:
        return frozenset((one, other)) in self._cuts


async def until_down(process: Process, *nodes: str) -> float:
    """Wait until a process sees none of these nodes alive; return how long it took."""

    async def gone() -> bool:
        states = await process.peer_states()
        return all(states.get(node, "down") == "down" for node in nodes)

    return await until(gone)


def cpu_s(pid: int) -> float:
    """User and system time of a process so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def rss_bytes(process: Process, *, peak: bool = False) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    name = "VmHWM" if peak else "VmRSS"
    (kib,) = [line.split()[1] for line in status.splitlines() if line.startswith(name)]
    return int(kib) * 1024


def suspend(pid: int) -> None:
    """Send SIGSTOP, and wait for it: on a busy machine some threads run on for a while."""

    def runs(thread: Path) -> bool:
        with contextlib.suppress(OSError):  # the thread has ended
            return (thread / "stat").read_text().rpartition(")")[2].split()[0] not in "TZ"
        return False

    os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + WAIT_S
    while any(map(runs, Path(f"/proc/{pid}/task").iterdir())):
        assert time.monotonic() < deadline, f"process {pid} does not stop"
        time.sleep(POLL_S)
