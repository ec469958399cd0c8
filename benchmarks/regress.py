"""Did anything get slower? Ratios to bare ZeroMQ in the same run, in a file for each release.

Setup     Smaller cases of the questions that `benchmarks.peers` runs.
Measures  The ratio for each figure: the median of the repeats, with their range as the noise.
Excludes  Absolute figures, which depend on the machine.
Compares  crdtpubsub with the baseline; with --compare, two files.
Run       python -m benchmarks.regress --out benchmarks/releases/VERSION.json
          python -m benchmarks.regress --compare OLD.json NEW.json
Prints    One line per figure. With --compare: regressions beyond noise, and exit code 1 if any.
"""

import json
import sys
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import ROOT, emit, facts, print_text
from benchmarks.harness.progress import steps
from benchmarks.harness.question import Numbers
from benchmarks.join_visible import join_seen
from benchmarks.joins_bulk import memberships
from benchmarks.members import members_read
from benchmarks.publish_latency import latency
from benchmarks.publish_throughput import throughput

_PROJECT: Final = ROOT / "pyproject.toml"
VERSION: Final[str] = tomllib.loads(_PROJECT.read_text(encoding="utf-8"))["project"]["version"]

MARGIN: Final = 0.10
"""The difference between two runs of one commit under good conditions."""

FIGURES: Final[dict[str, tuple[Any, tuple[Any, ...], str, str, str]]] = {
    "throughput 1->1 100 B": (throughput, (1, 100), "bare-batched", "per_s", "higher"),
    "throughput 1->4 100 B": (throughput, (4, 100), "bare-batched", "per_s", "higher"),
    "throughput 1->1 4 KiB": (throughput, (1, 4096), "bare-batched", "per_s", "higher"),
    "latency p50": (latency, (1000.0, 100, 1000), "bare", "p50_us", "lower"),
    "join seen p50": (join_seen, (50, 0.012), "bare", "join_p50_us", "lower"),
    "20,000 joins seen": (memberships, (1, 20_000), "bare", "seconds", "lower"),
    "members() of 1,000": (members_read, (0.4,), "bare", "thousand_per_s", "higher"),
}
"""For each figure: the measurement, its baseline, its key, and which direction is better."""


def figure(ratios: Sequence[float], better: str) -> dict[str, Any]:
    """The ratio of a figure over the repeats."""
    return {
        "ratio": round(median(ratios), 4),
        "low": round(min(ratios), 4),
        "high": round(max(ratios), 4),
        "better": better,
    }


def measured(repeat: int) -> dict[str, Any]:
    """Measure every figure, alternating between crdtpubsub and the baseline."""
    figures: dict[str, Any] = {}
    lost = 0.0
    for name in steps(FIGURES):
        ask, args, floor, key, better = FIGURES[name]
        ratios = []
        for _ in steps(range(repeat), "run"):
            ours: Numbers = ask("ours", *args)
            beside: Numbers = ask(floor, *args)
            lost += ours.get("lost") or 0
            ratios.append(float(ours[key] or 0) / float(beside[key] or 1))
        figures[name] = figure(ratios, better)
        ratio = figures[name]["ratio"]
        if sys.stdout.isatty():
            emit("regress", name, ours_to_baseline_ratio=ratio, baseline=floor, better=better)
        else:
            print_text(f"{name}: {ratio} of {floor}, {better} is better", sys.stdout)
    return {"version": VERSION, "lost": lost, "figures": figures, "facts": facts()}


def worse(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Describe each figure that got worse by more than 10 % plus the noise of both runs.

    Noise is the distance of the median from its own farther end: one bad repeat of three
    makes a figure say little, and it is then asked again rather than believed.
    """
    regressions = []
    for name, before in old["figures"].items():
        after = new["figures"].get(name)
        if after is None:
            regressions.append(f"{name}: not measured any more")
            continue
        change = after["ratio"] / before["ratio"] - 1
        if before["better"] == "higher":
            change = -change
        noise = max(MARGIN, _noise(before) + _noise(after))
        if change > noise:
            regressions.append(
                f"{name}: {before['ratio']} became {after['ratio']}, "
                f"{change:.0%} worse where {noise:.0%} is noise"
            )
    if new["lost"]:
        regressions.append(f"messages lost: {new['lost']:.0f}")
    return regressions


def _noise(of: Mapping[str, Any]) -> float:
    return float(max(of["high"] - of["ratio"], of["ratio"] - of["low"]) / of["ratio"])


def main() -> int:
    cli = Parser(__name__)
    cli.add_argument("--compare", nargs=2, type=Path, metavar=("OLD", "NEW"))
    cli.add_argument("--out", type=Path, help=f"benchmarks/releases/{VERSION}.json")
    cli.add_argument("--repeat", type=int, help="3 by default")
    cli.add_argument("--quick", action="store_true", help="one repeat, and no file without --out")
    args = cli.parse_args()
    if args.compare:
        old, new = (json.loads(path.read_text(encoding="utf-8")) for path in args.compare)
        found = worse(old, new)
        for line in found or ["nothing got worse beyond noise"]:
            print(line)
        return int(bool(found))
    out: Path = args.out or Path(f"benchmarks/releases/{VERSION}.json")
    release = measured(args.repeat or (1 if args.quick else 3))
    if args.quick and not args.out:
        return 0
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps(release, indent=1) + "\n", encoding="utf-8")
    print_text(f"written to {out}", sys.stdout)
    return 0


if __name__ == "__main__":
    run_command(main)
