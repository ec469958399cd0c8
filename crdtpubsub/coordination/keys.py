"""The member to which `publish` and `request` send a key.

This repeats their choice: rendezvous hashing picks one of the candidates for each key. The table
for that is cached until the channel's members change.
"""

from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from crdtpubsub import ConfigError, Member, Node, NoMembersError, Scope, SyncNode, SyncScope
from crdtpubsub._api.for_integrations import key_bytes
from crdtpubsub._util.rendezvous import TABLES_MAX, Rendezvous
from crdtpubsub.errors import short_repr
from crdtpubsub.names import check_group


class _KeyTable(NamedTuple):
    listed: tuple[Member, ...]  # `members` returns the same object until something changes
    candidates: list[Member]
    rendezvous: Rendezvous


_TABLES: Final[WeakKeyDictionary[object, dict[tuple[str, str], _KeyTable]]] = WeakKeyDictionary()
"""By node or scope, and then by channel and queue group."""


def owner(
    node: Node | Scope | SyncNode | SyncScope,
    channel: str,
    key: str | bytes | int,
    *,
    queue: str | None = None,
) -> Member:
    """Return the member of `channel` that owns `key`: `publish` and `request` send that key to it.

    All nodes that list the same members return the same one. Ownership is not exclusive: nodes can
    list different members, for example during a partition.

    Once a member is in a queue group, only members of groups own keys. An invisible member owns
    keys only if its whole group is invisible. An owner keeps its keys while its node is slow or
    reconnects, and loses them when it leaves, drains or is hidden. If all members are hidden,
    `publish` holds the messages for those that reconnect.

    Like `members`, this reads the local list. In a sharded scope, call `wait_for` or `watch` first.

    Args:
        node: a node or a scope, asyncio or blocking.
        channel: the channel.
        key: the key, as for `Node.publish`.
        queue: return the owner in this queue group. None: the member that `request` asks. In a
            channel with several groups, that is the owner in one of them.

    Raises:
        NoMembersError: the channel, or the queue group, has no listed member on a reachable node.
        ConfigError, InvalidNameError: an argument is not valid, or a sharded scope does not follow
            the channel.
        ClosedError, ForkedError: the node or the scope is not running in this process.
    """
    unchecked: object = node
    if not isinstance(unchecked, (Node, Scope, SyncNode, SyncScope)):
        raise ConfigError(
            f"node must be a Node, Scope, SyncNode or SyncScope, got {short_repr(node)}"
        )
    encoded = key_bytes(key)
    listed = node.members(channel)
    group = "" if queue is None else check_group(queue)
    tables = _TABLES.setdefault(node, {})
    table = tables.get((channel, group))
    if table is None or table.listed is not listed:
        if table is None and len(tables) >= TABLES_MAX:
            tables.clear()
        table = tables[channel, group] = _table_of(listed, group)
    index = table.rendezvous.owner(encoded)
    if index is None:
        where = f"queue group {group!r} of {channel!r}" if group else repr(channel)
        raise NoMembersError(f"{where} has no member on a reachable node")
    return table.candidates[index]


def _table_of(listed: tuple[Member, ...], group: str) -> _KeyTable:
    if group:
        candidates = [member for member in listed if member.group == group]
    else:  # as `request` does, prefer the members of queue groups, if there are any
        candidates = [member for member in listed if member.group] or [*listed]
    candidates.sort(key=lambda member: (member.id, member.node))
    return _KeyTable(listed, candidates, Rendezvous([(x.id, x.node) for x in candidates]))
