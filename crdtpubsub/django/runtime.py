"""What the layer needs from a node beyond its public API.

A new node must not wait for a process that hangs, or for the members of a large cluster, and its
messages must arrive nevertheless.
"""

# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Callable

from crdtpubsub import Address, NodeId, Receipt, Scope
from crdtpubsub.api.addressing import addressed
from crdtpubsub.api.waits import wait_for_members, wait_for_outcome
from crdtpubsub.names import check_channel


async def wait_for_links(scope: Scope, timeout_s: float) -> list[str]:
    """Wait until the dialled nodes have answered; return the endpoints that have not."""
    dials = scope._runtime.unanswered_dials
    awaited = await wait_until_known(scope, timeout_s, lambda: not dials())
    return sorted(dials()) if awaited else []


async def wait_until_known(
    scope: Scope, timeout_s: float, enough: Callable[[], object]
) -> list[str]:
    """Wait for the members of all nodes, or for `enough`; return the nodes that are missing."""
    return await wait_for_members(scope._runtime, scope.name, timeout_s, enough)


def is_loading_members(scope: Scope) -> bool:
    """Return whether a node has answered, but its members have not arrived yet."""
    awaited = scope._runtime.awaited(scope.name)
    return bool(awaited) and not scope._runtime.unanswered_dials().issuperset(awaited)


def can_hold(scope: Scope, node: NodeId) -> bool:
    """Return whether an unconfirmed message would be kept for a node that is not listed."""
    runtime = scope._runtime
    return runtime.core.engine.cluster.is_held(node) or bool(runtime.awaited(scope.name))


async def confirmed(
    scope: Scope, to: str | Address, data: bytes, confirm_s: float, max_age_s: float | None = None
) -> Receipt:
    """Like `publish` or `send` with `confirm`, but queue the message before any wait.

    Those first wait for the members of new nodes, and send nothing if they are cancelled then.
    """
    runtime = scope._runtime
    payload = scope._packers.packer.pack(data, scope._payload_max)
    channel = check_channel(to) if isinstance(to, str) else ""
    message = scope._outgoing(channel, payload, None, None, max_age_s)
    if isinstance(to, Address):
        message = addressed(to, message)
    ticket = runtime.confirmations.send(message, min(confirm_s, max_age_s or confirm_s))
    if ticket.open:
        await wait_for_outcome(ticket)
    return ticket.receipt(runtime.queries.names_of)
