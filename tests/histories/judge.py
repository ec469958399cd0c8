"""Applies the rules to the records of a run."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tests.histories import records
from tests.histories.history import History
from tests.histories.rules import deliveries, jobs, losses, membership, processes, streams

RULES: Final = {
    rule.__name__: rule
    for module in (deliveries, losses, jobs, membership, streams, processes)
    for rule in module.RULES
}


@dataclass
class Verdict:
    history: History
    violations: dict[str, list[tuple[float, str]]]
    """By the name of the rule. A rule that holds is absent."""

    def summary(self) -> str:
        history = self.history
        broken = ", ".join(f"{rule} {len(found)}" for rule, found in self.violations.items())
        result = f"FAILED ({broken})" if broken else "ok"
        all_jobs = [*history.calls("job")]
        counts = {
            "faults": len(history.faults),
            "processes": len(history.processes),
            "deliveries": sum(len(each.deliveries) for each in history.subscriptions()),
            "gaps": sum(len(each.gaps_at) for each in history.subscriptions()),
            "stream entries": len([*history.all(records.EntryRead)]),
            "jobs": len(all_jobs),
            "adopted": sum(each.jobs_adopted for _, each in history.all(records.Closing)),
            "repeated": sum(len(job.deliveries) > 1 for job in all_jobs),
            "never run": sum(job.succeeded and not job.deliveries for job in all_jobs),
        }
        sizes = ", ".join(f"{count} {name}" for name, count in counts.items())
        return f"{history.run.transport} seed {history.run.seed}: {result}; {sizes}"

    def details(self, examples: int = 5) -> str:
        """Describe the faults, processes and violations, in seconds since the start of the run."""
        history, zero = self.history, self.history.run.at
        lines = [f"seed hosts: {history.run.seed_hosts}"]
        for this_round in history.rounds:
            lines.append(f"round until {this_round.until - zero:.2f}:")
            for fault in sorted(this_round.faults, key=lambda fault: fault.since):
                ways = [">".join(way) for way in fault.ways if "script" not in "".join(way)]
                period = f"{fault.since - zero:6.2f} to {fault.at - zero:5.2f}"
                lines.append(f"  {period}  {fault.name} {fault.process or ' '.join(ways)}")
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
    found = {name: [*RULES[name](history)] for name in rules}
    return Verdict(history, {name: each for name, each in found.items() if each})
