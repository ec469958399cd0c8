"""Applies all rules to the records of a run."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tests.histories import records
from tests.histories.history import History
from tests.histories.lags import Starvation
from tests.histories.outages import Outages
from tests.histories.rules import (
    calls,
    deliveries,
    jobs,
    logs,
    losses,
    membership,
    pacing,
    prefetch,
    removals,
    short_outages,
    streams,
    tokens,
)

NOTABLE_CORES: Final = 0.2
"""A run's line mentions other programs if they used this many cores."""

RULES: Final = {
    rule.__name__: rule
    for module in (
        *(deliveries, losses, pacing, jobs, prefetch, calls, membership),
        *(short_outages, removals, tokens, streams, logs),
    )
    for rule in module.RULES
}


@dataclass
class Verdict:
    history: History
    violations: dict[str, list[tuple[float, str]]]
    """By the name of the rule. A rule that holds is absent."""
    stalls: list[records.Fault]
    """The waits for a CPU. A run with any is starved: the judge has excused more than usual."""
    starvations: list[Starvation]
    """The periods in which most messages were late. They too make a run starved."""
    backlogs: list[records.Fault]
    short_outages: list[records.Fault]
    """Those that no other fault overlaps, and that therefore have to be harmless."""

    def summary(self) -> str:
        history = self.history
        counts = ", ".join(f"{rule} {len(found)}" for rule, found in self.violations.items())
        distant = "distant " if history.run.round_trip_s else ""
        throttled = [each.name for each in history.processes.values() if each.is_throttled]
        line = "throttled " if throttled else ""
        line += f"{distant}{history.run.transport} seed {history.run.seed}: "
        line += f"FAILED ({counts})" if counts else "ok"
        deliveries = sum(len(each.deliveries) for each in history.subscriptions())
        entries = len(list(history.all(records.EntryRead)))
        line += f"; {len(history.faults)} faults, {len(history.processes)} processes, "
        line += f"{len(self.short_outages)} short outages alone, "
        line += f"{deliveries} deliveries, {entries} stream entries, "
        line += f"{sum(call.has_moved for call in history.calls('job'))} moved jobs, "
        adopted = sum(each.jobs_adopted for _, each in history.all(records.Closing))
        repeated = sum(len(call.deliveries) > 1 for call in history.calls("job"))
        saved = sum(call.is_on_disk for call in history.calls("job"))
        line += f"{adopted} adopted, {repeated} repeated, {saved} left on disk, "
        waits = sum(each.waited_for_reader for _, each in history.all(records.Closing))
        stalls = sum(len(each.stalls) for each in history.subscriptions() if each.paces)
        line += f"{waits} waits for a reader, {stalls} stalled readers, "
        line += f"{len(list(history.all(records.Exited)))} exits"
        if pipe_writes := sum(each.pipe_writes for _, each in history.all(records.Closing)):
            line += f", {pipe_writes} pipe writes"
        for _, load in history.all(records.OtherLoad):
            if load.cores >= NOTABLE_CORES:
                line += f"; SHARED the machine with programs that used {load.cores:.1f} cores"
        if throttled:
            lags_s = [x.at - x.since for x in self.backlogs if x.process in throttled]
            line += f"; {' and '.join(throttled)} lagged by up to {max(lags_s, default=0):.0f} s"
        if self.starvations:
            lasted_s = sum(each.at - each.since for each in self.starvations)
            lag_s = max(each.lag_s for each in self.starvations)
            line += f"; STARVED for {lasted_s:.0f} s, with a median lag of up to {lag_s:.1f} s"
        if self.stalls:
            longest_s = max(stall.at - stall.since for stall in self.stalls)
            line += f"; STARVED of CPU {len(self.stalls)} times, for up to {longest_s:.1f} s"
        return line

    def details(self, examples: int = 5) -> str:
        """Describe the faults, processes and violations, in seconds since the start of the run."""
        history, zero = self.history, self.history.run.at
        lines = [f"seed hosts: {history.run.seed_hosts}", "faults:"]
        for fault in sorted(history.faults + self.stalls, key=lambda fault: fault.since):
            ways = [">".join(way) for way in fault.ways if "script" not in "".join(way)]
            affected = fault.process or fault.host or " ".join(ways)
            period = f"{fault.since - zero:6.2f} to {fault.at - zero:5.2f}"
            lines.append(f"  {period}  {fault.name} {affected}")
        for each in self.starvations:
            period = f"{each.since - zero:6.2f} to {each.at - zero:5.2f}"
            lines.append(f"  {period}  median lag of {each.lag_s:.1f} s")
        for _, deleted in history.all(records.DirectoryDeleted):
            lines.append(f"  {deleted.at - zero:6.2f}  the directory is deleted")
        lines.append("processes:")
        for process in sorted(history.processes.values(), key=lambda each: each.started.since):
            period = f"{process.started.since - zero:6.2f} to {process.gone_at - zero:5.2f}"
            style = "asyncio" if process.started.is_asyncio else "blocking"
            lines.append(f"  {period}  {process} {style} {process.node_id[:8]}")
        for rule, found in self.violations.items():
            lines.append(f"{rule}, {len(found)} times: {' '.join(RULES[rule].__doc__.split())}")
            lines += [f"  {at - zero:6.2f}  {text}" for at, text in sorted(found)[:examples]]
        return "\n".join(lines)


def judge(all_records: records.Records, rules: Iterable[str] = RULES) -> Verdict:
    history = History(all_records)
    outages = Outages(history)
    found = {name: list(RULES[name](history, outages)) for name in rules}
    violations = {name: each for name, each in found.items() if each}
    return Verdict(
        history, violations, outages.stalls, outages.starvations, outages.backlogs, outages.short
    )
