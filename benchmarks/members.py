"""How fast does a node list the members that another node owns?

Setup     Two processes. One owns a channel of 10 members, and one of 1,000.
Measures  Calls per second.
Excludes  The joins, and their replication.
Compares  A tuple of the keys of a dict.
Run       python -m benchmarks.members
Prints    ten_per_s, thousand_per_s.
"""

from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.question import (
    Numbers,
    Question,
    question_parser,
    run_questions,
)


def members_read(system: str, seconds: float) -> Numbers:
    """Measure `members()` calls per second for 10 and for 1,000 remote members."""
    rows = [("ten", f"c-{n}") for n in range(10)] + [("thousand", f"c-{n}") for n in range(1000)]
    with Arena(system) as arena:
        reader = arena.start("reader", {"ten": 10, "thousand": 1000}, seconds)
        holder = arena.start("holder", rows, seeds=[reader.receive()])
        holder.receive(), holder.receive()
        reply = reader.receive()
        return {"ten_per_s": reply["ten"], "thousand_per_s": reply["thousand"]}


SECONDS: Final = 1.0
READ: Final = Question("members", members_read, {"read": (SECONDS,)})
QUESTIONS: Final = (READ,)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--seconds", type=float, default=SECONDS)
    args = cli.parse_args()
    return run_questions(args, (READ, {"read": (args.seconds,)}))


if __name__ == "__main__":
    run_command(main)
