"""How many frames does a node send during a failure, and does that grow with the cluster?

Setup     Simulated clusters of `--nodes` with the default settings. In turn one process is paused
          for 2 s, one is killed, one host vanishes, and a tenth of the hosts vanish.
Measures  Frames that each running node sends in the busiest second of the cluster, as mean and
          maximum; and the time until no node lists the dead.
Excludes  CPU time and the delays of a real network.
Compares  The sizes with each other.
Run       python -m benchmarks.failure_traffic --nodes 10 100 300
Prints    A JSON line for each size and failure: mean_frames_per_s, max_frames_per_s, gone_s.
"""

from collections.abc import Sequence

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.progress import steps
from benchmarks.harness.simulated import MET_S, Crowd

STEP_S = 0.25
WATCHED_MIN_S = 5.0
SETTLED_S = 15.0  # the questions of the start have ended


def measure(world: Crowd, case: str, dead: Sequence[int] = ()) -> None:
    """Watch the cluster until the `dead` are hidden everywhere, and print its busiest second."""
    running, start = world.running(), world.now
    ids = [world.slots[i].node for i in dead]
    gone_s: float | None = None
    busiest: list[int] = []
    while gone_s is None or world.now - start < WATCHED_MIN_S:
        before = [process.frames_sent for process in running]
        for _ in range(round(1 / STEP_S)):
            world.run_for(STEP_S)
            if gone_s is None and not any(p.engine.is_visible(x) for p in running for x in ids):
                gone_s = world.now - start
        sent = [process.frames_sent - n for process, n in zip(running, before, strict=True)]
        busiest = max(busiest, sent, key=sum)
    emit(
        "failure_traffic",
        f"{case}, {len(world.slots)} nodes",
        mean_frames_per_s=round(sum(busiest) / len(busiest), 1),
        max_frames_per_s=max(busiest),
        gone_s=round(gone_s, 2) if dead else None,
    )


def main() -> None:
    cli = Parser(__name__)
    cli.add_argument("--nodes", type=int, nargs="+", default=[10, 100, 300])
    for nodes in steps(cli.parse_args().nodes, "{} simulated nodes"):
        world = Crowd(1, nodes=nodes)
        world.run_until(world.met, within=MET_S, what="all met")
        world.run_for(SETTLED_S)
        measure(world, "idle")
        world.pause(2)
        world.later(2.0, world.resume, 2)
        measure(world, "one paused for 2 s")
        world.crash(3)
        measure(world, "one killed", [3])
        world.vanish(4)
        measure(world, "one silent", [4])
        tenth = range(5, 5 + max(1, nodes // 10))
        for i in tenth:
            world.vanish(i)
        measure(world, "a tenth silent", tenth)


if __name__ == "__main__":
    run_command(main)
