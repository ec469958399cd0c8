"""The nodes whose members or queue groups this node does not know yet: see `Engine.unknown`."""

from __future__ import annotations

from enum import Flag, auto
from typing import NamedTuple


class Need(Flag):
    """What a caller needs to know. Each need includes who the nodes of the cluster are."""

    NODES = 0
    MEMBERS = auto()  # of the scope, as far as this node stores them
    GROUPS = auto()  # the queue groups of one channel
    LIST = auto()  # sharded: the members of one channel, from the owners at the first follow
    OWNERS = auto()  # sharded: the same, also from owners that have appeared since


class Unknown(NamedTuple):
    """Node ids, and the endpoints of the nodes that have never answered."""

    awaited: list[str]  # nodes that are about to answer
    silent: list[str]  # nodes that probably run, but may take long
    hidden: list[str]  # nodes that may have ended; messages are held for them

    @property
    def missing(self) -> list[str]:
        """The awaited and silent nodes. While any exist, a channel may have unknown members."""
        return self.awaited + self.silent
