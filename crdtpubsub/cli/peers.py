"""`crdtpubsub peers`: list the nodes of the cluster."""

from __future__ import annotations

import argparse
from dataclasses import asdict

from crdtpubsub.cli.options import Subparsers
from crdtpubsub.cli.output import print_json, table
from crdtpubsub.cli.session import add_verb, joined, wait_for_peers


def add_parser(subparsers: Subparsers) -> None:
    add_verb(
        subparsers, "peers", _run,
        summary="list the nodes of the cluster, as a new node sees them",
        description="Join the cluster as a new node, and list all nodes that it meets. Exit 1: no "
        "other node answered.",
        examples="peers\npeers --seed tcp://10.0.0.5:7400 --secret-file key",
    )  # fmt: skip


async def _run(args: argparse.Namespace) -> int:
    async with joined(args, "peers") as node:
        await wait_for_peers(node, args)
        peers = node.peers()
    if args.json:
        for peer in peers:
            print_json(asdict(peer))
        return 0
    table(
        ("node", "node id", "endpoint", "state", "link"),
        [(p.name, p.node[:8], p.endpoint, p.state, "yes" if p.linked else "no") for p in peers],
    )
    return 0
