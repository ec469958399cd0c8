"""Waits for the state of a node, without polling."""

from collections.abc import Callable

from crdtpubsub import Node
from crdtpubsub._util.concurrency.conditions import wait_until


async def linked(node: Node, peers: int, timeout_s: float = 60.0) -> None:
    """Wait until `node` has links to that many live peers."""
    await wait_until(
        node._runtime.bell,  # noqa: SLF001  (fifty nodes that poll leave no core to meet on)
        lambda: sum(peer.linked and peer.state == "alive" for peer in node.peers()) >= peers,
        timeout_s=timeout_s,
        timeout_message=lambda: f"linked with {len(node.peers())} peers at most, and not {peers}",
    )


async def counted(node: Node, channel: str, holds: Callable[[int], bool], timeout_s: float) -> None:
    """Wait until the channel satisfies `holds`, checking after each change.

    As `Node.wait_for`, which knows no "at most" and returns the members: a hundred thousand
    objects that would be measured along.
    """
    await wait_until(
        node._runtime.bell,  # noqa: SLF001
        lambda: holds(node.count(channel)),
        timeout_s=timeout_s,
        timeout_message=lambda: f"{channel!r} has {node.count(channel)} members",
    )


async def listed(node: Node, channel: str, clients: set[str], timeout_s: float) -> None:
    """Wait until the members of the channel are exactly these clients."""
    await wait_until(
        node._runtime.bell,  # noqa: SLF001
        lambda: (
            node.count(channel) == len(clients)
            and {member.id for member in node.members(channel)} == clients
        ),
        timeout_s=timeout_s,
        timeout_message=lambda: f"{channel!r} does not have the {len(clients)} expected members",
    )
