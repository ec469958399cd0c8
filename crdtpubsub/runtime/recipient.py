"""The recipient of a message."""

from __future__ import annotations

from typing import NamedTuple

from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import NodeId

__all__ = ["To", "own_client"]


class To(NamedTuple):
    """The recipient of a message: every member of a channel, one member, or one client.

    If `owner` is None, the message is for every member. If `channel` is empty, the message is for
    `client`, regardless of its memberships.
    """

    scope: str
    channel: str
    owner: NodeId | None = None
    client: str = ""


def own_client(engine: Engine, to: To) -> tuple[str, ...]:
    """Return `(to.client,)`, or () if `to` names a channel that the local client is not in."""
    local_members = engine.set_of(to.scope).clients(engine.me, to.channel)
    return (to.client,) if not to.channel or to.client in local_members else ()
