"""The interface that each system under test implements in one process.

The same roles (`harness/roles.py`) exercise every system through a `Driver`, which follows the
system's advice on performance. Erlang has its own roles (`pg_peer.erl`), which exchange the same
messages over a pipe.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, NoReturn

Note = Callable[[dict[str, Any]], object]
"""Called with each message, decoded, in the thread that has it."""

WAIT_S = 60.0


def fresh(pad: bytes) -> bytes:
    """Return a copy of `pad`, as an application allocates each message anew."""
    return bytes(memoryview(pad))


@dataclass(frozen=True, slots=True)
class Where:
    """The start-up parameters of a process."""

    server: str = ""
    """The broker's address, or empty."""

    port: int = 0
    """Where to listen; 0: anywhere."""

    seeds: Sequence[str] = field(default=())
    """The addresses of processes that started earlier."""

    group: str = ""
    """Separates clusters of systems with automatic discovery."""


class Driver:
    """A system's adapter in one process. `registry.py` lists the unsupported benchmarks."""

    LOOP: ClassVar[str] = "asyncio"
    """Or uvloop, where that is faster."""

    SEES_ITSELF: ClassVar[bool] = True
    """Whether `count` counts this process's own memberships."""

    def __init__(self, where: Where) -> None:
        self.where = where
        self._bell = asyncio.Event()
        self._ringing = False
        self._loop = asyncio.get_running_loop()

    def _unsupported(self, what: str) -> NoReturn:
        raise TypeError(
            f"{type(self).__name__} has no `{what}`: write it, or say in registry.py, under "
            "`cannot`, why that is not asked of it"
        )

    # ------------------------------------------------------------ lifecycle

    async def open(self) -> str:
        """Start with `where.seeds`; return the address that later processes use as a seed."""
        self._unsupported("open")

    async def close(self) -> None:
        """Shut down."""

    async def met(self, others: int) -> None:
        """Wait until that many other processes are reachable. Broker clients need not wait."""

    def counters(self) -> dict[str, int]:
        """Return `refused`, `peers_down`, `bytes_out` and `frames_out`, if it counts them."""
        return {}

    # ------------------------------------------------------------ messages

    async def subscribe(self, channel: str, note: Note) -> None:
        self._unsupported("subscribe")

    async def subscribe_in_loop(self, channel: str, note: Note) -> None:
        """Subscribe as most programs do, with a loop that awaits one message at a time."""
        await self.subscribe(channel, note)

    async def wait_for_subscribers(self, channel: str, subscribers: int) -> None:
        """Wait until publications on `channel` reach that many subscribers."""

    async def publish_all(self, channel: str, messages: int, pad: bytes) -> None:
        """`{"n": 0 .. messages - 1, "pad": fresh(pad)}`, as fast as it goes without loss."""
        self._unsupported("publish_all")

    async def publish(self, channel: str, data: dict[str, Any]) -> None:
        """Publish one message immediately."""
        self._unsupported("publish")

    async def publish_here(self, channel: str, first: int, messages: int, pad: bytes) -> None:
        """A burst to subscribers of this process."""
        for n in range(first, first + messages):
            await self.publish(channel, {"n": n, "pad": pad})

    async def drained(self, done: asyncio.Event, timeout_s: float) -> None:
        """Wait until a `note` callback sets `done` on the loop's thread, or until the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await done.wait()

    # ------------------------------------------------------------ memberships

    async def watch(self, channels: Iterable[str]) -> None:
        """Start tracking the members of these channels."""

    async def prepare(self, names: Iterable[str]) -> None:
        """Make the clients of these names, which is not measured."""

    async def join(self, channel: str, name: str) -> None:
        self._unsupported("join")

    async def leave(self, channel: str, name: str) -> None:
        self._unsupported("leave")

    async def join_all(self, rows: Sequence[tuple[str, str]]) -> None:
        """One call a membership, pipelined where the system can."""
        for channel, name in rows:
            await self.join(channel, name)

    def prepare_batch(self, rows: Sequence[tuple[str, str]]) -> Callable[[], Awaitable[object]]:
        """Return a function that joins all `rows` in one call."""
        return partial(self.join_all, rows)

    def count(self, channel: str) -> int:
        """Return the local member count of a watched channel."""
        self._unsupported("count")

    async def members(self, channel: str) -> int:
        """List the members of `channel` as an application would; return their number."""
        self._unsupported("members")

    async def members_times(self, channel: str, times: int) -> int:
        """List the members `times` times; return the last count."""
        listed = 0
        for _ in range(times):
            listed = await self.members(channel)
        return listed

    async def until(self, holds: Callable[[], bool], timeout_s: float = WAIT_S) -> bool:
        """Wait until `holds()`, checking after each `ring`; return False on timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    self._bell.clear()  # clear first, so that no change is missed
                    if holds():
                        return True
                    await self._bell.wait()
        except TimeoutError:
            return holds()

    def ring(self) -> None:
        """Wake `until`. Call only on the event loop's thread."""
        self._bell.set()

    def ring_from_outside(self) -> None:
        """Wake `until` from any thread, with at most one wake-up pending."""
        if not self._ringing:
            self._ringing = True
            self._loop.call_soon_threadsafe(self._rung)

    def _rung(self) -> None:
        self._ringing = False
        self._bell.set()
