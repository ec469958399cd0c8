"""Run benchmarks one after the other, and keep the JSON lines: `python -m benchmarks`.

Setup     Each benchmark runs alone in its own process, with the arguments in `suite.py`.
Run       python -m benchmarks --out results.jsonl [NAME ...]
Prints    Tables on a terminal, or else the JSON lines of the file. Progress goes to stderr.
"""

import json
import sys
from importlib import import_module
from pathlib import Path

from benchmarks.harness.command import Parser, print_table
from benchmarks.harness.output import warn_if_busy
from benchmarks.suite import BENCHMARKS, STANDARD, run_module


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(BENCHMARKS)}")
    cli.add_argument("--out", type=Path, default=Path("benchmarks.jsonl"))
    cli.add_argument("--quick", action="store_true", help="each at its smallest")
    args = cli.parse_args()
    if unknown := sorted(set(args.names) - set(BENCHMARKS)):
        cli.error(f"no such benchmark: {', '.join(unknown)}")
    warn_if_busy()
    names = args.names or STANDARD
    passed = True
    outputs = []
    with args.out.open("w", encoding="utf-8") as out, args.out.open(encoding="utf-8") as written:
        for number, name in enumerate(names, 1):
            arguments = "--quick" if args.quick else BENCHMARKS[name].full
            place = f"{number}/{len(names)}"
            passed &= run_module(name, *arguments.split(), out=out.fileno(), place=place)
            outputs.append((name, written.read()))
    for name, output in outputs:
        if not sys.stdout.isatty():
            sys.stdout.write(output)
        elif output:
            lines = [json.loads(line) for line in output.splitlines()]
            print_table(import_module(f"benchmarks.{name}"), lines)
    return int(not passed)


if __name__ == "__main__":
    sys.exit(main())
