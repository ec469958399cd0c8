"""Which keepers should hold a stream: rendezvous hashing, with one keeper of each host first.

The keeper with the best score ranks first in every view that contains it. So a holder that drops
its copy in favour of the first two always leaves one with a better score than its own.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Container, Iterable
from hashlib import blake2b

from crdtpubsub import Address, Member
from crdtpubsub.streams.store import StreamLog


def host_of(endpoint: str) -> str:
    """Name the host of this node. Cloned machines differ only in their addresses."""
    address = endpoint.rpartition(":")[0] if endpoint.startswith("tcp://") else ""
    return f"{socket.gethostname()} {address}"


class Keepers:
    """One view of the keepers. Each names its host in its metadata, except in release 0.3."""

    def __init__(self, members: Iterable[Member]) -> None:
        self.members = members
        self.hosts = {Address(x.node, x.id): x.meta for x in members}
        self._knows_hosts = all(isinstance(host, str) for host in self.hosts.values())

    def ranking(
        self, log: StreamLog, silent: Container[Address], *, by_host: bool = True
    ) -> list[Address]:
        def rank(keeper: Address) -> tuple[bool, bool, bytes]:
            score = blake2b(f"{log.epoch}{keeper.node}".encode(), digest_size=8).digest()
            return keeper in silent, keeper.node == log.origin.node, score

        ranked = sorted(self.hosts.keys() - {log.origin, *log.refused}, key=rank)
        if not (by_host and self._knows_hosts):  # or the keepers would undo each other's choice
            return ranked
        seen, turns = Counter[object](), {}
        for keeper in ranked:
            seen[self.hosts[keeper]] += 1
            turns[keeper] = keeper in silent, seen[self.hosts[keeper]]
        return sorted(ranked, key=turns.__getitem__)
