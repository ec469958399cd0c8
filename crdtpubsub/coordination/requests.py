"""Scatter-gather: one request to every member of a channel."""

from collections.abc import AsyncGenerator, Coroutine, Generator, Mapping
from typing import Any, overload

from crdtpubsub import Client, Member, Message, Node, Scope, SyncClient, SyncNode, SyncScope
from crdtpubsub._api.for_integrations import Scatter
from crdtpubsub._util.concurrency.threads import run


@overload
def request_all(
    node: Node | Scope,
    channel: str,
    data: object,
    *,
    timeout: float,
    headers: Mapping[str, str] | None = None,
    exclude: Client | Member | None = None,
) -> Coroutine[Any, Any, dict[Member, Message | Exception]]: ...
@overload
def request_all(
    node: SyncNode | SyncScope,
    channel: str,
    data: object,
    *,
    timeout: float,
    headers: Mapping[str, str] | None = None,
    exclude: SyncClient | Member | None = None,
) -> dict[Member, Message | Exception]: ...
def request_all(
    node: Node | Scope | SyncNode | SyncScope,
    channel: str,
    data: object,
    *,
    timeout: float,
    headers: Mapping[str, str] | None = None,
    exclude: Client | SyncClient | Member | None = None,
) -> object:
    """Send a request to every member of `channel`, and return the reply or the error of each.

    `await` the call, or pass a `SyncNode` or `SyncScope` to block. It returns as soon as all
    members have answered or are known to be gone. It asks every member that `members` lists at the
    start, including local members and all members of a queue group. A member whose node hangs or is
    cut off is not asked once it is hidden; for `Config.resume_s`, its result is `UnreachableError`.

    A node that has just started and a sharded scope first wait for the lists of members, for up to
    half of `timeout`. If a list is missing then, the result has one more entry: a `Member` whose
    `id` and `node` are '', with a `TimeoutError` that names the unresponsive nodes.

    At most 2,048 requests per node are unanswered at a time, and 8,192 in total.

    Args:
        node: a node or a scope.
        channel: the channel whose members are asked.
        data: the request, as for `Node.publish`.
        timeout: seconds for the whole call, greater than 0. Unread requests then expire.
        headers: a dict of str to str to send with the request, as for `Node.publish`.
        exclude: a member that is not asked, usually the client that asks.

    Returns:
        A dict in the order of `members`. The value for a member is its reply, or the error that
        `Node.request` would raise: `RemoteError`, `UnreachableError`, `TimeoutError`, or
        `ClosedError` if this node was closed meanwhile.

    Raises:
        NoMembersError: the channel has no visible or recently hidden member, except for `exclude`.
        TimeoutError: no member is known, and some nodes have not sent their lists.
        ConfigError, InvalidNameError, PayloadError, PayloadTooLargeError: an argument is not valid.
        ClosedError, ForkedError: the node or the scope is not running in this process.

    After these errors nothing was sent. If cancelled or interrupted, members may still carry out
    the request; their replies are dropped.
    """
    scatter = Scatter(node, channel, data, timeout, headers, exclude)
    return run(scatter.gather()) if scatter.is_blocking else scatter.gather()


@overload
def request_each(
    node: Node | Scope,
    channel: str,
    data: object,
    *,
    timeout: float,
    headers: Mapping[str, str] | None = None,
    exclude: Client | Member | None = None,
) -> AsyncGenerator[tuple[Member, Message | Exception]]: ...
@overload
def request_each(
    node: SyncNode | SyncScope,
    channel: str,
    data: object,
    *,
    timeout: float,
    headers: Mapping[str, str] | None = None,
    exclude: SyncClient | Member | None = None,
) -> Generator[tuple[Member, Message | Exception]]: ...
def request_each(
    node: Node | Scope | SyncNode | SyncScope,
    channel: str,
    data: object,
    *,
    timeout: float,
    headers: Mapping[str, str] | None = None,
    exclude: Client | SyncClient | Member | None = None,
) -> object:
    """Ask every member as `request_all` does, and yield `(member, result)` as the results arrive.

    Use `async for`, or `for` with a `SyncNode` or `SyncScope`. The first iteration sends the
    requests and starts the timeout. The generator may be left early: once it is closed, cancelled
    or no longer referenced, the remaining replies are dropped.

    Args:
        node: a node or a scope.
        channel: the channel whose members are asked.
        data: the request, as for `Node.publish`.
        timeout: seconds for all members to answer, greater than 0. Unread requests then expire.
        headers: a dict of str to str to send with the request, as for `Node.publish`.
        exclude: a member that is not asked, usually the client that asks.

    Raises:
        CrdtPubSubError, TimeoutError: as for `request_all`, at the latest in the first iteration.
    """
    scatter = Scatter(node, channel, data, timeout, headers, exclude)
    return scatter.each_blocking() if scatter.is_blocking else scatter.each()
