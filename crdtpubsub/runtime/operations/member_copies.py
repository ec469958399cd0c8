"""Asks peers for their copies of an unreachable node's members. For `crdtpubsub members --down`.

A node stores only the members of the nodes that it has admitted. So a node that starts beside a
frozen one lacks its members, while the older nodes still have them. It fetches them in two steps:

    CopiesRequest   to all peers: whose members in this channel do you have, and how many?
    PageRequest     to the peer with the best copy: send that owner's members, a page at a time

The answers never enter the member set. The caller repeats `ask` until `is_complete` is true.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import nsmallest
from typing import Final

from crdtpubsub.crdt.delta import UNLISTED
from crdtpubsub.engine.membership.peers import KnownPeer
from crdtpubsub.names import DECLARATION, NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.wire.limits import PAGE_ROWS_MAX
from crdtpubsub.wire.messages import KNOWS_COPIES, Copies, CopiesRequest, Copy, Page, PageRequest

PAGE_BYTES: Final = 256 * 1024
"""A page ends once its names and metadata are this long."""

MEMBERS_PER_UNIT: Final = 20
"""Searching this many members for a page costs one token of the asking peer's `Allowance`."""


@dataclass(eq=False, slots=True)
class Inquiry:
    """One request to some peers, and their answers so far."""

    request: CopiesRequest | PageRequest
    asked: list[NodeId]
    answers: dict[NodeId, Copies | Page] = field(default_factory=dict)


class MemberCopies:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._last_id = 0
        self._open: dict[int, Inquiry] = {}

    # ---------------------------------------------------------------- asking

    def begin(
        self, peers: Iterable[NodeId], request_with_id: Callable[[int], CopiesRequest | PageRequest]
    ) -> Inquiry:
        """Open an inquiry of those peers that understand it. The caller must call `forget`."""
        knows = self._core.engine.knows
        asked = self._core.read(lambda: [peer for peer in peers if knows(peer, KNOWS_COPIES)])
        with self._core.lock:
            self._last_id += 1
            inquiry = self._open[self._last_id] = Inquiry(request_with_id(self._last_id), asked)
        return inquiry

    def ask(self, inquiry: Inquiry) -> None:
        """Send the request to the peers that have not answered."""

        def send() -> None:
            self._core.engine.cluster.send(self._awaited(inquiry), inquiry.request)
            self._core.perform()

        self._core.submit(send, while_sealed=True)

    def is_complete(self, inquiry: Inquiry) -> bool:
        self._core.status.check()
        with self._core.lock:
            return not self._awaited(inquiry)

    def forget(self, inquiry: Inquiry) -> None:
        with self._core.lock:
            self._open.pop(inquiry.request.id, None)

    def _awaited(self, inquiry: Inquiry) -> list[NodeId]:
        silent = [peer for peer in inquiry.asked if peer not in inquiry.answers]
        return [*filter(self._core.engine.is_visible, silent)]

    def on_answer(self, sender: NodeId, answer: Copies | Page) -> None:
        inquiry = self._open.get(answer.id)
        if inquiry is not None and sender in inquiry.asked:
            inquiry.answers[sender] = answer
            self._core.wakeups.ring_due = True

    # ---------------------------------------------------------------- answering, under the lock

    def on_request(self, peer: KnownPeer, request: CopiesRequest | PageRequest) -> None:
        engine = self._core.engine
        answer: Copies | Page
        if isinstance(request, CopiesRequest):
            skipped = {peer.node, *request.skipped}
            owners = [owner for owner in engine.peers() if owner.node not in skipped]
            answer = Copies(request.id, self._copies(request.scope, request.channel, owners))
            peer.allowance.spend(len(owners))
        else:
            answer = self._page(request, peer)
        engine.cluster.send([peer.node], answer)

    def _copies(self, scope: str, channel: str, owners: list[KnownPeer]) -> tuple[Copy, ...]:
        engine = self._core.engine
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

    def _page(self, request: PageRequest, asker: KnownPeer) -> Page:
        state = self._core.engine.replication.scopes.get(request.scope)
        if state is None:
            return Page(request.id, (), next_seq=0)
        clients = state.members.clients(request.owner, request.channel)
        later = [(seq, client) for client, seq in clients.items() if seq >= request.first_seq]
        rows: list[tuple[str, str, bytes]] = []
        size = 0
        next_seq = 0
        for index, (seq, client) in enumerate(nsmallest(PAGE_ROWS_MAX + 1, later)):
            if index == PAGE_ROWS_MAX or size >= PAGE_BYTES:
                next_seq = seq
                break
            _version, group, meta = state.members.attributes(request.owner, seq)
            if client != DECLARATION and meta not in UNLISTED:
                rows.append((client, group, meta))
                size += len(client) + len(group) + len(meta)
        asker.allowance.spend(len(rows) + len(clients) // MEMBERS_PER_UNIT)
        return Page(request.id, tuple(rows), next_seq)
