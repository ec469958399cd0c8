"""What integrations and commands need from a node that has just started, beyond the public API.

Such a node must not wait long for a process that is silent, or for the members of a large cluster.
Its messages must arrive nevertheless. So the waits here follow the node's own table of doubts
(docs/dev/startup.md), and the sending functions do not wait for the members of new nodes.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial

from crdtpubsub._api.addressing import direct
from crdtpubsub._api.for_integrations.access import (
    learn_members,
    name_of,
    runtime_of,
    sending_of,
    with_round_trips,
)
from crdtpubsub._api.scope_base import ScopeBase
from crdtpubsub._api.suspending import run_steps, wait_for_members, wait_for_nodes
from crdtpubsub._api.types import Address
from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.trips import START_TRIPS, TRANSFER_TRIPS
from crdtpubsub._protocol.waits.digests import LAST_CHANCE_S, CatchUp
from crdtpubsub._protocol.waits.members import ALL_MEMBERS, GROUPS, MemberWait
from crdtpubsub._protocol.wire.payload import check_headers
from crdtpubsub._runtime.operations.publisher import wait_until_ready
from crdtpubsub._runtime.operations.requests import Outcome
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ConfigError, DrainError, QueueFullError, short_repr
from crdtpubsub.names import NodeId, check_channel


def check_node(node: object, types: tuple[type, ...], options: Collection[str] = ()) -> None:
    """Check the argument `node` of an integration. It cannot be combined with node `options`."""
    if node is not None:
        check_node_type(node, types)
        if options:
            raise ConfigError(f"node cannot be combined with node options, got {[*options]}")


def check_node_type(node: object, types: tuple[type, ...], advice: str = "") -> None:
    """Raise `ConfigError`, with the `advice` if there is one, unless `node` has one of `types`."""
    if not isinstance(node, types):
        expected = " or a ".join([kind.__name__ for kind in types])
        problem = f"node must be a {expected}, got {short_repr(node)}"
        raise ConfigError(f"{problem}; {advice}" if advice else problem)


def _is_any_node_awaited(scope: ScopeBase) -> bool:
    runtime = runtime_of(scope)
    name = name_of(scope)
    return runtime.is_learning(name) and bool(runtime.lookups.unknown(name).awaited)


def answers_due_within_s(scope: ScopeBase) -> float:
    """Return for how long a call should wait for a node that may only be paused."""
    if not _is_any_node_awaited(scope):
        return 0.0
    return with_round_trips(scope, runtime_of(scope).lookups.patience_s, START_TRIPS)


def awaited_dials(scope: ScopeBase) -> list[str]:
    """Return the endpoints that have not answered, as long as any node is awaited."""
    return (
        sorted(runtime_of(scope).lookups.unanswered_dials()) if _is_any_node_awaited(scope) else []
    )


async def wait_for_links(scope: ScopeBase) -> None:
    """Wait until the dialled nodes have answered or are silent, but not for their members."""
    await learn_members(scope, lambda: not runtime_of(scope).lookups.unanswered_dials())


async def limit_after_links(scope: ScopeBase, limit_s: float) -> float:
    """Like `wait_for_links`, as the first part of a wait of `limit_s`; return what is left of it.

    The nodes that have answered get time for their first answers, however long the dials took.
    """
    began_at = monotonic()
    await wait_for_links(scope)
    left_s = max(began_at + limit_s - monotonic(), LAST_CHANCE_S)
    return with_round_trips(scope, left_s, TRANSFER_TRIPS)


async def load_members(scope: ScopeBase) -> None:
    """Wait for the members of the nodes that have answered, however many those are."""
    limit_s = runtime_of(scope).config.resume_s
    await wait_until_known(scope, limit_s, lambda: not is_loading_members(scope))


async def wait_until_known(
    scope: ScopeBase, timeout_s: float, enough: Callable[[], object] | None = None
) -> list[str]:
    """Wait for the members of the awaited nodes, or for `enough`; return those still awaited."""
    return await wait_for_members(runtime_of(scope), name_of(scope), timeout_s, enough)


async def wait_for_all_members(scope: ScopeBase) -> None:
    """Like `wait_until_known`, but also wait for the nodes that have stopped answering."""
    runtime = runtime_of(scope)
    timeout_s = await limit_after_links(scope, runtime.lookups.patience_s)
    wait = MemberWait(runtime.dispatcher, ALL_MEMBERS, name_of(scope))
    await wait_for_nodes(runtime, wait, timeout_s)


def is_loading_members(scope: ScopeBase) -> bool:
    """Return whether a node has answered, but its members have not arrived yet."""
    if not runtime_of(scope).is_learning(name_of(scope)):  # all members are known
        return False
    lookups = runtime_of(scope).lookups
    unanswered = lookups.unanswered_dials()
    awaited = lookups.unknown(name_of(scope)).awaited
    return any(node not in unanswered for node in awaited)


async def catch_up(scope: ScopeBase, timeout_s: float) -> bool:
    """Wait until this node has the members that its connected peers know; False on timeout.

    Unlike `Node.met`, this does not wait for nodes that were dialled and have not answered.
    """
    wait = CatchUp(runtime_of(scope).dispatcher)
    await run_steps(runtime_of(scope), wait.steps(monotonic() + timeout_s))
    return not wait.differing  # the peers whose members have not arrived


def knows_groups(scope: ScopeBase, channel: str) -> bool:
    """Return whether no node is about to report further queue groups of this channel."""
    return not runtime_of(scope).lookups.unknown(name_of(scope), channel, GROUPS.need).awaited


async def has_receivers(scope: ScopeBase, channel: str) -> bool:
    """Wait for a receiver; return False only if none is known and no node is still awaited."""
    found = partial(runtime_of(scope).lookups.has_receivers, name_of(scope), channel)
    await learn_members(scope, found)
    return _is_any_node_awaited(scope) or found()


async def finds_peers(scope: ScopeBase) -> bool:
    """Wait for a peer; return False only if there is none and no node is still awaited."""
    has_peers = runtime_of(scope).lookups.has_peers
    if has_peers():
        return True
    await learn_members(scope, has_peers)
    return _is_any_node_awaited(scope) or has_peers()


async def confirm_or_hold(
    scope: ScopeBase, to: Address, data: object, limit_s: float, *, wait_s: float
) -> Outcome | None:
    """Send a message to one client, and return the outcome that its node confirms.

        the client's node               result
        answers, or cannot be reached   the outcome, which may be a refusal
        is silent for `wait_s`          None; it gets the message later
        has no link, but may get one    `UNKNOWN`; the message is held for up to `limit_s`

    The message is always queued before the call suspends, so concurrent calls keep their order.
    """
    sending = sending_of(scope)
    runtime = sending.runtime
    payload = sending.pack(data)
    message = direct(to, sending.scope, payload, {})
    ticket = runtime.publisher.confirm(message, limit_s, wait_s)
    if not ticket.ready:
        await wait_until_ready(ticket)
    elif ticket.owners.get(to.node) is Outcome.REFUSED_NO_LINK and _may_get_link(scope, to.node):
        # The confirmed message was refused, so nothing is queued and this is no duplicate. Send the
        # data without confirmation, because such a message is held until the node has a link.
        await scope.send(to, data, max_age_s=limit_s)
        return Outcome.UNKNOWN
    else:  # the outcome was known at once
        await sending.pace(payload)
    return None if ticket.overdue else ticket.owners[to.node]


def _may_get_link(scope: ScopeBase, node_id: NodeId) -> bool:
    """Return whether messages are held for a node, or it may be one that has yet to answer."""
    lookups = runtime_of(scope).lookups
    return lookups.is_held(node_id) or bool(lookups.unknown(name_of(scope)).awaited)


async def confirmed(
    scope: ScopeBase, channel: str, data: object, confirm_s: float, headers: Mapping[str, str]
) -> Receipt:
    """Like `publish` with `confirm`, but without waiting for the members of new nodes.

    Each node looks up its own clients instead, and answers with their number.
    """
    sending = sending_of(scope)
    payload = sending.pack(data)
    message = sending.outgoing(check_channel(channel), payload, check_headers(headers))
    return await sending.confirm_now(message, confirm_s)


async def confirmed_or_silent(
    scope: ScopeBase,
    channel: str,
    data: object,
    confirm_s: float,
    max_age_s: float | None,
    *,
    wait_s: float,
    queue: str | None = None,
) -> Receipt | set[NodeId]:
    """Like `confirmed`, but after `wait_s` return the silent nodes. They get the message later."""
    sending = sending_of(scope)
    runtime = sending.runtime
    payload = sending.pack(data)
    message = sending.outgoing(
        check_channel(channel), payload, {}, max_age_s=max_age_s, queue=queue
    )
    limit_s = min(confirm_s, max_age_s) if max_age_s else confirm_s
    ticket = runtime.publisher.confirm(message, limit_s, wait_s)
    if ticket.ready:
        await sending.pace(payload)
    else:
        await wait_until_ready(ticket)
    if ticket.overdue:
        return set(ticket.in_doubt())
    return ticket.receipt(runtime.lookups.names_of)


async def publish_and_flush(
    scope: ScopeBase,
    channel: str,
    data: object,
    timeout_s: float,
    headers: dict[str, str] | None = None,
) -> Receipt:
    """Publish a message, and wait until the peers have acknowledged it, as `flush` does.

    The plain way is `publish` and then `flush`. A shortcut costs a third less: it sends one
    confirmed message, and waits for the confirmations. It applies if all nodes and their queue
    groups are known, no reader lags, and this thread may wait, which the I/O thread and a reentrant
    call may not.

    `timeout_s` is the limit on one host. It begins after the wait for a reader that lags.
    """
    sending = sending_of(scope)
    runtime = sending.runtime
    unknown = runtime.lookups.unknown(name_of(scope), channel, GROUPS.need)
    may_miss_nodes = unknown.awaited_or_overdue or runtime.lookups.is_discovering()
    if not (may_miss_nodes or runtime.publisher.may_lack_credit() or runtime.status.cannot_wait()):
        payload = sending.pack(data)
        message = sending.outgoing(channel, payload, headers or {})
        wait_s = with_round_trips(scope, timeout_s, TRANSFER_TRIPS)
        kept_s = max(wait_s, runtime.config.resume_s)  # as long as a plain message is kept
        with suppress(QueueFullError):  # nothing was sent, so take the plain way
            ticket = runtime.publisher.confirm(message, kept_s, wait_s)
            await wait_until_ready(ticket)
            silent = ticket.in_doubt()
            if silent:
                named = zip(silent, runtime.lookups.names_of(silent), strict=True)
                missing = {str(node_id): (name, 1) for node_id, name in named}  # 1 message each
                waited_s = monotonic() - ticket.since
                raise DrainError(publications=missing, waited_s=waited_s, closed=False)
            return ticket.receipt(runtime.lookups.names_of)
    receipt = await scope.publish(channel, data, headers=headers)
    await scope.node.flush(timeout=await limit_after_links(scope, timeout_s))
    return receipt
