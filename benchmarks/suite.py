"""The list of benchmarks, for `python -m benchmarks`, `.record`, `.peers` and the smoke tests."""

import subprocess
import sys
from dataclasses import dataclass
from time import monotonic
from typing import Final

from benchmarks.harness.output import ROOT, log

LIMIT_S: Final = 1200


@dataclass(frozen=True)
class Benchmark:
    """How to run one module."""

    quick: str
    """The arguments of `--quick` and of the smoke test."""

    full: str = ""
    """The arguments of a full run."""

    standard: bool = True
    """Whether it runs without being named."""

    compared: bool = False
    """Whether it has `QUESTIONS`, which `benchmarks.peers` runs on all systems."""


# In the order of what a run that is cut short should have.
BENCHMARKS: Final = {
    "publish_throughput": Benchmark(
        "--repeat 1 --messages 300 --receivers 1 --payload-bytes 100", "--repeat 1", compared=True
    ),
    "publish_latency": Benchmark("--repeat 1 --messages 50", compared=True),
    "join_visible": Benchmark(
        "--repeat 1 --rounds 100 --pace-ms 12", "--pace-ms 12", compared=True
    ),
    "joins_bulk": Benchmark("--joins 200", compared=True),
    "members": Benchmark("--repeat 1 --seconds 0.01", compared=True),
    "fan_out": Benchmark("--repeat 1 --subscribers 3", compared=True),
    "formation": Benchmark("--repeat 1 --nodes 2", "--nodes 2 8", compared=True),
    "detection": Benchmark("--kills 1 --silences 0", "--kills 30 --silences 20", compared=True),
    "import_time": Benchmark("--repeat 1", compared=True),
    "first_message": Benchmark("--repeat 1 --subscribers 1"),
    "convergence": Benchmark("--nodes 3 6 --loss 0 10 --real 3 --repeat 3 --settle-s 1"),
    "calls": Benchmark("--repeat 2"),
    "micro": Benchmark("--repeat 1"),
    "join_under_load": Benchmark("--memberships 2000"),
    "slow_reader": Benchmark("--messages 50"),
    "confirmed_under_resets": Benchmark("--messages 300 --receivers 1", "--messages 50000"),
    "workloads": Benchmark(
        "--repeat 1 --scale 0.002 --cases queue rpc", "--repeat 1", standard=False
    ),
    "wide": Benchmark("--repeat 1 --scale 0.002 --cases small rpc-small", standard=False),
    "cluster_size": Benchmark("--nodes 4 --repeat 1", standard=False),
    "connections": Benchmark("--nodes 2 --rates 20 --seconds 0.5 --only ours", standard=False),
    "busy_hosts": Benchmark("--nodes 4 --rates 100 --seconds 0.5", standard=False),
    "fleet": Benchmark("--nodes 3 --over mesh", standard=False),
    "idle": Benchmark("--nodes 3 --settle-s 0 --idle-s 0.5", standard=False),
    "distant_broker": Benchmark("--over nats --round-trip-ms 30 --repeat 1", standard=False),
    "distant_hosts": Benchmark("--round-trip-ms 20 --repeat 1", standard=False),
    "election": Benchmark("--workers 2 --samples 1", standard=False),
    "streams": Benchmark(
        "--only ours --streams 2 --entries 20 --replay 10 --cycles 1", standard=False
    ),
    "free_workers": Benchmark(
        "--repeat 1 --jobs 40 --longest-s 0.05 --empty-s 0.05", standard=False
    ),
    "acked_jobs": Benchmark("--repeat 1 --jobs 250", standard=False),
    "slow_worker": Benchmark("--seconds 1 --repeat 1 --over tcp", standard=False),
    "channel_map": Benchmark("--repeat 1 --memberships 100 1000", standard=False),
    "state_dir": Benchmark("--repeat 1 --channels 100 1000 --adds 10", standard=False),
    "failure_traffic": Benchmark("--nodes 8", standard=False),
    "growth": Benchmark("--nodes 2 --heal 0 --idle-s 0.2", standard=False),
    "browsers": Benchmark("--repeat 1 --browsers 3 --rounds 2 --connections 3", standard=False),
    "abusive_browsers": Benchmark("--servers uvicorn --browsers 3 --seconds 0.2", standard=False),
}
STANDARD: Final = [name for name, benchmark in BENCHMARKS.items() if benchmark.standard]


def run_module(name: str, *arguments: str, out: int, place: str) -> bool:
    """Run one module in a process of its own; return whether it passed.

    A terminal shows its `place` in the whole run, such as 2/5.
    """
    command, start = [sys.executable, "-m", f"benchmarks.{name}", *arguments], monotonic()
    prefix = f"[{place}] " if sys.stderr.isatty() else ""
    log(prefix + " ".join(command[2:]))
    try:
        subprocess.run(command, stdout=out, timeout=LIMIT_S, check=True, cwd=ROOT)
    except subprocess.SubprocessError as error:
        log(f"{name} FAILED: {error}")
        return False
    log(f"{name}: {monotonic() - start:.0f} s")
    return True
