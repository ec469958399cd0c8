"""How long until a few nodes that start at once see each other's members?

Setup     `--nodes` processes that have imported their library, with the first as their seed.
Measures  From the command to start until each lists a member of every other. Unlike in `fleet`,
          that includes creating the node, and so deriving the keys from a secret.
Excludes  Starting the processes. `cluster_size` measures a hundred nodes with a secret.
Compares  Only with `--only` or `--all`.
Run       python -m benchmarks.formation --nodes 2 8 16 40
Prints    ms.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Final

from benchmarks.harness.arena import Arena
from benchmarks.harness.command import run_command
from benchmarks.harness.question import Cases, Numbers, Question, question_parser, run_questions
from tests.support.ports import free_port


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


def cases(sizes: Sequence[int]) -> Cases:
    return {f"{nodes} nodes": (nodes,) for nodes in sizes}


SIZES = (2, 8, 16, 40)
FORMATION: Final = Question("formation", formation, cases(SIZES), (), slow=cases(SIZES[2:]))
QUESTIONS: Final = (FORMATION,)


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="+", default=SIZES)
    args = cli.parse_args()
    return run_questions(args, (FORMATION, cases(args.nodes)))


if __name__ == "__main__":
    run_command(main)
