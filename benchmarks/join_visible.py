"""How long until another process sees a `join` or a `leave`?

Setup     Two processes take turns: A joins, B sees it and joins, A sees that and pauses for
          `--pace-ms`, then A leaves, and so on. A pause of 12 ms exceeds `push_interval_s` (5 ms),
          so each write happens in a quiet cluster. Pauses of 4 and 1 ms show the interval's effect.
          Joins use `wait=False`.
Measures  One way: from just before the call until a coroutine of the other process, woken by the
          change, has read the new count. Both processes share the monotonic clock.
Excludes  Processes, links; the first rounds (a tenth, warm-up).
Compares  Two bare DEALER sockets in the event loop, and a dict.
Run       python -m benchmarks.join_visible --rounds 150 --pace-ms 12
Prints    join_p50_us, join_p99_us, join_max_us, the same for leave; in a namespace, wire_bytes.
"""

from collections.abc import Sequence
from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.namespace import in_namespace, wire_bytes
from benchmarks.harness.question import Cases, Numbers, Question, question_parser, run_questions
from benchmarks.harness.stats import spread_us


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
        numbers: dict[str, float] = {}
        if in_namespace():  # a join and a leave of each, a round
            numbers["wire_bytes"] = (wire_bytes() - sent) / rounds / 4
        for verb in ("join", "leave"):
            took = [
                seen - at
                for one, other in ((of_a, of_b), (of_b, of_a))
                for at, seen in zip(one[f"{verb}_at"], other[f"{verb}_seen"], strict=True)
            ]
            numbers |= spread_us(took, f"{verb}_")
        return numbers


PACES: Final = {
    12.0: ("seen elsewhere", 100),
    4.0: ("seen elsewhere, each 4 ms", 200),
    1.0: ("seen elsewhere, each ms", 400),
}
"""Pause in ms -> the name of the case, and its rounds."""


def cases(paces_ms: Sequence[float], rounds: int = 0) -> Cases:
    known = {ms: PACES.get(ms, (f"seen elsewhere, each {ms:g} ms", 100)) for ms in paces_ms}
    return {name: (rounds or usual, ms / 1000) for ms, (name, usual) in known.items()}


JOIN: Final = Question("join", join_seen, cases([*PACES]), brief=True)
QUESTIONS: Final = (JOIN,)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--rounds", type=int, default=0, help="by default 100 to 400")
    cli.add_argument("--pace-ms", type=float, nargs="+", default=[*PACES])
    args = cli.parse_args()
    return run_questions(args, (JOIN, cases(args.pace_ms, args.rounds)))


if __name__ == "__main__":
    run_command(main)
