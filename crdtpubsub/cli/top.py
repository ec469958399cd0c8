"""`crdtpubsub top`: show nodes, channels, rates and lag, live."""

from __future__ import annotations

import argparse
import asyncio
import sys
from time import monotonic

from crdtpubsub import Node
from crdtpubsub.cli.options import Subparsers, number, whole
from crdtpubsub.cli.output import plain_table, print_json, printable
from crdtpubsub.cli.session import add_verb, joined, wait_for_peers

CHANNELS_SHOWN = 20
LAG_S = 2.0
"""Minimum wait for equal digests, which may take a round of gossip."""
CLEAR = "\x1b[H\x1b[2J"


def add_parser(subparsers: Subparsers) -> None:
    parser = add_verb(
        subparsers, "top", _run,
        summary="show nodes, channels, rates and lag, live",
        description="Show until Ctrl-C the nodes, the largest channels, the frames per second that "
        "this node receives, and the lag: the time until every live peer has confirmed that it "
        "has the same memberships as this node. Messages between other nodes do not pass through "
        "this node, and are not counted.",
        examples="top\ntop --every 0.5\ntop --count 1 --json",
    )  # fmt: skip
    parser.add_argument(
        "--every", type=number(0.1, 60), default=1.0, metavar="S",
        help="seconds between two updates, 0.1 to 60 (default: 1)",
    )  # fmt: skip
    parser.add_argument("--count", type=whole(1), metavar="N", help="stop after N updates")


async def _run(args: argparse.Namespace) -> int:
    every_s: float = args.every
    async with joined(args, "top") as node:
        await wait_for_peers(node, args, needed=False)
        frames, at, updates = node.stats().counters.get("frames", 0), monotonic(), 0
        while args.count is None or updates < args.count:
            await asyncio.sleep(every_s)
            lag_ms = await _lag_ms(node, max(every_s, LAG_S))
            now, seen = monotonic(), node.stats().counters.get("frames", 0)
            _show(_sample(node, (seen - frames) / (now - at), lag_ms), as_json=args.json)
            frames, at, updates = seen, now, updates + 1
    return 0


async def _lag_ms(node: Node, within_s: float) -> float | None:
    began_at = monotonic()
    try:
        await node.converged(timeout=within_s)
    except TimeoutError:
        return None
    return round((monotonic() - began_at) * 1000, 1)


def _sample(node: Node, frames_per_s: float, lag_ms: float | None) -> dict[str, object]:
    counts = {channel: node.count(channel) for channel in node.channels()}
    largest = sorted(counts, key=lambda channel: (-counts[channel], channel))[:CHANNELS_SHOWN]
    return {
        "nodes": [
            {"name": p.name, "node": p.node, "state": p.state, "linked": p.linked}
            for p in node.peers()
        ],
        "channels": len(counts),
        "memberships": sum(counts.values()),
        "largest": {channel: counts[channel] for channel in largest},
        "frames_per_s": round(frames_per_s, 1),
        "lag_ms": lag_ms,
    }


def _show(sample: dict[str, object], *, as_json: bool) -> None:
    if as_json:
        print_json(sample)
        return
    nodes, largest, lag = sample["nodes"], sample["largest"], sample["lag_ms"]
    assert isinstance(nodes, list)
    assert isinstance(largest, dict)
    lines = [
        f"{_plural(len(nodes), 'other node')}, {_plural(sample['channels'], 'channel')}, "
        f"{_plural(sample['memberships'], 'membership')}, {sample['frames_per_s']} frames/s, "
        + ("lag: timed out" if lag is None else f"lag {lag} ms"),
        "",
        *plain_table(
            ("node", "node id", "state", "link"),
            [
                [printable(n["name"]), n["node"][:8], n["state"], "yes" if n["linked"] else "no"]
                for n in nodes
            ],
        ),
        "",
        *plain_table(("channel", "members"), [[printable(c), str(n)] for c, n in largest.items()]),
    ]
    print((CLEAR if sys.stdout.isatty() else "") + "\n".join(lines), flush=True)


def _plural(number: object, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"
