"""The role of each process in each benchmark, shared by all systems with a Python client.

The benchmark and a role exchange only dicts, lists, numbers and strings, so that another
language can implement the same role (`pg_peer.erl`).
"""

import asyncio
import gc
import logging
import tracemalloc
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic, process_time
from typing import Any

from benchmarks.harness.processes import Pipe
from benchmarks.systems.driver import Driver, Where
from benchmarks.systems.registry import driver_of

CHANNEL = "prices"
STALLED_S = 20.0


async def play(pipe: Pipe, system: str, where: dict[str, Any], role: str, args: list[Any]) -> None:
    """Open the system's driver, report its address, and run a role."""
    driver = driver_of(system)(Where(**where))
    if role == "former":
        await former(pipe, driver, *args)
        return
    address = await driver.open()
    try:
        pipe.send(address)
        await ROLES[role](pipe, driver, *args)
    finally:
        await driver.close()


def padding(size_bytes: int) -> bytes:
    """Return the padding that brings a numbered message to about `size_bytes`."""
    return b"x" * max(0, size_bytes - 16)


# ---------------------------------------------------------------- throughput and latency


class Reception:
    """What one receiver saw of the messages 0 .. expected - 1."""

    def __init__(self, expected: int) -> None:
        self.expected = expected
        self.received = 0
        self.disordered = 0
        self.done = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._next = 0
        self._last = expected - 1

    def note(self, data: dict[str, Any]) -> None:
        number = data["n"]
        if number != self._next:
            self.disordered += 1
        self._next = number + 1
        self.received += 1
        if number == self._last:
            self.end()

    def end(self) -> None:
        """Signal completion from any thread; at once on the loop's, for a blocking reader."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            self._loop.call_soon_threadsafe(self.done.set)
        else:
            self.done.set()


class Timed(Reception):
    def __init__(self, expected: int) -> None:
        super().__init__(expected)
        self.late_s: list[float] = []

    def note(self, data: dict[str, Any]) -> None:
        self.late_s.append(monotonic() - data["at"])
        self.received += 1
        if data["n"] == self._last:
            self.end()


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Receivers subscribe before they meet. That is a warning, but nothing is published yet."""
    return getattr(record, "crdtpubsub_kind", None) != "subscribe_skipped"


async def subscriber(pipe: Pipe, driver: Driver, timed: int, in_loop: int = 0) -> None:
    """Receive numbered messages, one run for each count that the parent sends."""
    logging.getLogger("crdtpubsub").addFilter(_is_unexpected)
    current = Reception(0)
    subscribe = driver.subscribe_in_loop if in_loop else driver.subscribe
    await subscribe(CHANNEL, lambda data: current.note(data))  # noqa: PLW0108  (another, later)
    pipe.send("subscribed")
    while (expected := await pipe.receive_async()) is not None:
        current = (Timed if timed else Reception)(expected)
        pipe.send("listening")
        cpu_at = process_time()
        received = -1
        while not current.done.is_set() and current.received > received:
            received = current.received
            await driver.drained(current.done, STALLED_S)
        at, cpu_s = monotonic(), process_time() - cpu_at
        if isinstance(current, Timed):
            pipe.send(current.late_s)
        else:
            pipe.send(
                {
                    "at": at,
                    "cpu_us": cpu_s / expected * 1e6,
                    "lost": expected - current.received,
                    "disordered": current.disordered,
                }
            )


async def publisher(pipe: Pipe, driver: Driver, receivers: int, size_bytes: int) -> None:
    """Publish the requested number of messages as fast as possible."""
    await driver.met(receivers)
    await driver.wait_for_subscribers(CHANNEL, receivers)
    pipe.send("ready")
    pad = padding(size_bytes)
    while (messages := await pipe.receive_async()) is not None:
        at, cpu_at = monotonic(), process_time()
        await driver.publish_all(CHANNEL, messages, pad)
        cpu_us = (process_time() - cpu_at) / messages * 1e6
        pipe.send({"at": at, "cpu_us": cpu_us, **driver.counters()})


async def clock(pipe: Pipe, driver: Driver, per_s: float, size_bytes: int) -> None:
    """Publish the requested number of messages at a fixed rate."""
    await driver.met(1)
    await driver.wait_for_subscribers(CHANNEL, 1)
    pipe.send("ready")
    while (messages := await pipe.receive_async()) is not None:
        await publish_at_rate(driver.publish, range(messages), per_s, size_bytes)
        pipe.send("published")


async def publish_at_rate(
    publish: Callable[[str, Any], Awaitable[object]], numbers: range, per_s: float, size_bytes: int
) -> None:
    """Publish numbered, stamped messages on a fixed schedule; send overdue ones at once."""
    pad = b"x" * max(0, size_bytes - 30)
    start = monotonic()
    for n in numbers:
        left_s = start + (n - numbers.start) / per_s - monotonic()
        if left_s > 0:
            await asyncio.sleep(left_s)
        await publish(CHANNEL, {"n": n, "at": monotonic(), "pad": pad})


async def fan(pipe: Pipe, driver: Driver, subscribers: int, burst: int) -> None:
    """Publish to local subscribers, `burst` messages per wake-up."""
    heard = lost = 0
    target = 0
    done = asyncio.Event()
    loop = asyncio.get_running_loop()

    def note_of(_: int) -> Any:
        expected = 0

        def note(data: dict[str, Any]) -> None:
            nonlocal expected, heard, lost
            lost += data["n"] != expected
            expected = data["n"] + 1
            heard += 1
            if heard >= target:
                loop.call_soon_threadsafe(done.set)

        return note

    for n in range(subscribers):
        await driver.subscribe(CHANNEL, note_of(n))
    await driver.wait_for_subscribers(CHANNEL, subscribers)
    pipe.send("ready")
    first = 0
    while (messages := await pipe.receive_async()) is not None:
        start = monotonic()
        heard = lost = 0
        for sent in range(0, messages, burst):
            target = (sent + burst) * subscribers
            done.clear()
            await driver.publish_here(CHANNEL, first, burst, b"x" * 84)
            first += burst
            if heard < target:
                await driver.drained(done, STALLED_S)
        expected = messages * subscribers
        pipe.send({"took_s": monotonic() - start, "lost": expected - heard, "disordered": lost})


# ---------------------------------------------------------------- memberships


async def turns(pipe: Pipe, driver: Driver, first: int, mine: str, theirs: str) -> None:
    """Take turns with a peer to join and leave; report write and observation times."""
    await driver.met(1)
    await driver.watch([theirs])
    await driver.prepare(["me"])
    pipe.send("ready")
    while (order := await pipe.receive_async()) is not None:
        rounds, pace_s = order
        stamps: dict[str, list[float]] = {
            f"{verb}_{what}": [] for verb in ("join", "leave") for what in ("at", "seen")
        }
        for _ in range(rounds):
            for verb, count in (("join", 1), ("leave", 0)):
                if not first:
                    await _wait_for_count(driver, theirs, count)
                    stamps[f"{verb}_seen"].append(monotonic())
                stamps[f"{verb}_at"].append(monotonic())
                await (driver.join if count else driver.leave)(mine, "me")
                if first:
                    await _wait_for_count(driver, theirs, count)
                    stamps[f"{verb}_seen"].append(monotonic())
                    await asyncio.sleep(pace_s)
        pipe.send(stamps)


async def _wait_for_count(driver: Driver, channel: str, count: int) -> None:
    if not await driver.until(lambda: driver.count(channel) == count):
        raise TimeoutError(f"{channel!r} has {driver.count(channel)} members and not {count}")


def rows_of(shape: Sequence[int], *, shared: bool = False) -> list[tuple[str, str]]:
    """Return `channels` x `members` memberships; with `shared`, the same clients in each."""
    channels, members = shape
    return [
        (f"channel-{n // members:05}", f"client-{n % members if shared else n:06}")
        for n in range(channels * members)
    ]


def channels_of(shape: Sequence[int]) -> list[str]:
    return [f"channel-{n:05}" for n in range(shape[0])]


async def joiner(pipe: Pipe, driver: Driver, shape: list[int], *options: str) -> None:
    """Join all clients on command. The options are `batch` and `shared`."""
    rows = rows_of(shape, shared="shared" in options)
    at = monotonic()
    await driver.prepare(dict.fromkeys(name for _, name in rows))
    report = {"clients_s": monotonic() - at}
    batch = driver.prepare_batch(rows) if "batch" in options else None
    gc.collect()
    await driver.met(1)
    pipe.send("ready")
    await pipe.receive_async()
    at = monotonic()
    # A rival that cannot do it in time may sit in one call: the benchmark ends the process.
    if batch is not None:
        report["pause_ms"] = await _longest_pause_s(batch()) * 1e3
    else:
        await driver.join_all(rows)
    pipe.send({"at": at, "took_s": monotonic() - at, **report})
    await pipe.receive_async()


async def _longest_pause_s(work: Awaitable[object]) -> float:
    """Await `work`, and return the longest time for which it kept another task waiting."""
    task, longest_s = asyncio.ensure_future(work), 0.0
    while not task.done():
        at = monotonic()
        await asyncio.sleep(0)
        longest_s = max(longest_s, monotonic() - at)
    await task
    return longest_s


async def watcher(
    pipe: Pipe, driver: Driver, shape: list[int], timeout_s: float, traced: bool = False
) -> None:
    """Report when all memberships have arrived, or how many did within the timeout."""
    channels, members = channels_of(shape), shape[1]
    await driver.met(1)
    await driver.watch(channels)
    if traced:
        tracemalloc.start()
    pipe.send("ready")
    last = channels[-1]
    end = monotonic() + timeout_s
    done = await driver.until(lambda: driver.count(last) >= members, timeout_s)
    there = sum(driver.count(channel) for channel in channels)
    while done and there < shape[0] * members and monotonic() < end:
        await asyncio.sleep(0.005)
        there = sum(driver.count(channel) for channel in channels)
    pipe.send({"at": monotonic(), "there": there, "traced": tracemalloc.get_traced_memory()[0]})
    await pipe.receive_async()


async def holder(pipe: Pipe, driver: Driver, rows: list[list[str]]) -> None:
    """Join and stay, until told to go or killed."""
    await driver.prepare(dict.fromkeys(name for _, name in rows))
    await driver.met(1)
    await driver.join_all([(channel, name) for channel, name in rows])
    pipe.send("joined")
    await pipe.receive_async(1e6)


async def reader(pipe: Pipe, driver: Driver, sizes: dict[str, int], seconds: float) -> None:
    """List the remote members of each channel repeatedly for `seconds`."""
    await driver.watch(sizes)
    await driver.met(1)
    for channel, size in sizes.items():
        await _wait_for_count(driver, channel, size)
    rates: dict[str, float] = {}
    for channel, size in sizes.items():
        calls, times, start = 0, 1, monotonic()
        while (took_s := monotonic() - start) < seconds:
            listed = await driver.members_times(channel, times)
            assert listed == size, f"{channel}: {listed} and not {size}"
            calls += times
            if took_s < seconds / 10:
                times *= 2
        rates[channel] = calls / took_s
    pipe.send(rates)
    await pipe.receive_async()


async def survivor(pipe: Pipe, driver: Driver, channel: str, members: int, peers: int) -> None:
    """Wait for a peer's members to appear, and to disappear after the peer is killed."""
    await driver.watch([channel])
    await driver.met(peers)
    await _wait_for_count(driver, channel, members)
    forget = getattr(driver, "forget_the_dead", None)
    if forget is not None:
        forget()
    pipe.send("ready")
    limit_s = await pipe.receive_async()
    pipe.send("watching")
    gone = await driver.until(lambda: driver.count(channel) == 0, limit_s)
    pipe.send(
        {"at": monotonic(), "left": 0 if gone else driver.count(channel), **driver.counters()}
    )
    await pipe.receive_async()


async def former(pipe: Pipe, driver: Driver, nodes: int) -> None:
    """Start on command, join one channel, and wait until all other nodes have joined."""
    name = f"node-{driver.where.port}"
    pipe.send("waiting")
    await pipe.receive_async()
    await driver.open()
    try:
        await driver.prepare([name])
        await driver.watch(["all"])
        await driver.join("all", name)
        await _wait_for_count(driver, "all", nodes - (not driver.SEES_ITSELF))
        pipe.send(monotonic())
        await pipe.receive_async()
    finally:
        await driver.close()


ROLES: dict[str, Any] = {
    role.__name__: role
    for role in (
        *(subscriber, publisher, clock, fan, turns, joiner, watcher, holder),
        *(reader, survivor),
    )
}
