"""Joins that peers request for local clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from crdtpubsub.engine import events as ev
from crdtpubsub.engine.replication.replication import Replication
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import Invite

__all__ = ["Invitations"]

INVITE_COST: Final = 20
"""Allowance units per invite, which limits a peer to 5,000 joins a second."""


def _no_client(scope: str, client: str) -> bool:
    del scope, client
    return False


class Invitations:
    """Joins existing local clients to channels on a peer's request."""

    def __init__(self, replication: Replication) -> None:
        self._replication = replication
        self.takes_messages: Callable[[str], bool] = lambda _client: True  # set by the driver
        self.has_client: Callable[[str, str], bool] = (
            _no_client  # by scope and id; set by the driver
        )

    def accept(self, invite: Invite, sender: NodeId, now: float) -> tuple[int, int]:
        """Handle an invite; return (1, 0) if joined, (0, 1) at a limit, (0, 0) without a client."""
        replication, cluster = self._replication, self._replication.cluster
        state = replication.scopes.get(invite.scope)
        there = self.has_client(invite.scope, invite.client)
        if invite.group:  # a group member that reads no messages would lose its share
            there = there and self.takes_messages(invite.client)
        if state is None or not there:
            cluster.count("invites_nobody")
            return 0, 0
        if not cluster.allows(sender, now):
            return 0, 1
        cluster.peers[sender].allowance.spend(INVITE_COST)
        members = state.members
        if members.size(members.me) >= replication.config.owner_members_max:
            about = (
                f"node {sender} asked client {invite.client!r} to join {invite.channel!r}, but "
                "this node has as many members as Config.owner_members_max allows"
            )
            cluster.noted("invites_full", about, whom=sender)
            return 0, 1
        membership = invite.scope, invite.channel, invite.client
        replication.join(ev.Join(*membership, invite.group, invite.meta), now)
        cluster.count("invites_accepted")
        return 1, 0
