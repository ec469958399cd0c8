"""Does a site with ten times as many rooms cost more for each room?

Setup     An *owner* process has a member in each room, and a *watcher* process has a watch of each.
          `sites/kinds.py` has the variants. The garbage collector is off: a full collection would
          count against whichever step it happens in.
Calls     `cpu_ms` is the lowest CPU time of both processes for a call about one room. Each process
          makes the call, and the higher figure counts. It should at most double.
Events    `cpu_ms` is the CPU time of both processes until the watcher has seen the event in all
          rooms. It may grow 1.5 times as fast as the rooms. `suspected` counts how often the
          watcher was suspected meanwhile, and should be 0.
Holds     `lock_ms` and `loop_ms` are the longest hold of a node's lock and the longest iteration of
          an event loop, in CPU time. `memory_mb` is the resident memory of the watcher.
Prints    JSON lines, and a table to stderr, in which `!` marks a figure above its limit. A step
          that exceeds `--give-up-s` ends its site.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import Lines, emit, log, print_summary
from benchmarks.harness.processes import Child, cpu_seconds, rss_bytes
from benchmarks.harness.progress import PROGRESS, steps
from benchmarks.sites.kinds import SITES
from benchmarks.sites.worker import serve
from crdtpubsub.testing import private_cluster

CALL_RATIO_MAX: Final = 2.0
EVENT_RATIO_PER_ROOM_MAX: Final = 1.5

Steps = dict[str, dict[str, float]]
"""The figures of each step. An unfinished step has none."""


class Run:
    """The steps of one site at one size."""

    def __init__(self, site: str, rooms: int, give_up_s: float, stack: ExitStack) -> None:
        self.steps: Steps = {}
        self._site = site
        self._rooms = rooms
        self._give_up_s = give_up_s
        self._stack = stack
        self._watcher = self._start_worker()

    def measure(self) -> None:
        owner = self._start_worker()
        self._ask(owner, "occupy")
        with self._event("open all rooms", owner, members=1):
            self._ask(self._watcher, "observe")
        for name in self._ask(owner, "list_calls"):
            self._measure_call(name, owner)
        with self._event("scrape", owner):
            self._ask(self._watcher, "scrape")
            self._ask(owner, "scrape")
        with self._event("empty peer starts", owner):
            self._ask(self._start_worker(), "meet")  # it stays, and may suspect the watcher
        with self._event("peer is hidden", members=0):
            os.kill(owner.pid, signal.SIGSTOP)
        with self._event("peer returns", members=1):
            os.kill(owner.pid, signal.SIGCONT)
        with self._event("peer closes", owner, members=0):
            self._ask(owner, "close")
        owner = self._start_owner()
        with self._event("peer drains", owner, members=0):
            self._ask(owner, "drain")
        owner = self._start_owner()
        with self._event("peer is killed", members=0):
            owner.process.kill()

    def _ask(self, worker: Child, *command: object) -> Any:
        return worker.ask(command, self._give_up_s)

    def _start_worker(self) -> Child:
        worker = Child(serve)
        self._stack.callback(worker.stop)
        self._stack.callback(worker.process.kill)  # runs first: the worker may be paused or stuck
        self._ask(worker, "start", self._site, self._rooms)
        return worker

    def _start_owner(self) -> Child:
        owner = self._start_worker()
        with self._event("peer starts", owner, members=1):
            self._ask(owner, "occupy")
        return owner

    def _measure_call(self, name: str, owner: Child) -> None:
        with self._step(f"call: {name}", [self._watcher, owner]) as figures:
            watcher_s = self._ask(self._watcher, "time_call", name, owner.pid)
            owner_s = self._ask(owner, "time_call", name, self._watcher.pid)
            figures["cpu_ms"] = 1000 * max(watcher_s, owner_s)

    @contextmanager
    def _event(self, name: str, *peers: Child, members: int | None = None) -> Iterator[None]:
        """Measure the watcher and `peers`, until each room has that many `members` of the owner."""
        workers = [self._watcher, *peers]
        with self._step(name, workers) as figures:
            before_s = sum(cpu_seconds(worker.pid) for worker in workers)
            yield
            if members is not None:
                self._ask(self._watcher, "wait_for_members", members)
            after_s = sum(cpu_seconds(worker.pid) for worker in workers)
            figures["cpu_ms"] = 1000 * (after_s - before_s)

    @contextmanager
    def _step(self, name: str, workers: list[Child]) -> Iterator[dict[str, float]]:
        self.steps[name] = {}
        for worker in workers:
            self._ask(worker, "take_holds_s")
        suspicions = self._ask(self._watcher, "count_suspicions")
        figures: dict[str, float] = {}
        with PROGRESS.step(name):
            yield figures
        holds_s = [self._ask(worker, "take_holds_s") for worker in workers]
        figures["lock_ms"] = 1000 * max(lock_s for lock_s, _ in holds_s)
        figures["loop_ms"] = 1000 * max(loop_s for _, loop_s in holds_s)
        figures["memory_mb"] = rss_bytes(self._watcher.pid) / 1e6
        figures["suspected"] = self._ask(self._watcher, "count_suspicions") - suspicions
        self.steps[name] = {key: round(value, 3) for key, value in figures.items()}


def measure(site: str, rooms: int, give_up_s: float) -> Steps:
    with private_cluster(), ExitStack() as stack:
        run = Run(site, rooms, give_up_s, stack)
        outcome = {}
        try:
            run.measure()
        except TimeoutError:
            log(f"{site}, {rooms} rooms: a step did not end in {give_up_s} s")
            outcome["unfinished"] = True
    emit("large_site", f"{site}, {rooms} rooms", steps=run.steps, **outcome)
    return run.steps


def ratio_limit(step: str, few: int, many: int) -> float:
    return CALL_RATIO_MAX if step.startswith("call:") else EVENT_RATIO_PER_ROOM_MAX * many / few


def for_table(lines: Lines) -> Lines:
    """Return a line for each step of a site, with the columns of `table`."""
    rows = []
    for small, large in zip(lines[::2], lines[1::2], strict=False):
        site = small["case"].partition(",")[0]
        few, many = [int(line["case"].split()[-2]) for line in (small, large)]
        for name, before in small["steps"].items():
            after = dict(large["steps"].get(name, {}))
            few_ms = before.get("cpu_ms")
            many_ms = after.pop("cpu_ms", None)
            numbers = {f"cpu_{few}_rooms_ms": few_ms, f"cpu_{many}_rooms_ms": many_ms}
            if few_ms and many_ms:
                ratio = many_ms / few_ms
                is_over = ratio > ratio_limit(name, few, many) or after["suspected"]
                numbers |= {"cpu_ratio": ratio, **after, "over_limit": "!" if is_over else ""}
            rows.append({"benchmark": site, "case": name, "numbers": numbers})
    return rows


def table(site: str, rooms: list[int], small: Steps, large: Steps) -> str:
    """Compare the CPU times of both sizes. The other columns are those of the larger site."""
    few, many = rooms
    rows = [[site, f"ms at {few}", f"at {many}", "ratio", "lock ms", "loop ms", "MB", "suspected"]]
    for name, before in small.items():
        after = large.get(name)
        row = [name, *(f"{x['cpu_ms']:.2f}" if x else "not done" for x in (before, after))]
        if before and after:
            ratio = after["cpu_ms"] / before["cpu_ms"]
            limit = ratio_limit(name, few, many)
            row.append(f"! {ratio:.1f}" if ratio > limit else f"{ratio:.1f}")
            row += [f"{after[key]:.0f}" for key in ("lock_ms", "loop_ms", "memory_mb")]
            row.append(f"! {after['suspected']}" if after["suspected"] else "0")
        rows.append(row)
    return "\n".join(f"{name:31}" + "".join(f"{x:>10}" for x in cells) for name, *cells in rows)


def main() -> None:
    options = Parser(__name__)
    options.add_argument("--sites", nargs="+", choices=SITES)
    options.add_argument("--rooms", type=int, nargs=2, default=[2000, 20_000])
    options.add_argument("--give-up-s", type=float, default=60.0)
    asked = options.parse_args()
    for site in steps(asked.sites or SITES):
        small, large = [measure(site, x, asked.give_up_s) for x in steps(asked.rooms, "{} rooms")]
        print_summary(table(site, asked.rooms, small, large) + "\n")


if __name__ == "__main__":
    run_command(main)
