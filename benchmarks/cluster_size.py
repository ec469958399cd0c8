"""How long do many processes take to form a cluster, and to notice that half of them were killed?

Setup     Processes on loopback with a secret and the default settings, forked after the import.
          Each subscribes to one channel. They start all at once, or `--batch` at a time.
Measures  Forming: from the first start until every node has a link to every other and lists its
          member. Killing: from the first SIGKILL until the last survivor reports the last death.
          In both, how often a running node was declared down, which must be 0.
Excludes  The import of the library.
Run       python -m benchmarks.cluster_size --nodes 100 150 --killed-of 40
          python -m benchmarks.cluster_size --nodes 100 --batch 5 --killed-of 0
Prints    A JSON line a case: formed_s or the median gone_s of `--repeat` runs, and false_downs.
"""

import asyncio
from statistics import median
from time import monotonic

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe
from benchmarks.harness.progress import PROGRESS, steps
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


def _form(children: Children, nodes: int, batch: int) -> tuple[list[Child], int]:
    seed = f"tcp://127.0.0.1:{free_port()}"
    workers: list[Child] = []
    false_downs = 0
    while len(workers) < nodes:
        for _ in range(min(batch, nodes - len(workers))):
            workers.append(children.start(worker, "tcp://127.0.0.1:*" if workers else seed, seed))
        false_downs = len(_await_view(workers))
    return workers, false_downs


def _kill(workers: list[Child]) -> None:
    for child in workers:
        child.process.kill()


def forming(nodes: int, batch: int) -> None:
    with Children() as children:
        start = monotonic()
        workers, false_downs = _form(children, nodes, batch)
        formed_s = round(monotonic() - start, 1)
        _kill(workers)
    case = f"{nodes} nodes start " + ("at once" if batch >= nodes else f"{batch} at a time")
    emit("cluster_size", case, formed_s=formed_s, false_downs=false_downs)


def _kill_half(nodes: int) -> tuple[float, int]:
    """Return the time until all deaths were reported, and the number of false reports."""
    with Children() as children:
        workers, _ = _form(children, nodes, nodes)
        survivors, victims = workers[: nodes // 2], workers[nodes // 2 :]
        start = monotonic()
        _kill(victims)
        died_at = _await_view(survivors, deaths=len(victims))
        _kill(survivors)
    return max(died_at) - start, len(died_at) - len(survivors) * len(victims)


def killing(nodes: int, repeat: int) -> None:
    runs = [_kill_half(nodes) for _ in range(repeat)]
    emit(
        "cluster_size",
        f"{nodes - nodes // 2} of {nodes} nodes are killed",
        gone_s=round(median(gone_s for gone_s, _ in runs), 3),
        false_downs=sum(false_downs for _, false_downs in runs),
    )


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="*", default=[100])
    cli.add_argument("--batch", type=int, help="start this many at a time; the default is all")
    cli.add_argument("--killed-of", type=int, default=40, help="kill half of this many; 0: skip")
    cli.add_argument("--repeat", type=int, default=5, help="runs of the killing")
    args = cli.parse_args()
    for nodes in steps(args.nodes, "forming {} nodes"):
        forming(nodes, args.batch or nodes)
    if args.killed_of:
        with PROGRESS.step(f"killing half of {args.killed_of} nodes"):
            killing(args.killed_of, args.repeat)


if __name__ == "__main__":
    run_command(main)
