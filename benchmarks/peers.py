"""How does crdtpubsub compare with its alternatives?

Setup     Each node is a process, and servers are child processes on free ports. Everything runs in
          a private network namespace where possible (as root, or with user namespaces). Each system
          is tuned as its manual recommends: pipelines, uvloop, BLOCK, batching.
Measures  The rows of the comparison in docs/performance.md: see the header of each module. Each
          message is built, numbered, awaited and fully decoded on its own; losses are counted.
Excludes  Starting; warm-up.
Compares  All systems in one run: they take turns within each repeat.
Run       python -m benchmarks.peers --headlines
          python -m benchmarks.peers --only ours,bare,zenoh --questions latency,join
Prints    JSON lines; to stderr a table, and what is missing and how to get it. Installs nothing.
"""

from importlib import import_module
from typing import Any, Final

from benchmarks.harness.command import run_command
from benchmarks.harness.namespace import enter_namespace
from benchmarks.harness.output import print_line, print_summary
from benchmarks.harness.progress import steps
from benchmarks.harness.question import (
    LIMITS,
    Question,
    available,
    names_of,
    question_parser,
    run_case,
)
from benchmarks.report.table import DETAILS, HEADLINES, summary, systems_of
from benchmarks.suite import BENCHMARKS
from benchmarks.systems.registry import SYSTEMS

QUESTIONS: Final[dict[str, Question]] = {
    question.name: question
    for name, benchmark in BENCHMARKS.items()
    if benchmark.compared
    for question in import_module(f"benchmarks.{name}").QUESTIONS
}


HEADLINE_CASES: Final = {
    (row.question, row.case): {*systems_of(row), "bare-asyncio"} for row in HEADLINES
}
"""(question, case) -> the systems that it is asked of."""
DETAIL_CASES: Final = {
    (row.question, row.case): {*systems_of(row)} - {"ours-secret"} for row in DETAILS
}


def main() -> int:
    cli = question_parser(__name__)
    cli.add_argument("--questions", type=names_of(QUESTIONS), help=f"of {','.join(QUESTIONS)}")
    for flag, cases, which in (
        ("--headlines", HEADLINE_CASES, "first"),
        ("--details", DETAIL_CASES, "last"),
    ):
        text = f"only the {which} rows of the comparison in docs/performance.md"
        cli.add_argument(flag, dest="cases", action="store_const", const=cases, help=text)
    cli.add_argument("--quick", action="store_true", help="skip the slow cases")
    cli.add_argument("--give-up-s", type=float, default=60.0, help="on 100,000 memberships")
    cli.add_argument("--kill-give-up-s", type=float, default=45.0, help="on the end of a killed")
    args = cli.parse_args()
    LIMITS.joins_s, LIMITS.kill_s = args.give_up_s, args.kill_give_up_s
    enter_namespace()
    systems = available(args.only or SYSTEMS)
    lines: list[dict[str, Any]] = []
    chosen = {
        (name, case): [system for system in systems if system in wanted]
        for (name, case), wanted in (args.cases or HEADLINE_CASES | DETAIL_CASES).items()
        if name in (args.questions or QUESTIONS)
        and not (args.quick and case in QUESTIONS[name].slow)
    }
    for name, case in steps(chosen, "{0[0]}, {0[1]}"):
        question = QUESTIONS[name]
        for line in run_case(question, case, question.cases[case], chosen[name, case], args.repeat):
            lines.append(line)
            print_line(line)
    if not lines:
        cli.error("these options leave no case to run")
    print_summary(summary(lines, (*HEADLINES, *DETAILS)))
    return int(any(line.get("failed") for line in lines))


if __name__ == "__main__":
    run_command(main)
