"""The comparison benchmarks. Each runs one system once, and returns its figures."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from time import monotonic, sleep
from typing import Any, Final

from benchmarks.common import percentile
from benchmarks.peers.arena import Arena, cpu_seconds
from benchmarks.ports import free_port

__all__ = ["LIMITS", "QUESTIONS", "Numbers", "Question", "Unasked"]

Numbers = dict[str, float | None]

WARM = 2000
RUN_S = 1.2
SETTLED_S = 3.0
IDLE_AFTER_S = 12.0
"""Nodes may still gossip about cluster formation for this long."""


@dataclass
class Limits:
    """When to give up on a system."""

    joins_s: float = 60.0
    kill_s: float = 45.0
    stop_s: float = 100.0


LIMITS: Final = Limits()


class Unasked(Exception):
    """The benchmark cannot run in this environment; the message says why."""


@dataclass(frozen=True)
class Question:
    """One question, and the cases it is asked in."""

    name: str
    cases: dict[str, tuple[Any, ...]]
    ask: Callable[..., Numbers]
    quick: Sequence[str]
    """The cases of the quick form."""

    once: bool = False
    """Slow and stable: run once, regardless of `--repeat`."""

    brief: bool = False
    """Short and noisy: run `2 * repeat + 1` times, unless `repeat` is 1."""

    def times(self, repeat: int) -> int:
        """Return the number of runs for this `--repeat`."""
        return 1 if self.once or repeat == 1 else 2 * repeat + 1 if self.brief else repeat


def throughput(system: str, receivers: int, size_bytes: int, *, in_loop: bool = False) -> Numbers:
    """1 process to `receivers`; deliveries a second, every message numbered and checked."""
    with Arena(system) as arena:
        subscriber_processes = [
            arena.start("subscriber", 0, *([1] if in_loop else [])) for _ in range(receivers)
        ]
        seeds = [subscriber.receive() for subscriber in subscriber_processes]
        for subscriber in subscriber_processes:
            subscriber.receive()
        publisher = arena.start("publisher", receivers, size_bytes, seeds=seeds)
        publisher.receive(), publisher.receive()

        def run(messages: int) -> Numbers:
            for subscriber in subscriber_processes:
                subscriber.ask(messages)
            reply = publisher.ask(messages)
            heard = [subscriber.receive() for subscriber in subscriber_processes]
            took_s = max(row["at"] for row in heard) - reply["at"]
            lost = sum(row["lost"] for row in heard)
            return {
                "per_s": (messages * receivers - lost) / took_s,
                "publisher_cpu_us": reply["cpu_us"],
                "receiver_cpu_us": median(row["cpu_us"] for row in heard),
                "lost": lost,
                "disordered": sum(row["disordered"] for row in heard),
                "messages": messages,
            }

        per_s = run(WARM)["per_s"]
        assert per_s is not None
        run(min(20_000, max(WARM, int(per_s / receivers * 0.3))))
        per_s = run(WARM * 2)["per_s"] or per_s
        limit = 200_000 if size_bytes < 1000 else 60_000
        return run(min(limit, max(WARM, int(per_s / receivers * RUN_S))))


def plain_loop(system: str, receivers: int, size_bytes: int) -> Numbers:
    """Measure throughput with a reader that awaits one message at a time."""
    return throughput(system, receivers, size_bytes, in_loop=True)


def latency(system: str, per_s: float, size_bytes: int, messages: int) -> Numbers:
    """One way at a fixed rate, from before `publish` to the decoded message in the reader."""
    with Arena(system) as arena:
        subscriber = arena.start("subscriber", 1)
        seeds = [subscriber.receive()]
        subscriber.receive()
        clock = arena.start("clock", per_s, size_bytes, seeds=seeds)
        clock.receive(), clock.receive()
        late_s: list[float] = []
        for n in (200, messages):
            subscriber.ask(n)
            clock.ask(n)
            late_s = subscriber.receive()
        return {**_spread("", late_s), "lost": messages - len(late_s)}


def fan_out(system: str, subscribers: int, burst: int) -> Numbers:
    """Deliveries a second inside one process, `burst` messages a wake-up."""
    with Arena(system) as arena:
        fan = arena.start("fan", subscribers, burst)
        fan.receive(), fan.receive()
        took_s = fan.ask(burst * 2)["took_s"] / 2
        bursts = max(2, min(200, int(RUN_S / took_s)))
        reply = fan.ask(bursts * burst)
        deliveries = bursts * burst * subscribers
        return {
            "per_s": (deliveries - reply["lost"]) / reply["took_s"],
            "lost": reply["lost"],
            "disordered": reply["disordered"],
        }


def join_seen(system: str, rounds: int, pace_s: float) -> Numbers:
    """From before `join` (and `leave`) until a reader on another node has seen it."""
    with Arena(system) as arena:
        a = arena.start("turns", 1, "a", "b")
        address = a.receive()
        b = arena.start("turns", 0, "b", "a", seeds=[address])
        b.receive(), a.receive(), b.receive()
        of_a: dict[str, list[float]] = {}
        of_b: dict[str, list[float]] = {}
        sent = 0
        for n in (rounds // 10 + 1, rounds):
            sent = wire_bytes()
            b.send([n, pace_s])
            of_a = a.ask([n, pace_s])
            of_b = b.receive()
        numbers: Numbers = {}
        if _alone():  # a join and a leave of each, a round
            numbers["wire_bytes"] = (wire_bytes() - sent) / rounds / 4
        for verb in ("join", "leave"):
            took = [
                seen - at
                for one, other in ((of_a, of_b), (of_b, of_a))
                for at, seen in zip(one[f"{verb}_at"], other[f"{verb}_seen"], strict=True)
            ]
            numbers |= _spread(f"{verb}_", took)
        return numbers


def memberships(system: str, channels: int, members: int, *, arriving: bool = False) -> Numbers:
    """Time single joins until a peer sees all; `there` is how many arrived in time."""
    shape = [channels, members]
    with Arena(system) as arena:
        watcher = arena.start("watcher", shape, LIMITS.joins_s)
        seeds = [watcher.receive()]
        joiner = arena.start("joiner", shape, *([1] if arriving else []), seeds=seeds)
        joiner.receive(), watcher.receive(), joiner.receive()
        before, sent = _rss(watcher.pid), wire_bytes()
        start = monotonic()
        joiner.send("go")
        seen = watcher.receive(LIMITS.joins_s + 60.0)
        grown, sent = _rss(watcher.pid) - before, wire_bytes() - sent
        wire: Numbers = {"wire_bytes": sent / (channels * members)} if _alone() else {}
        if seen["there"] < channels * members:
            undone: Numbers = dict.fromkeys(("seconds", "bytes_each", "joins_s", *wire))
            return {**undone, "there": seen["there"]}
        made = joiner.receive()
        assert made["at"] >= start
        return {
            "seconds": seen["at"] - made["at"],
            "there": seen["there"],
            "joins_s": made["took_s"],
            "bytes_each": grown / (channels * members),
            **wire,
        }


def arrivals(system: str, channels: int, members: int) -> Numbers:
    """Measure `memberships`, including the time to create each client."""
    return memberships(system, channels, members, arriving=True)


def members_read(system: str, seconds: float) -> Numbers:
    """Measure `members()` calls per second for 10 and for 1,000 remote members."""
    rows = [("ten", f"c-{n}") for n in range(10)] + [("thousand", f"c-{n}") for n in range(1000)]
    with Arena(system) as arena:
        reader = arena.start("reader", {"ten": 10, "thousand": 1000}, seconds)
        holder = arena.start("holder", rows, seeds=[reader.receive()])
        holder.receive(), holder.receive()
        reply = reader.receive()
        return {"ten_per_s": reply["ten"], "thousand_per_s": reply["thousand"]}


def read_while_joined(system: str, members: int, joins_per_s: float, reads: int) -> Numbers:
    """Time `members()` every 20 ms while clients of another node join the channel."""
    rows = [("room", f"c-{n}") for n in range(members)]
    with Arena(system) as arena:
        lister = arena.start("lister", "room", members, reads)
        joiner = arena.start("trickler", rows, joins_per_s, seeds=[lister.receive()])
        joiner.receive()
        try:
            lister.receive(LIMITS.joins_s + 60.0)
        except TimeoutError:
            return {"read_p50_ms": None, "read_p99_ms": None, "grown": None}
        joiner.send("go")
        took_s, grown = lister.ask("go")
        joiner.send("enough")
        assert grown > 0, "nobody joined meanwhile"
        return {
            "read_p50_ms": percentile(took_s, 50) * 1e3,
            "read_p99_ms": percentile(took_s, 99) * 1e3,
            "grown": grown,
        }


def formation(system: str, nodes: int) -> Numbers:
    """Measure the time until every process sees a member of every other process."""
    with Arena(system) as arena:
        ports = [free_port() for _ in range(nodes)]
        seeds = [arena.address_of(ports[0])]
        formers = [
            arena.start("former", nodes, port=port, seeds=seeds if n else [])
            for n, port in enumerate(ports)
        ]
        for former in formers:
            former.receive()
        start = monotonic()
        for former in formers:
            former.send("go")
        return {"ms": (max(former.receive() for former in formers) - start) * 1e3}


def kill(system: str, members: int, times: int) -> Numbers:
    """SIGKILL an owner, and measure the time until a peer lists none of its members."""
    limit_s = LIMITS.kill_s
    took: list[float] = []
    for _ in range(times):
        seconds, left = _gone(system, members, signal.SIGKILL, limit_s)
        if left:
            return {"ms": None, "left": left}
        took.append(seconds)
        if seconds > limit_s / 4:
            break  # no need to wait for it again and again
    return {"ms": median(took) * 1e3, "left": 0}


def stop(system: str, members: int) -> Numbers:
    """Measure detection after SIGSTOP: connections stay open, but the owner is silent."""
    seconds, left = _gone(system, members, signal.SIGSTOP, LIMITS.stop_s)
    return {"seconds": None if left else seconds, "left": left}


def _gone(system: str, members: int, number: int, limit_s: float) -> tuple[float, int]:
    rows = [("room", f"c-{n}") for n in range(members)]
    with Arena(system) as arena:
        survivor = arena.start("survivor", "room", members)
        holder = arena.start("holder", rows, seeds=[survivor.receive()])
        holder.receive(), survivor.receive()
        if number == signal.SIGSTOP:
            sleep(SETTLED_S)  # let the nodes measure round trips, as in a running cluster
        start = monotonic()
        os.kill(holder.pid, number)
        try:
            reply = survivor.ask(limit_s, limit_s + 30.0)
        finally:
            if number == signal.SIGSTOP:
                os.kill(holder.pid, signal.SIGCONT)
        return reply["at"] - start, reply["left"]


def idle(system: str, nodes: int, seconds: float) -> Numbers:
    """CPU and bytes on the wire of processes that do nothing; a server counts with them."""
    if not _alone():
        raise Unasked("bytes are counted in a network namespace of its own, and there is none")
    with Arena(system) as arena:
        first = arena.start("sleeper", nodes)
        seeds = [first.receive()]
        sleepers = [first] + [arena.start("sleeper", nodes, seeds=seeds) for _ in range(nodes - 1)]
        for sleeper in sleepers[1:]:
            sleeper.receive()
        for sleeper in sleepers:
            sleeper.receive()
        pids = [sleeper.pid for sleeper in sleepers] + arena.servers
        sleep(IDLE_AFTER_S)
        cpu, sent, at = sum(map(cpu_seconds, pids)), wire_bytes(), monotonic()
        sleep(seconds)
        took_s = monotonic() - at
        bytes_per_s = (wire_bytes() - sent) / took_s / nodes
        return {
            "bytes_per_s": bytes_per_s,
            "bytes_per_s_link": bytes_per_s / max(1, nodes - 1),
            "cpu_percent": (sum(map(cpu_seconds, pids)) - cpu) / took_s / nodes * 100,
        }


def _alone() -> bool:
    return os.environ.get("PEERS_NAMESPACE") == "1"


def wire_bytes() -> int:
    """Return the bytes on all interfaces of this network namespace, including headers."""
    total = 0
    for line in Path("/proc/net/dev").read_text(encoding="ascii").splitlines()[2:]:
        _, _, numbers = line.partition(":")
        total += int(numbers.split()[8])
    return total


def _rss(pid: int) -> int:
    pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def _spread(prefix: str, seconds: Sequence[float]) -> Numbers:
    return {
        f"{prefix}p50_us": percentile(seconds, 50) * 1e6,
        f"{prefix}p99_us": percentile(seconds, 99) * 1e6,
    }


# In the order of what a run that is cut short should have.
QUESTIONS: Final = {
    question.name: question
    for question in (
        Question(
            "throughput",
            {
                f"1->{receivers} {label}": (receivers, size)
                for size, label in ((100, "100 B"), (4096, "4 KiB"))
                for receivers in (1, 4)
            },
            throughput,
            ("1->1 100 B", "1->4 100 B", "1->1 4 KiB", "1->4 4 KiB"),
            brief=True,
        ),
        Question("plain-loop", {"1->1 100 B": (1, 100)}, plain_loop, ("1->1 100 B",), brief=True),
        Question("latency", {"1,000/s": (1000.0, 100, 2500)}, latency, ("1,000/s",), brief=True),
        Question(
            "join",
            {
                "seen elsewhere": (100, 0.012),
                "seen elsewhere, each 4 ms": (200, 0.004),
                "seen elsewhere, each ms": (400, 0.001),
            },
            join_seen,
            ("seen elsewhere", "seen elsewhere, each 4 ms", "seen elsewhere, each ms"),
            brief=True,
        ),
        Question(
            "memberships",
            {"1 x 100,000": (1, 100_000), "10,000 x 10": (10_000, 10)},
            memberships,
            ("1 x 100,000", "10,000 x 10"),
        ),
        Question("arrivals", {"1 x 100,000": (1, 100_000)}, arrivals, ("1 x 100,000",)),
        Question("members", {"read": (1.0,)}, members_read, ("read",)),
        Question(
            "members-while-joined",
            {"100,000, 100 joins/s": (100_000, 100.0, 150)},
            read_while_joined,
            ("100,000, 100 joins/s",),
            once=True,
        ),
        Question("fan-out", {"1,000 subscribers": (1000, 10)}, fan_out, ("1,000 subscribers",)),
        Question(
            "formation",
            {f"{nodes} nodes": (nodes,) for nodes in (2, 8, 16, 40)},
            formation,
            ("2 nodes", "8 nodes"),
        ),
        Question("kill", {"owner of 1,000": (1000, 3)}, kill, ("owner of 1,000",)),
        Question("stop", {"owner of 1,000": (1000,)}, stop, ("owner of 1,000",), once=True),
        Question(
            "idle",
            {f"{nodes} nodes": (nodes, 6.0) for nodes in (3, 10)},
            idle,
            ("3 nodes",),
            once=True,
        ),
    )
}
