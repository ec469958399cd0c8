"""How long until 100,000 joins, made one by one or by `join_many`, are visible on a peer?

Sketch    Each join takes 15 us for set, engine and lock, while the peer decodes (1 us) and merges
          (5 us) in parallel: 1.5 to 2 s. Memory on the peer: dict entries 66 + reverse index 25 +
          names 60: ~150 bytes with distinct ids. `join_many` takes half the time, since the set,
          the push and the merge work on whole tables; no event loop pause above 5 ms.
Setup     Two processes. Clients are made before. `1 channel`: 100,000 clients in one channel;
          `10,000 x 10`: each of 100,000 clients in one of 10,000 channels; `10,000 x 10 same
          ids`: ten clients in each of them, so that the names are shared.
Measures  From before the first `await join()` until the last channel is full there; then every
          channel is counted there and must be full. `bytes_per_membership`: growth of the
          resident set (RSS) of the process that only watches, garbage collected before and
          after, or with --tracemalloc what Python allocated (slower: its times mean nothing).
          `many_pause_ms`: the longest time in which a task beside `join_many` had no turn.
Excludes  Processes, links, making the clients (printed as clients_s) and the list of pairs.
Compares  Bare: one frame a join into a dict of dicts, made and read in blocking loops; and the
          same with 400 joins a frame, as `join_many` packs them.
Run       python -m benchmarks.joins_bulk --joins 100000
Prints    One JSON line for each case: seconds, join_us and the CPU time a join costs on both
          sides, bytes_per_membership, bare_s, ratio; many_s, many_join_us, many_pause_ms and
          bare_batched_s.
"""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from time import monotonic, process_time

from benchmarks.bare import bound, dialled, pack, unpack
from benchmarks.common import Children, Pipe, counted, emit, linked, parser, rss_bytes
from crdtpubsub import Node

VISIBLE_S = 100.0
BATCH = 400


def memberships(case: str, joins: int) -> list[tuple[str, str]]:
    """Channel and client id of each join, in order."""
    if case == "1 channel":
        return [("everybody", f"client-{n:06}") for n in range(joins)]
    if case == "10,000 x 10":
        return [(f"channel-{n // 10:05}", f"client-{n:06}") for n in range(joins)]
    return [(f"channel-{n // 10:05}", f"client-{n % 10:06}") for n in range(joins)]


def full(case: str, joins: int) -> dict[str, int]:
    """How many members each channel shall have, the last one joined at the end."""
    counts: dict[str, int] = {}
    for channel, _ in memberships(case, joins):
        counts[channel] = counts.get(channel, 0) + 1
    return counts


def allocated(*, traced: bool) -> int:
    return tracemalloc.get_traced_memory()[0] if traced else rss_bytes()


class Beating:
    """A task that runs in every loop iteration, and records the longest pause."""

    def __init__(self) -> None:
        self._longest_s = 0.0
        self._at = monotonic()
        self._task = asyncio.create_task(self._beat())

    async def _beat(self) -> None:
        while True:
            self._turn()
            await asyncio.sleep(0)

    def _turn(self) -> None:
        now = monotonic()
        self._longest_s, self._at = max(self._longest_s, now - self._at), now

    def stop(self) -> float:
        self._task.cancel()
        self._turn()
        return self._longest_s


async def node_joiner(pipe: Pipe, case: str, joins: int, many: bool) -> None:
    async with Node("tcp://127.0.0.1:*") as node:
        started_at = monotonic()
        rows = memberships(case, joins)
        clients = {name: node.client(name) for name in dict.fromkeys(row[1] for row in rows)}
        clients_s = monotonic() - started_at
        pairs = [(channel, clients[name]) for channel, name in rows]
        gc.collect()
        pipe.send(node.endpoint)
        await linked(node, 1)
        pipe.send("ready")
        await pipe.receive_async()
        beating = Beating()
        started_at, cpu_at = monotonic(), process_time()
        if many:
            await node.join_many(pairs)
        else:
            for channel, client in pairs:
                await node.join(channel, client)
        took_s = monotonic() - started_at
        pause_s = beating.stop()
        pipe.send({"at": started_at, "took_s": took_s, "clients_s": clients_s, "pause_s": pause_s})
        await pipe.receive_async()
        pipe.send(process_time() - cpu_at)
        await pipe.receive_async()


async def node_watcher(pipe: Pipe, endpoint: str, case: str, joins: int, traced: bool) -> None:
    async with Node("tcp://127.0.0.1:*", seeds=[endpoint]) as node:
        await linked(node, 1)
        counts = full(case, joins)
        last = next(reversed(counts))
        if traced:
            tracemalloc.start()
        before, cpu_at = allocated(traced=traced), process_time()
        pipe.send("ready")
        await counted(node, last, lambda n: n >= counts[last], VISIBLE_S)
        at = monotonic()
        cpu_s = process_time() - cpu_at
        missing = sum(n - node.count(channel) for channel, n in counts.items())
        grown = allocated(traced=traced) - before
        pipe.send({"at": at, "missing": missing, "cpu_s": cpu_s, "bytes": grown / joins})
        await pipe.receive_async()


async def bare_joiner(pipe: Pipe, endpoint: str, case: str, joins: int, many: bool) -> None:
    socket, batch = dialled(endpoint), BATCH if many else 1
    rows = [(*row, seq) for seq, row in enumerate(memberships(case, joins))]
    pipe.send("ready")
    pipe.receive()
    started_at = monotonic()
    for at in range(0, joins, batch):
        socket.send(pack(rows[at : at + batch]))
    took_s = monotonic() - started_at
    pipe.send({"at": started_at, "took_s": took_s, "clients_s": 0.0, "pause_s": took_s})
    pipe.receive()


async def bare_watcher(pipe: Pipe, case: str, joins: int, traced: bool) -> None:
    socket, endpoint = bound()
    pipe.send(endpoint)
    counts = full(case, joins)
    if traced:
        tracemalloc.start()
    before, cpu_at = allocated(traced=traced), process_time()
    pipe.send("ready")
    members: dict[str, dict[str, int]] = {}
    left = joins
    while left:
        rows = unpack(socket.recv())
        left -= len(rows)
        for channel, name, seq in rows:
            members.setdefault(channel, {})[name] = seq
    at, cpu_s = monotonic(), process_time() - cpu_at
    missing = sum(n - len(members[channel]) for channel, n in counts.items())
    grown = allocated(traced=traced) - before
    pipe.send({"at": at, "missing": missing, "cpu_s": cpu_s, "bytes": grown / joins})
    pipe.receive()


def measure(kind: str, case: str, joins: int, *, many: bool, traced: bool) -> dict[str, float]:
    with Children() as children:
        if kind == "ours":
            membership_writer = children.start(node_joiner, case, joins, many)
            watcher = children.start(node_watcher, membership_writer.receive(), case, joins, traced)
        else:
            watcher = children.start(bare_watcher, case, joins, traced)
            membership_writer = children.start(bare_joiner, watcher.receive(), case, joins, many)
        membership_writer.receive(), watcher.receive()
        made = membership_writer.ask("go")
        seen = watcher.receive()
        joiner_cpu_s = membership_writer.ask("cpu") if kind == "ours" else 0.0
        return {
            "seconds": round(seen["at"] - made["at"], 6),  # never 0: a ratio is made of it
            "join_us": round(made["took_s"] / joins * 1e6, 2),
            "joiner_cpu_us": round(joiner_cpu_s / joins * 1e6, 2),
            "watcher_cpu_us": round(seen["cpu_s"] / joins * 1e6, 2),
            "bytes_per_membership": round(seen["bytes"], 1),
            "missing": seen["missing"],
            "clients_s": round(made["clients_s"], 3),
            "pause_ms": round(made["pause_s"] * 1e3, 1),
        }


def main() -> None:
    cli = parser(__doc__)
    cli.add_argument("--joins", type=int, default=100_000)
    cli.add_argument("--tracemalloc", action="store_true")
    args = cli.parse_args()
    for case in ("1 channel", "10,000 x 10", "10,000 x 10 same ids"):
        (ours, many), (bare, batched) = [
            [
                measure(kind, case, args.joins, many=m, traced=args.tracemalloc)
                for m in (False, True)
            ]
            for kind in ("ours", "bare")
        ]
        assert not many["missing"], many
        del ours["pause_ms"]  # single joins never yield, so the pause is the whole run
        emit(
            "joins_bulk",
            case,
            **ours,
            memory="tracemalloc" if args.tracemalloc else "rss",
            bare_s=bare["seconds"],
            bare_watcher_cpu_us=bare["watcher_cpu_us"],
            bare_bytes_per_membership=bare["bytes_per_membership"],
            ratio=round(ours["seconds"] / bare["seconds"], 2),
            many_s=many["seconds"],
            many_join_us=many["join_us"],
            many_pause_ms=many["pause_ms"],
            bare_batched_s=batched["seconds"],
            joins=args.joins,
        )


if __name__ == "__main__":
    main()
