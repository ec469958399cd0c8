"""Run benchmarks one after the other, and keep the JSON lines: `python -m benchmarks`.

Setup     Each benchmark runs alone in its own process, with the arguments in `suite.py`.
Run       python -m benchmarks --out results.jsonl [NAME ...]
Prints    The JSON lines, also to the file. Progress and failures go to stderr.
"""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.harness.output import parser, warn_if_busy
from benchmarks.suite import BENCHMARKS, STANDARD, run_benchmarks


def main() -> int:
    cli = parser(__doc__)
    cli.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(BENCHMARKS)}")
    cli.add_argument("--out", type=Path, default=Path("benchmarks.jsonl"))
    cli.add_argument("--quick", action="store_true", help="each at its smallest")
    args = cli.parse_args()
    if unknown := sorted(set(args.names) - set(BENCHMARKS)):
        cli.error(f"no such benchmark: {', '.join(unknown)}")
    warn_if_busy()
    passed = run_benchmarks(args.names or STANDARD, args.out, quick=args.quick)
    sys.stdout.write(args.out.read_text(encoding="utf-8"))
    return int(not passed)


if __name__ == "__main__":
    sys.exit(main())
