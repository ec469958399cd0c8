"""How a command waits for other nodes, within `--timeout`."""

import argparse
import asyncio
from collections.abc import Callable
from typing import Final

from crdtpubsub import ConfigError, Node
from crdtpubsub._api.for_integrations import runtime_of, with_round_trips
from crdtpubsub._protocol.trips import START_TRIPS
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub._util.system import monotonic
from crdtpubsub.cli.cluster_options import TIMEOUT_S
from crdtpubsub.cli.output import notify
from crdtpubsub.cli.peer_warnings import (
    RUN_DOCTOR,
    warn_if_alone,
)
from crdtpubsub.cli.session import Session

POLL_S: Final = 0.005


def patience_s(args: argparse.Namespace, node: Node | None = None) -> float:
    """Return `--timeout`, or its default, which grows with the distance of the node's peers.

    The first link shows that distance, so compute a deadline after `wait_for_link`.
    """
    if args.timeout is not None:
        return float(args.timeout)
    return TIMEOUT_S if node is None else round(with_round_trips(node, TIMEOUT_S, START_TRIPS), 1)


async def wait_for_peers(node: Node, session: Session, *, needed: bool = True) -> float:
    """Wait until the node has met the others and received their memberships.

    Returns:
        The seconds that are left of `--timeout`.

    Raises:
        TimeoutError: no other node answered, and `needed` is true. Otherwise that is printed.
    """
    args = session.args
    try:
        until = await wait_for_link(node, args)
    except TimeoutError:
        if needed:
            raise
        warn_if_alone(node, session, patience_s(args))
        return 0.0
    try:
        await node.met(0, timeout=round(max(0.0, until - monotonic()), 1))
    except TimeoutError as error:
        notify(f"the result may be incomplete: {error}")
    except ConfigError:  # an operator needs the commands most during a failed upgrade
        notify("the result lacks the nodes of another wire version")
    return max(0.0, until - monotonic())


async def wait_for_link(node: Node, args: argparse.Namespace) -> float:
    """Wait for the first connection to another node; return when `--timeout` ends, from this call.

    Raises:
        TimeoutError: no other node answered within `--timeout`.
    """
    began_at = monotonic()
    await wait_until(
        runtime_of(node).bell,
        lambda: any(peer.linked for peer in node.peers()),
        timeout_s=patience_s(args),
        timeout_message=lambda: (
            f"no other node answered within {patience_s(args):g} s; {RUN_DOCTOR}"
        ),
    )
    return began_at + patience_s(args, node)


async def poll(holds: Callable[[], object], until: float) -> bool:
    """Wait until `holds()` is true; return False if the time `until` comes first."""
    while not holds():
        if monotonic() >= until:
            return False
        await asyncio.sleep(POLL_S)
    return True
