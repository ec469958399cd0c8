"""`crdtpubsub demo`: five node processes on this machine, through crashes and a network cut."""

import argparse
import asyncio
import io
import sys

from crdtpubsub.cli.options import Subparsers, verb_parser
lazy from crdtpubsub.cli.demo.narrator import JsonNarrator, StoryNarrator
lazy from crdtpubsub.cli.demo.process import DemoCluster
lazy from crdtpubsub.cli.demo.stage import NODES, PATIENCE_S
lazy from crdtpubsub.cli.demo.story import Story


def add_parser(subparsers: Subparsers) -> None:
    parser = verb_parser(
        subparsers,
        "demo",
        summary="run a short demo with five node processes on this machine",
        description="Start five node processes on loopback, and show what each of them reports. "
        "The nodes discover each other, join channels and publish messages. Then the demo kills "
        "and restarts a process, and partitions and heals the network. The exit code is 1 if a "
        "step did not end as expected.",
        examples="demo\ndemo --json",
    )
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object per step, and a summary"
    )
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run the demo; return 0 if every step ended as expected."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # some encodings lack the demo's tick mark
    return 0 if asyncio.run(_run_story(as_json=args.json)) else 1


async def _run_story(*, as_json: bool) -> bool:
    """Run the steps of the demo (`Story`) on five child processes; the narrator prints them."""
    narrator = JsonNarrator() if as_json else StoryNarrator(NODES)
    # Avoid the slow-callback warnings of `-X dev` on a busy machine.
    asyncio.get_running_loop().slow_callback_duration = PATIENCE_S
    cluster = DemoCluster()
    try:
        return await Story(cluster, narrator).tell()
    finally:
        await cluster.close()
