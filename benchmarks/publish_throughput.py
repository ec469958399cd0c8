"""How many messages a second from one process to one and to four others, loopback TCP?

Setup     One publisher process, 1 or 4 receiver processes with one member each. Receivers use the
          system's fastest API, which is `handle` for ours. In `plain-loop` ours use `async for`, as
          most programs do; the table compares that with the others' `throughput`.
Measures  Deliveries per second over all receivers, from the first publish to the last delivery.
          Every message is built, numbered and checked. Also CPU time per message in each process,
          which hardly depends on machine load; `busier_cpu_us` is the larger of the two.
Excludes  Processes, links, joins; the warm-up.
Compares  Bare pyzmq: one frame per message, and frames of up to 256 messages or 64 kB.
Run       python -m benchmarks.publish_throughput --receivers 1 4 --payload-bytes 100 4096
Prints    per_s, publisher_cpu_us, receiver_cpu_us, busier_cpu_us, lost, disordered, refused.
"""

from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.question import Cases, Numbers, Question, question_parser, run_questions
from benchmarks.systems.registry import FLOORS

WARM = 2000
RUN_S = 1.2


def throughput(
    system: str, receivers: int, size_bytes: int, messages: int = 0, *, in_loop: bool = False
) -> Numbers:
    """Publish `messages` messages; by default as many as the system delivers in `RUN_S`."""
    with Arena(system) as arena:
        options = [1] if in_loop else []
        subscribers = [arena.start("subscriber", 0, *options) for _ in range(receivers)]
        seeds = [subscriber.receive() for subscriber in subscribers]
        for subscriber in subscribers:
            subscriber.receive()
        publisher = arena.start("publisher", receivers, size_bytes, seeds=seeds)
        publisher.receive(), publisher.receive()

        def run(messages: int) -> dict[str, float]:
            for subscriber in subscribers:
                subscriber.ask(messages)
            sent = publisher.ask(messages)
            received = [subscriber.receive() for subscriber in subscribers]
            took_s = max(row["at"] for row in received) - sent["at"]
            lost = sum(row["lost"] for row in received)
            receiver_cpu_us = median(row["cpu_us"] for row in received)
            return {
                "per_s": (messages * receivers - lost) / took_s,
                "publisher_cpu_us": sent["cpu_us"],
                "receiver_cpu_us": receiver_cpu_us,
                "busier_cpu_us": max(sent["cpu_us"], receiver_cpu_us),
                "lost": lost,
                "disordered": sum(row["disordered"] for row in received),
                "refused": sent.get("refused", 0),
                "messages": messages,
            }

        if messages:
            run(messages // 10 + 1)
            return run(messages)
        per_s = run(WARM)["per_s"]
        run(min(20_000, max(WARM, int(per_s / receivers * 0.3))))
        per_s = run(WARM * 2)["per_s"] or per_s
        limit = 200_000 if size_bytes < 1000 else 60_000
        return run(min(limit, max(WARM, int(per_s / receivers * RUN_S))))


def cases(receivers: Sequence[int], sizes: Sequence[int], messages: int = 0) -> Cases:
    labels = {size: f"{size} B" if size % 1024 else f"{size // 1024} KiB" for size in sizes}
    return {f"1->{n} {labels[size]}": (n, size, messages) for size in sizes for n in receivers}


RECEIVERS, SIZES = (1, 4), (100, 4096)
THROUGHPUT: Final = Question("throughput", throughput, cases(RECEIVERS, SIZES), FLOORS, brief=True)
PLAIN_LOOP: Final = Question(
    "plain-loop", partial(throughput, in_loop=True), cases([1], [100]), (), brief=True
)
QUESTIONS: Final = (THROUGHPUT, PLAIN_LOOP)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--messages", type=int, default=0, help=f"by default, enough for {RUN_S} s")
    cli.add_argument("--receivers", type=int, nargs="+", default=RECEIVERS)
    cli.add_argument("--payload-bytes", type=int, nargs="+", default=SIZES)
    args = cli.parse_args()
    return run_questions(
        args,
        (THROUGHPUT, cases(args.receivers, args.payload_bytes, args.messages)),
        (PLAIN_LOOP, cases(args.receivers[:1], args.payload_bytes[:1], args.messages)),
    )


if __name__ == "__main__":
    run_command(main)
