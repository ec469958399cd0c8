"""The argument and the result of `Engine.unknown`, which names the nodes that a call may wait for.

A node lacks information just after it has started or opened a scope. A sharded node also lacks the
members of a channel until it *follows* that channel: it asks each *owner*, a peer that may have
members there, for its list. A call passes its `Need`, and gets the nodes that have yet to meet it.
"""

from collections.abc import Container
from enum import Flag, auto
from typing import NamedTuple


class Need(Flag):
    """What a call needs to know. `LIST` and `OWNERS` have no effect unless the scope is sharded."""

    NODES = 0
    """Only which nodes the cluster has, as for `synced`. Every other need includes this one."""

    MEMBERS = auto()
    """The members that each peer sends when it meets this node, as for a join with `replace=True`.
    A sharded peer sends a sharded node only the marks of its channels."""

    GROUPS = auto()
    """The queue groups of one channel, as for a confirmed message to that channel."""

    LIST = auto()
    """A first complete list of one channel's members, as for `watch`. Once all owners have
    answered, the call does not wait for a peer that becomes an owner later."""

    OWNERS = auto()
    """Like `LIST`, but the call also waits for such a later owner. `request_all` needs this, since
    it must reach every member."""


class Unknown(NamedTuple):
    """The nodes that have yet to meet a need, by how soon they may answer.

    Each string is the id of a peer, or the endpoint of a node that has never answered.
    """

    awaited: list[str]  # nodes that are about to answer, so calls wait for them
    overdue: list[str]  # nodes that probably run, but may take long; only some calls wait for them
    hidden: list[str]  # peers that may have ended; messages are held for them

    def without(self, ignored: Container[str]) -> Unknown:
        awaited = [node for node in self.awaited if node not in ignored]
        overdue = [node for node in self.overdue if node not in ignored]
        return Unknown(awaited, overdue, self.hidden)

    @property
    def awaited_or_overdue(self) -> list[str]:
        """While any of these nodes exist, a channel may have unknown members."""
        return self.awaited + self.overdue
