"""A question is a measurement that runs on any system. This module runs questions."""

from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from time import monotonic
from typing import Any, Final

from benchmarks.harness.command import Parser
from benchmarks.harness.namespace import enter_namespace
from benchmarks.harness.output import (
    facts,
    log,
    print_line,
)
from benchmarks.harness.progress import PROGRESS, steps
from benchmarks.systems.registry import OURS, SYSTEMS, System

Numbers = Mapping[str, float | None]
"""The figures of one run; None where the system did not finish."""

Cases = Mapping[str, tuple[Any, ...]]
"""Name of a case -> the arguments of the measurement, after the system."""

SUMMED: Final = {"lost", "disordered", "refused", "false_downs"}


@dataclass
class Limits:
    """When to give up on a system."""

    joins_s: float = 60.0
    kill_s: float = 45.0
    stop_s: float = 100.0


LIMITS: Final = Limits()


class Unsupported(Exception):
    """The system cannot run this case; the message says why."""


@dataclass(frozen=True)
class Question:
    """A measurement, and the cases in which `benchmarks.peers` compares the systems."""

    name: str
    measure: Callable[..., Numbers]
    cases: Cases
    baselines: Sequence[str] = ("bare",)
    slow: Collection[str] = ()
    """The cases that `--quick` skips."""

    once: bool = False
    """Slow and stable: run once, regardless of `--repeat`."""

    brief: bool = False
    """Short and noisy: run `2 * repeat - 1` times."""

    def times(self, repeat: int) -> int:
        """Return the number of runs for this `--repeat`."""
        return 1 if self.once else 2 * repeat - 1 if self.brief else repeat


def names_of(known: Collection[str]) -> Callable[[str], list[str]]:
    """Return an argument type for a comma-separated list of `known` names."""

    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise ArgumentTypeError(f"no such name: {', '.join(sorted(unknown))}")
        return text.split(",")

    return parse


def question_parser(module_name: str, repeat: int = 3) -> ArgumentParser:
    """Return a parser with the options that all questions have."""
    cli = Parser(module_name)
    cli.add_argument(
        "--only", type=names_of(SYSTEMS), help=f"of {','.join(SYSTEMS)}; ours always runs"
    )
    cli.add_argument(
        "--all", dest="only", action="store_const", const=[*SYSTEMS], help="all installed systems"
    )
    cli.add_argument("--repeat", type=int, default=repeat)
    return cli


def run_questions(args: Namespace, *questions: tuple[Question, Cases]) -> int:
    """Print a line for each case and system, and return the exit code."""
    if set(args.only or ()) - {OURS}:
        enter_namespace()
    failed = False
    for question, cases in steps(questions, "{0[0].name}"):
        systems = available(args.only or question.baselines)
        for case in steps(cases):
            for line in run_case(question, case, cases[case], systems, args.repeat):
                failed |= line.get("failed", False)
                print_line(line)
    return int(failed)


def available(names: Iterable[str], known: Mapping[str, System] = SYSTEMS) -> list[str]:
    """Return ours, and those of `names` that can run here; log why the others cannot."""
    wanted, found = {OURS, *names}, []
    for name, system in known.items():
        if name not in wanted:
            continue
        if missing := system.missing():
            log(f"{name} is skipped: no {', '.join(missing)} here. To install it: {system.get}")
        else:
            found.append(name)
    return found


def run_case(
    question: Question,
    case: str,
    arguments: Sequence[Any],
    systems: Sequence[str],
    repeat: int,
    known: Mapping[str, System] = SYSTEMS,
) -> list[dict[str, Any]]:
    """Run one case on the systems, which take turns in each repeat; return a line for each."""
    runs: dict[str, list[Numbers]] = {name: [] for name in systems}
    skipped = {
        name: {"reason": known[name].cannot[key], "failed": False}
        for name in systems
        for key in (question.name, f"{question.name}, {case}")
        if key in known[name].cannot
    }
    for _ in steps(range(question.times(repeat)), "run"):
        for name in steps(systems):
            if name in skipped or any(None in run.values() for run in runs[name]):
                continue  # a run that timed out is not repeated
            start, label = monotonic(), f"{question.name}, {case}, {name}"
            try:
                numbers = question.measure(name, *arguments)
            except Unsupported as error:
                skipped[name] = {"reason": str(error), "failed": False}
            except Exception as error:  # noqa: BLE001  (the other systems still run)
                last = (str(error).strip() or repr(error)).splitlines()[-1]
                skipped[name] = {"reason": f"failed: {last}", "failed": True}
                log(f"{label}: {error}")
            else:
                runs[name].append(numbers)
                if not PROGRESS.is_shown:
                    rounded = {key: value and round(value, 2) for key, value in numbers.items()}
                    log(f"{label}: {rounded} ({monotonic() - start:.1f} s)")
    results: dict[str, dict[str, Any]] = {
        name: skipped.get(name) or _result(question, runs[name]) for name in systems
    }
    results[OURS]["ratios"] = {
        name: ratios(results[OURS].get("numbers", {}), results[name]["numbers"])
        for name in question.baselines
        if "numbers" in results.get(name, ())
    }
    return [
        {"benchmark": question.name, "case": case, "system": name}
        | result
        | {"facts": {**facts(), "versions": known[name].versions()}}
        for name, result in results.items()
    ]


def _result(question: Question, runs: Sequence[Numbers]) -> dict[str, Any]:
    numbers = combined(runs)
    result: dict[str, Any] = {"numbers": numbers, "runs": list(runs)}
    if numbers.get("there") is not None and numbers.get("seconds") is None:
        result["unfinished"] = f"{numbers['there']:.0f} after {LIMITS.joins_s:.0f} s"
    elif numbers.get("left"):
        limit_s = LIMITS.stop_s if question.name == "stop" else LIMITS.kill_s
        result["unfinished"] = f"all {numbers['left']:.0f} still there after {limit_s:.0f} s"
    return result


def combined(rows: Sequence[Numbers]) -> Numbers:
    """Return the median of each figure, or the sum for errors; None if any run has none."""
    result: dict[str, float | None] = {}
    for key in dict.fromkeys(key for row in rows for key in row):
        values = [row.get(key) for row in rows]
        known = [value for value in values if value is not None]
        if len(known) < len(values):
            result[key] = None
        elif key in SUMMED:
            result[key] = sum(known)
        else:
            result[key] = round(median(known), 4)
    return result


def ratios(ours: Numbers, baseline: Numbers) -> Numbers:
    """Divide each of our figures by that of the baseline."""
    return {
        key: round(value / divisor, 3)
        for key, value in ours.items()
        if value and (divisor := baseline.get(key))
    }
