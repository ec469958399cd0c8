"""Fetches the members of unreachable nodes from the nodes that still have them."""

from typing import Final, NamedTuple

from crdtpubsub import Member, Node, NodeId, Scope
from crdtpubsub._api.for_integrations.access import name_of, runtime_of
from crdtpubsub._api.for_integrations.survey import collect_replies
from crdtpubsub._protocol.wire.messages import (
    Copies,
    CopiesRequest,
    Copy,
    NodeInfo,
    Page,
    PageRequest,
)
from crdtpubsub._runtime.operations.surveys import Survey

RESEND_S: Final = 2.0
"""A request is repeated at this interval, which lets a page cross a distant link first."""


class DownNode(NamedTuple):
    info: NodeInfo
    members: list[Member]
    is_whole: bool  # if not, it may have more members in the channel


async def fetch_down_nodes(scope: Node | Scope, channel: str, timeout_s: float) -> list[DownNode]:
    """Return the nodes that a peer knows and this node does not reach, with their members.

    `timeout_s` limits the wait for each answer.
    """
    lookups = runtime_of(scope).lookups
    linked = tuple([peer.node for peer in scope.node.peers() if peer.linked])
    request = CopiesRequest(scope=name_of(scope), channel=channel, skipped=linked)
    survey = Survey(request, Copies, node_ids=linked)
    await collect_replies(scope, survey, timeout_s, RESEND_S)
    offers: dict[NodeId, list[tuple[NodeId, Copy]]] = {}  # by owner: who has which copy
    for holder, answer in sorted(survey.replies.items()):
        for copy in answer.rows:
            offers.setdefault(copy.owner.node, []).append((holder, copy))
    found = []
    for owner in sorted(offers):
        holder, copy = max(offers[owner], key=lambda offer: (offer[1].is_whole, offer[1].size))
        found.append(await _fetch(scope, channel, holder, copy, timeout_s))
    # A node that was starting or closing has connected or said goodbye by now.
    return [
        down
        for down in found
        if not (lookups.is_linked(down.info.node) or lookups.has_left(down.info.node))
    ]


async def _fetch(
    scope: Node | Scope, channel: str, holder: NodeId, copy: Copy, timeout_s: float
) -> DownNode:
    owner = copy.owner.node
    members: list[Member] = []
    next_seq = 1 if copy.size else 0
    while next_seq:
        request = PageRequest(
            scope=name_of(scope), channel=channel, owner=owner, first_seq=next_seq
        )
        survey = Survey(request, Page, node_ids=[holder])
        await collect_replies(scope, survey, timeout_s, RESEND_S)
        page = survey.replies.get(holder)
        if page is None or 0 < page.next_seq <= next_seq:
            return DownNode(copy.owner, members, is_whole=False)
        members += [
            Member(channel, client, owner, meta, down=True, group=group)
            for client, group, meta in page.rows
        ]
        next_seq = page.next_seq
    return DownNode(copy.owner, members, copy.is_whole)
