"""Fuzz the decoder, a node and `ChannelMap`: `python -m tests.fuzz --decoder 10000000 --seed 1`.

Inputs come in blocks, each with its own seed. A block that fails prints the command that runs
it again, and nothing else does: a seed and a block number are one history.
"""

import argparse
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable

from tests.fuzz import corpus, decoder, digest, handler, jobs, stored

Run = Callable[[int, int, int, int], Counter[str]]


def main(arguments: list[str]) -> int:
    """Run the selected fuzzers; return 0 if all checks passed."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--decoder", type=int, default=0, help="inputs for the decoder")
    parser.add_argument("--handler", type=int, default=0, help="inputs for the whole node")
    parser.add_argument("--jobs", type=int, default=0, help="records about jobs for the whole node")
    parser.add_argument("--stored", type=int, default=0, help="inputs for ChannelMap.merge")
    parser.add_argument("--digest", type=int, default=0, help="inputs for ChannelMap.delta_for")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--block", type=int, default=0, help="the first block")
    parser.add_argument("--examples", type=int, default=corpus.EXAMPLES, help="of each record kind")
    asked = parser.parse_args(arguments)
    if asked.decoder + asked.handler + asked.jobs + asked.stored + asked.digest < 1:
        parser.error(
            "say how many inputs: N for --decoder, --handler, --jobs, --stored or --digest"
        )
    held = True
    for name, run, size, inputs in (
        ("decoder", decoder.run, decoder.BLOCK, asked.decoder),
        ("handler", handler.run, handler.BLOCK, asked.handler),
        ("jobs", jobs.run, jobs.BLOCK, asked.jobs),
        ("stored", stored.run, stored.BLOCK, asked.stored),
        ("digest", digest.run, digest.BLOCK, asked.digest),
    ):
        held = _blocks(name, run, size, inputs, asked) and held
    return 0 if held else 1


def _blocks(name: str, run: Run, size: int, inputs: int, asked: argparse.Namespace) -> bool:
    totals: Counter[str] = Counter()
    started_s = time.monotonic()
    done, block = 0, asked.block
    while done < inputs:
        now = min(size, inputs - done)
        try:
            totals += run(asked.seed, block, now, asked.examples)
        except Exception:  # noqa: BLE001 - whatever it is, it is what was looked for
            traceback.print_exc()
            history = f"--seed {asked.seed} --block {block} --examples {asked.examples}"
            print(f"again: python -m tests.fuzz --{name} {now} {history}")
            return False
        done += now
        block += 1
    if done:
        took_s = time.monotonic() - started_s
        print(f"{name}: {done:,} inputs held in {took_s:.0f} s ({done / took_s:,.0f}/s)")
        for what, number in totals.most_common():
            print(f"    {number:>12,}  {what}")
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
