"""How long until the next leader's job runs, after the leader was killed or has exited?

Setup     `--workers` processes on one host, each with an `Election`. After each sample a new
          process replaces the leader.
Measures  From just before `os.kill`, or from the end of the leader's job, until the first line of
          the next job.
Excludes  Starting.
Compares  Nothing.
Run       python -m benchmarks.election --workers 10 --samples 30
Prints    For each way to end: ms (the median), p90_ms, max_ms.
"""

import asyncio
import os
from time import monotonic, sleep

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe
from benchmarks.harness.progress import steps
from benchmarks.harness.stats import percentile
from crdtpubsub import Node
from crdtpubsub.coordination import Election

SETTLED_S = 0.3


async def worker(pipe: Pipe, cluster: str) -> None:
    """Answer each message, once a leader is known, with the start time of this worker's job."""
    began_at = None

    async def job() -> None:
        nonlocal began_at
        began_at = monotonic()
        try:
            await asyncio.Event().wait()
        finally:
            pipe.send(monotonic())

    async with Node(cluster=cluster) as node, Election(node, "cron") as election:
        running = asyncio.create_task(election.run(job))
        while await pipe.receive_async() is not None:
            while election.leader is None:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            pipe.send(began_at)
    await running


def _leader(workers: list[Child]) -> tuple[Child, float]:
    """Return the worker whose job runs, and since when."""
    while True:
        sleep(SETTLED_S)  # first: the questions would compete with the election for the CPU
        if leading := [(x, at) for x in workers if (at := x.ask("when?")) is not None]:
            (leader,) = leading
            return leader


def main() -> None:
    """Print a line for kills and one for clean exits."""
    cli = Parser(__name__)
    cli.add_argument("--workers", type=int, default=10)
    cli.add_argument("--samples", type=int, default=30)
    options, cluster = cli.parse_args(), f"election-{os.getpid()}"
    with Children() as children:
        workers = [children.start(worker, cluster) for _ in range(options.workers)]
        for case in steps(("kill", "exit")):
            took_ms = []
            for _ in steps(range(options.samples), "sample"):
                leader, _ = _leader(workers)
                workers.remove(leader)
                if case == "kill":
                    ended_at = monotonic()
                    leader.process.kill()
                else:
                    ended_at = leader.ask(None)
                took_ms.append((_leader(workers)[1] - ended_at) * 1e3)
                workers.append(children.start(worker, cluster))
            percents = {"ms": 50, "p90_ms": 90, "max_ms": 100}
            figures = {key: round(percentile(took_ms, p), 1) for key, p in percents.items()}
            emit("election", f"{case}, {options.workers} workers", **figures, samples=len(took_ms))


if __name__ == "__main__":
    run_command(main)
