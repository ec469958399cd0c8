"""How long until 100,000 joins, made one by one or by `join_many`, are visible on a peer?

Setup     Two processes. `1 x 100,000`: all clients in one channel. `10,000 x 10`: each client in
          one of 10,000 channels. `same ids`: the same ten clients in each of them. `memberships`
          joins one by one, and `join-many` in one call. Both use `wait=False`.
Measures  From before the first join until every channel is full on the peer. `bytes_each`: growth
          of the peer's resident set, or with --tracemalloc what Python allocated (slower: its times
          mean nothing). `pause_ms`: the longest time that a task beside `join_many` had to wait.
Excludes  Processes, links, and creating the clients (printed as clients_s).
Compares  Bare pyzmq into a dict of dicts: one frame a join, and 256 joins a frame.
Run       python -m benchmarks.joins_bulk --joins 100000
Prints    seconds, there (how many arrived), bytes_each; joins_s (the calls alone), the CPU time of
          a join on each side; in a namespace, wire_bytes.
"""

from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.namespace import in_namespace, wire_bytes
from benchmarks.harness.processes import cpu_seconds, rss_bytes
from benchmarks.harness.question import (
    LIMITS,
    Cases,
    Numbers,
    Question,
    Unsupported,
    question_parser,
    run_questions,
)
from benchmarks.systems.registry import OURS, SYSTEMS


def memberships(system: str, channels: int, members: int, *options: str) -> Numbers:
    """Time joins until a peer sees all. The options: `batch`, `shared`, `traced`."""
    if options and not SYSTEMS[system].driver:
        raise Unsupported("its roles in Erlang have the plain case only")
    if "batch" in options and system not in (OURS, "bare-batched"):
        raise Unsupported("it has no call that joins many; see memberships")
    shape, joins, traced = [channels, members], channels * members, "traced" in options
    with Arena(system) as arena:
        watcher = arena.start("watcher", shape, LIMITS.joins_s, *([True] if traced else []))
        joiner = arena.start("joiner", shape, *options, seeds=[watcher.receive()])
        joiner.receive(), watcher.receive(), joiner.receive()

        def usage() -> dict[str, float]:
            return {
                "bytes_each": rss_bytes(watcher.pid),
                "joiner_cpu_us": cpu_seconds(joiner.pid) * 1e6,
                "watcher_cpu_us": cpu_seconds(watcher.pid) * 1e6,
                **({"wire_bytes": wire_bytes()} if in_namespace() else {}),
            }

        before = usage()
        joiner.send("go")
        seen = watcher.receive(LIMITS.joins_s + 60.0)
        each = {key: (value - before[key]) / joins for key, value in usage().items()}
        if seen["there"] < joins:
            return {**dict.fromkeys(("seconds", "joins_s", *each)), "there": seen["there"]}
        if traced:
            each["bytes_each"] = seen["traced"] / joins
        joined = joiner.receive()
        seconds, joins_s = seen["at"] - joined.pop("at"), joined.pop("took_s")
        return {"seconds": seconds, "there": seen["there"], "joins_s": joins_s, **each, **joined}


def one_channel(joins: int, *options: str) -> Cases:
    return {f"1 x {joins:,}": (1, joins, *options)}


def shapes(joins: int, *options: str, same_ids: bool = True) -> Cases:
    channels = max(1, joins // 10)
    cases = {**one_channel(joins, *options), f"{channels:,} x 10": (channels, 10, *options)}
    if same_ids:
        cases[f"{channels:,} x 10 same ids"] = (channels, 10, "shared", *options)
    return cases


JOINS = 100_000
MEMBERSHIPS: Final = Question("memberships", memberships, shapes(JOINS, same_ids=False))
JOIN_MANY: Final = Question("join-many", memberships, {}, ["bare-batched"])
QUESTIONS: Final = (MEMBERSHIPS,)


def main() -> int:
    cli = question_parser(__name__, repeat=1)
    cli.add_argument("--joins", type=int, default=JOINS)
    cli.add_argument("--tracemalloc", action="store_true")
    args = cli.parse_args()
    options = ["traced"] if args.tracemalloc else []
    return run_questions(
        args,
        (MEMBERSHIPS, shapes(args.joins, *options)),
        (JOIN_MANY, shapes(args.joins, "batch", *options)),
    )


if __name__ == "__main__":
    run_command(main)
