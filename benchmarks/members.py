"""How fast does a node list the members that another node owns?

Setup     Two processes. One owns 10 and 1,000 members; or `--members`, and adds 100 a second.
Measures  Calls per second for the channels that do not change; the duration of a call, made every
          20 ms, for the one that grows.
Excludes  The joins, and their replication.
Compares  A tuple of the keys of a dict.
Run       python -m benchmarks.members --members 100000
Prints    ten_per_s, thousand_per_s; read_p50_ms, read_p99_ms, grown.
"""

from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.question import (
    LIMITS,
    Cases,
    Numbers,
    Question,
    question_parser,
    run_questions,
)
from benchmarks.harness.stats import percentile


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
        assert grown > 0, "no member joined during the reads"
        return {
            "read_p50_ms": percentile(took_s, 50) * 1e3,
            "read_p99_ms": percentile(took_s, 99) * 1e3,
            "grown": grown,
        }


def growing(members: int, reads: int) -> Cases:
    return {f"{members:,}, 100 joins/s": (members, 100.0, reads)}


SECONDS, MEMBERS, READS = 1.0, 100_000, 150
READ: Final = Question("members", members_read, {"read": (SECONDS,)})
WHILE_JOINED: Final = Question(
    "members-while-joined", read_while_joined, growing(MEMBERS, READS), once=True
)
QUESTIONS: Final = (READ, WHILE_JOINED)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--seconds", type=float, default=SECONDS)
    cli.add_argument("--members", type=int, default=MEMBERS)
    cli.add_argument("--reads", type=int, default=READS)
    args = cli.parse_args()
    return run_questions(
        args, (READ, {"read": (args.seconds,)}), (WHILE_JOINED, growing(args.members, args.reads))
    )


if __name__ == "__main__":
    run_command(main)
