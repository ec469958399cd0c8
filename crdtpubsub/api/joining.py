"""Joins and removals for the integrations, which wait for peers as `subscribe` does."""

# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from crdtpubsub.api.client import Client
from crdtpubsub.api.removal import RemovalCall
from crdtpubsub.api.scope_base import ScopeBase
from crdtpubsub.api.types import Address, Member
from crdtpubsub.api.waits import wait_for_members, wait_for_round, wait_until_seen
from crdtpubsub.crdt.delta import HIDDEN
from crdtpubsub.crdt.token import Token
from crdtpubsub.errors import NotSeenError
from crdtpubsub.names import NodeId, check_channel
from crdtpubsub.runtime.operations.consistency import HUNG_S
from crdtpubsub.system import monotonic

_INVITE_HIDDEN_S: Final = 0.05
"""The wait for a hidden node: enough for an invitation to leave."""


async def join_and_wait(
    client: Client, channel: str, *, queue: str = "", visible: bool = True
) -> None:
    """Join, and wait until the peers know this member. A cancelled call has joined."""
    runtime, rows = client._runtime, [(check_channel(channel), None if visible else HIDDEN)]
    awaited = runtime.memberships.subscribe(client._mailbox, rows, queue, listed=True)
    await wait_for_round(runtime, awaited)


def begin_join(client: Client, channel: str) -> None:
    """Join, and start the round trip that a later `join_and_wait` waits for."""
    rows = [(check_channel(channel), None)]
    client._runtime.memberships.subscribe(client._mailbox, rows, "", listed=True)


async def invite_and_wait(scope: ScopeBase, channel: str, address: Address) -> None:
    """Like `join_and_wait`, for a client of any node. Errors are those of `join`.

    Only the client's own node can make it a member, so the call waits for that until it is hidden.
    """
    runtime, patient_until = scope._runtime, monotonic() + _INVITE_HIDDEN_S

    def gives_up() -> bool:
        return monotonic() >= patient_until and not runtime.queries.is_visible(address.node)

    if address.node == scope.node.id:
        await scope.join(channel, address)
    else:
        invited = Member(check_channel(channel), address.client, address.node)
        limit_s = max(runtime.config.resume_s, HUNG_S)
        try:
            await scope._requester.invite(
                channel, invited, None, "", limit_s, gives_up=gives_up, renews=True, sync_s=HUNG_S
            )
        except NotSeenError:  # equal digests show that the client has left again, or has arrived
            await scope.converged(timeout=HUNG_S)
            if is_out_of_reach(scope, address.node):  # so its digest was not compared
                raise
    member = scope._scope_name, channel, address.node, address.client
    await _wait_unless_hung(scope, runtime.consistency.membership_token(*member))


async def wait_for_owner(scope: ScopeBase, node_id: NodeId, timeout_s: float) -> None:
    """In a new process, wait for a node that may be among those that have not answered yet."""
    runtime = scope._runtime
    await wait_for_members(
        runtime,
        scope._scope_name,
        timeout_s,
        lambda: (
            runtime.queries.is_linked(node_id) or runtime.queries.may_be_alive(node_id) is False
        ),
    )


def may_be_running(scope: ScopeBase, node_id: NodeId) -> bool:
    """Return False if a node has ended, or is unknown although all others have answered."""
    runtime = scope._runtime
    if (may_be_alive := runtime.queries.may_be_alive(node_id)) is None:
        return bool(runtime.missing(scope._scope_name) or runtime.queries.unresponsive())
    return may_be_alive


def is_out_of_reach(scope: ScopeBase, node_id: NodeId) -> bool:
    """Return whether a node may be running, although it is hidden or has no link to this one."""
    queries = scope._runtime.queries
    is_reached = queries.is_linked(node_id) and queries.is_visible(node_id)
    return not is_reached and may_be_running(scope, node_id)


def warn_of_unknown_members(scope: ScopeBase, channel: str) -> None:
    """Warn, as `del_channel` does, if a node was hidden before this one could learn its members."""
    scope._runtime.scopes.removals(scope._scope_name).warn_of_unknown_owners(channel)


async def remove_members(
    scope: ScopeBase, members: Iterable[tuple[str, Address]], *, learn_s: float = 0.0
) -> int:
    """Like `leave_many` in a full scope, but it finishes later if the node of a member hangs.

    `learn_s` limits the wait for a node whose members are not known yet.
    """
    removal = RemovalCall(scope._runtime, scope._scope_name, learn_s=learn_s)
    await removal.begin_members([(who.node, channel, who.client) for channel, who in members])
    return await _wait_for_owners(scope, removal)


async def remove_within(
    scope: ScopeBase, members: Iterable[tuple[str, Address]], timeout_s: float
) -> None:
    """Like `leave_many`, for known members. In a full scope it finishes later after `timeout_s`.

    No node counts as hung after that, so joins still wait for it.
    """
    if scope._member_wait.shard is not None:
        await scope.leave_many(members)
        return
    removal = RemovalCall(scope._runtime, scope._scope_name, learn_s=0)
    await removal.begin_members([(who.node, channel, who.client) for channel, who in members])
    await removal.wait(timeout_s)


async def remove_channel(scope: ScopeBase, channel: str) -> None:
    """Like `remove_members`, for `del_channel`."""
    removal = RemovalCall(scope._runtime, scope._scope_name, learn_s=0)
    await removal.begin_channel(channel)
    await _wait_for_owners(scope, removal)


async def _wait_for_owners(scope: ScopeBase, removal: RemovalCall) -> int:
    if removal.pending:
        hung = hung_peers(scope)
        removal.pending = {x: last for x, last in removal.pending.items() if x not in hung}
        await removal.wait(HUNG_S)
        skip_peers(scope, removal.pending, HUNG_S)
    return removal.count


async def wait_for_joins(scope: ScopeBase) -> None:
    """Wait as `join_and_wait` does, for all joins of this node so far."""
    runtime = scope._runtime
    await wait_for_round(runtime, runtime.consistency.round_of_all_joins(scope._scope_name))


async def wait_for_changes(scope: ScopeBase) -> None:
    """Wait until the peers that do not hang know all changes of this node."""
    runtime, name = scope._runtime, scope._scope_name
    token = runtime.consistency.token(name)
    await _wait_unless_hung(scope, Token(name, ()) if token is None else token)
    if token is None:
        # The changes did not fit into a token, so the peers have acknowledged an empty one that
        # followed them. That proves nothing if a frame was lost, so compare digests too.
        try:
            await scope.synced(timeout=HUNG_S)
        except (NotSeenError, TimeoutError) as error:
            runtime.consistency.warn_unconfirmed(str(error))


async def _wait_unless_hung(scope: ScopeBase, token: Token) -> None:
    runtime, began_at = scope._runtime, monotonic()
    while True:
        patience_s = runtime.consistency.patience_s()
        try:
            await wait_until_seen(
                runtime, token, timeout_s=patience_s, again_s=patience_s / 5, skip_hung=True
            )
        except NotSeenError as error:
            missing = {*map(NodeId, error.missing)} - {scope.node.id}
            skip_peers(scope, missing, waited_s := monotonic() - began_at)
            if waited_s < runtime.config.resume_s and missing - hung_peers(scope):
                continue
        return


def hung_peers(scope: ScopeBase) -> set[NodeId]:
    """Return the peers that joins do not wait for, until they answer."""
    return scope._runtime.consistency.hung()


def ask_hung_peers(scope: ScopeBase) -> None:
    """Send the hung peers a question, whose answer shows that they have recovered."""
    scope._runtime.consistency.ask_hung()


def skip_peers(scope: ScopeBase, node_ids: Collection[NodeId], waited_s: float) -> None:
    """Let joins skip these peers and the unanswered dials, if they were silent for that wait."""
    scope._runtime.consistency.skip(node_ids, waited_s)
