"""How many deliveries a second to subscribers in the publisher's own process?

Setup     One process with `--subscribers` subscribers of one channel; 10 messages per wake-up.
Measures  Deliveries per second; every message is numbered and checked by each subscriber.
Excludes  Subscribing; the warm-up.
Compares  A loop that calls each subscriber's function.
Run       python -m benchmarks.fan_out --subscribers 1000
Prints    per_s, lost, disordered.
"""

from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.question import Cases, Numbers, Question, question_parser, run_questions

RUN_S = 1.2
BURST = 10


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


def cases(subscribers: int) -> Cases:
    return {f"{subscribers:,} subscribers": (subscribers, BURST)}


SUBSCRIBERS = 1000
FAN_OUT: Final = Question("fan-out", fan_out, cases(SUBSCRIBERS))
QUESTIONS: Final = (FAN_OUT,)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--subscribers", type=int, default=SUBSCRIBERS)
    args = cli.parse_args()
    return run_questions(args, (FAN_OUT, cases(args.subscribers)))


if __name__ == "__main__":
    run_command(main)
