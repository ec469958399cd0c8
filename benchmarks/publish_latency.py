"""How long from `publish` on one node to a reader on another, at 1,000 messages a second?

Setup     Two processes, one channel, one member. The publisher follows a fixed schedule and sends
          overdue messages at once.
Measures  One way: from just before `publish()` to the moment the reader has the unpacked message.
          One monotonic clock for both. Losses are counted.
Excludes  Processes, links, the join; the warm-up.
Compares  Two bare DEALER sockets, one frame a message. The reader of `bare` blocks in `poll`;
          that of `bare-asyncio` is a callback of the event loop, as ours is.
Run       python -m benchmarks.publish_latency --messages 2500 --per-s 1000 --payload-bytes 100
Prints    p50_us, p99_us, max_us, lost.
"""

from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.question import Cases, Numbers, Question, question_parser, run_questions
from benchmarks.harness.stats import spread_us


def latency(system: str, per_s: float, size_bytes: int, messages: int) -> Numbers:
    """One way at a fixed rate, from before `publish` to the decoded message in the reader."""
    with Arena(system) as arena:
        subscriber = arena.start("subscriber", 1)
        seeds = [subscriber.receive()]
        subscriber.receive()
        clock = arena.start("clock", per_s, size_bytes, seeds=seeds)
        clock.receive(), clock.receive()
        late_s: list[float] = []
        for n in (min(200, messages), messages):
            subscriber.ask(n)
            clock.ask(n)
            late_s = subscriber.receive()
        return {**spread_us(late_s), "lost": messages - len(late_s)}


def cases(per_s: float, size_bytes: int, messages: int) -> Cases:
    name = f"{per_s:,.0f}/s" + ("" if size_bytes == SIZE_BYTES else f" of {size_bytes} B")
    return {name: (per_s, size_bytes, messages)}


PER_S, SIZE_BYTES, MESSAGES = 1000.0, 100, 2500
LATENCY: Final = Question(
    "latency", latency, cases(PER_S, SIZE_BYTES, MESSAGES), ("bare", "bare-asyncio"), brief=True
)
QUESTIONS: Final = (LATENCY,)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--messages", type=int, default=MESSAGES)
    cli.add_argument("--per-s", type=float, default=PER_S)
    cli.add_argument("--payload-bytes", type=int, default=SIZE_BYTES)
    args = cli.parse_args()
    return run_questions(args, (LATENCY, cases(args.per_s, args.payload_bytes, args.messages)))


if __name__ == "__main__":
    run_command(main)
