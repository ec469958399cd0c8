"""Reports this node's copies of an unreachable node's members. For `crdtpubsub members --down`.

A node stores only the members of the nodes that it has admitted. So a node that starts beside a
frozen one lacks its members, while the older nodes still have them. It fetches them with surveys:

    CopiesRequest   to all peers: whose members in this channel do you have, and how many?
    PageRequest     to the peer with the best copy: send that owner's members, a page at a time

The answers never enter the member set.
"""

from heapq import nsmallest
from typing import Final

from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.wire.limits import PAGE_ROWS_MAX
from crdtpubsub._protocol.wire.messages import Copies, CopiesRequest, Copy, Page, PageRequest
from crdtpubsub.names import DECLARATION

PAGE_BYTES: Final = 256 * 1024
"""A page ends once its names and metadata are this long."""

MEMBERS_PER_UNIT: Final = 20
"""Searching this many members for a page costs one token of the asking peer's `Allowance`."""


def answer(engine: Engine, asker: KnownPeer, request: CopiesRequest | PageRequest) -> Copies | Page:
    """Return the answer to a request, and charge the asker for it. Requires the lock."""
    if isinstance(request, PageRequest):
        return _page(engine, request, asker)
    skipped = {asker.node, *request.skipped}
    owners = [owner for owner in engine.peers() if owner.node not in skipped]
    asker.allowance.spend(len(owners))
    return Copies(_copies(engine, request.scope, request.channel, owners))


def _copies(engine: Engine, scope: str, channel: str, owners: list[KnownPeer]) -> tuple[Copy, ...]:
    state = engine.replication.scopes.get(scope)
    if state is None:
        return tuple([Copy(x.info, 0, is_whole=scope not in x.info.scopes) for x in owners])
    unknown = {*state.unsynced.peers, *state.unsynced.suspended}
    if (sharded := engine.sharded_state(scope)) is not None:
        unknown |= sharded.lists.unanswered(channel)
    return tuple(
        Copy(x.info, len(state.members.clients(x.node, channel)), x.node not in unknown)
        for x in owners
    )


def _page(engine: Engine, request: PageRequest, asker: KnownPeer) -> Page:
    state = engine.replication.scopes.get(request.scope)
    if state is None:
        return Page((), next_seq=0)
    clients = state.members.clients(request.owner, request.channel)
    later = [(seq, client) for client, seq in clients.items() if seq >= request.first_seq]
    rows: list[tuple[str, str, bytes]] = []
    size = 0
    next_seq = 0
    for index, (seq, client) in enumerate(nsmallest(PAGE_ROWS_MAX + 1, later)):
        if index == PAGE_ROWS_MAX or size >= PAGE_BYTES:
            next_seq = seq
            break
        extra = state.members.attributes(request.owner, seq)
        if client != DECLARATION and extra.traits.visible:
            rows.append((client, extra.group, extra.meta))
            size += len(client) + len(extra.group) + len(extra.meta)
    asker.allowance.spend(len(rows) + len(clients) // MEMBERS_PER_UNIT)
    return Page(tuple(rows), next_seq)
