"""How long do many processes take to notice that half of them were killed?

Setup     Processes on loopback with a secret and the default settings, forked after the import.
          Each subscribes to one channel.
Measures  From the first SIGKILL until the last survivor reports the last death, and how often a
          running node was declared down, which must be 0.
Excludes  Forming the cluster.
Run       python -m benchmarks.cluster_size --nodes 40
Prints    A JSON line: the median gone_s of `--repeat` runs, and false_downs.
"""

import asyncio
from statistics import median
from time import monotonic

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe
from benchmarks.harness.progress import steps
from crdtpubsub import Node, PeerDown
from tests.support.ports import free_port

SECRET = "the secret of this benchmark"
POLL_S = 0.25
FORMING_MAX_S = 600.0


async def worker(pipe: Pipe, bind: str, seed: str) -> None:
    """Answer `(size, deaths)` with the times of all deaths, once the view has that size."""
    async with Node(bind, seeds=[seed], secret=SECRET) as node, node.subscribe("room"):
        died_at: list[float] = []

        async def record_deaths() -> None:
            async for notice in node.events():
                if isinstance(notice, PeerDown):
                    died_at.append(monotonic())  # noqa: PERF401  (read while it grows)

        def has_size(size: int) -> bool:
            return node.count("room") == size == 1 + sum(peer.linked for peer in node.peers())

        recording = asyncio.create_task(record_deaths())
        while (question := await pipe.receive_async(1e6)) is not None:
            size, deaths = question
            while not has_size(size) or len(died_at) < deaths:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)  # waking for each change would cost more
            pipe.send(died_at)
        recording.cancel()


def _await_view(workers: list[Child], deaths: int = 0) -> list[float]:
    """Wait until the workers see each other and no others; return the times of their PeerDowns."""
    for child in workers:
        child.send((len(workers), deaths))
    return [at for child in workers for at in child.receive(FORMING_MAX_S)]


def _form(children: Children, nodes: int) -> list[Child]:
    seed = f"tcp://127.0.0.1:{free_port()}"
    binds = [seed, *["tcp://127.0.0.1:*"] * (nodes - 1)]
    workers = [children.start(worker, bind, seed) for bind in binds]
    _await_view(workers)
    return workers


def _kill(workers: list[Child]) -> None:
    for child in workers:
        child.process.kill()


def _kill_half(nodes: int) -> tuple[float, int]:
    """Return the time until all deaths were reported, and the number of false reports."""
    with Children() as children:
        workers = _form(children, nodes)
        survivors, victims = workers[: nodes // 2], workers[nodes // 2 :]
        start = monotonic()
        _kill(victims)
        died_at = _await_view(survivors, deaths=len(victims))
        _kill(survivors)
    return max(died_at) - start, len(died_at) - len(survivors) * len(victims)


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, default=40)
    cli.add_argument("--repeat", type=int, default=5)
    args = cli.parse_args()
    runs = [_kill_half(args.nodes) for _ in steps(range(args.repeat), "run")]
    emit(
        "cluster_size",
        f"{args.nodes - args.nodes // 2} of {args.nodes} nodes are killed",
        gone_s=round(median(gone_s for gone_s, _ in runs), 3),
        false_downs=sum(false_downs for _, false_downs in runs),
    )


if __name__ == "__main__":
    run_command(main)
