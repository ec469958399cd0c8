"""Child processes, and their use of CPU and memory.

All times are `time.monotonic()`, which is one clock for all processes of a Linux machine, so a
one-way latency is the difference of a stamp taken here and a stamp taken there.
"""

import asyncio
import gc
import multiprocessing
import os
import traceback
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from time import clock_gettime
from typing import Any, Final, Self

RECEIVE_S: Final = 120.0
"""A child that is silent for this long has hung, and fails the benchmark."""

_FRESH: Final = multiprocessing.get_context("forkserver")
"""Children fork from a server that has only imported modules."""


def preload(*modules: str) -> None:
    """Have the fork server import these modules too, unless it runs already.

    That saves half a second of imports for each child, and some cases start fifty.
    """
    _FRESH.set_forkserver_preload(["benchmarks.harness.roles", "benchmarks.systems.ours", *modules])


preload()


class Pipe:
    """One end of the pipe between a benchmark and its child, for any picklable value."""

    def __init__(self, connection: Connection, what: str) -> None:
        self._connection = connection
        self._what = what

    def send(self, message: object) -> None:
        self._connection.send(message)

    def receive(self, timeout_s: float = RECEIVE_S) -> Any:
        """Return the next value; raise the child's exception, or TimeoutError."""
        if not self._connection.poll(timeout_s):
            raise TimeoutError(f"{self._what} did not answer in {timeout_s} s")
        reply = self._connection.recv()
        if isinstance(reply, _Died):
            raise RuntimeError(f"{self._what} failed:\n{reply.trace}")  # noqa: TRY004
        return reply

    async def receive_async(self, timeout_s: float = RECEIVE_S) -> Any:
        """Return the next value without blocking the event loop."""
        return await asyncio.to_thread(self.receive, timeout_s)


class _Died:
    def __init__(self, trace: str) -> None:
        self.trace = trace


Role = Callable[..., Awaitable[None]]
"""`async def role(pipe, ...)`, at the top of a module: what one process does."""


def _main(role: Role, connection: Connection, args: tuple[Any, ...], loop: str) -> None:
    pipe = Pipe(connection, "the benchmark")
    try:
        factory = import_module(loop).new_event_loop
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(_run(role, pipe, args))
    except BaseException:  # noqa: BLE001  (whatever it is, the parent must hear of it)
        pipe.send(_Died(traceback.format_exc()))


async def _run(role: Role, pipe: Pipe, args: tuple[Any, ...]) -> None:
    await role(pipe, *args)


class Child(Pipe):
    """A process of its own, that shares nothing with this one, running `role(pipe, *args)`."""

    def __init__(self, role: Role, *args: Any, loop: str = "asyncio") -> None:
        """Start the child; `loop` names the module that provides `new_event_loop`."""
        here, there = _FRESH.Pipe()
        what = f"{getattr(role, '__name__', role)}{args!r:.80}"
        super().__init__(here, what)
        self.process = _FRESH.Process(target=_main, args=(role, there, args, loop), daemon=True)
        self.process.start()
        there.close()

    @property
    def pid(self) -> int:
        assert self.process.pid is not None
        return self.process.pid

    def ask(self, message: object, timeout_s: float = RECEIVE_S) -> Any:
        """Send a value, and return the answer."""
        self.send(message)
        return self.receive(timeout_s)

    def stop(self) -> None:
        """Send None, which ends every role; kill the child if it keeps running."""
        with suppress(OSError):
            self.send(None)
        self.process.join(5.0)
        if self.process.is_alive():
            self.process.kill()
            self.process.join()


class Children:
    """The processes of one case; all are gone at the end of the `with` block."""

    def __init__(self) -> None:
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        return self

    def start(self, role: Role, *args: Any) -> Child:
        child = Child(role, *args)
        self._stack.callback(child.stop)
        return child

    def __exit__(self, *_: object) -> None:
        self._stack.close()


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    return clock_gettime(~pid << 3 | 2)  # Linux's `clock_getcpuclockid`; /proc counts in 10 ms


def rss_bytes(pid: int | None = None) -> int:
    """Return the resident memory of a process; by default of this one, after a collection."""
    if pid is None:
        gc.collect()
    pages = int(Path(f"/proc/{pid or 'self'}/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")
