"""Routes requests past clients without a queue, such as the browser tabs of a room.

Only its owner knows that a client has no queue: older nodes would show a mark in the member set to
their users. So the owner's first refusal names the members that have a queue. That list is only a
hint: the other members are still asked if none of the listed ones is left.
"""

from __future__ import annotations

from typing import Final

from crdtpubsub.delivery.driver import Driver
from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import DECLARATION, NodeId
from crdtpubsub.wire.messages import Envelope

LIST_BYTES_MAX: Final = 4096


def members_with_queues(engine: Engine, driver: Driver, refused: Envelope) -> bytes | None:
    """Return the payload of `NO_QUEUE` for a refused request, if its client has no queue."""
    state = engine.replication.scopes.get(refused.scope)
    if state is None or not refused.channel or not driver.lacks_queue(refused.client):
        return None
    route = state.router.route(refused.channel)
    if route.local_queues is None:
        clients = state.members.clients(engine.me, refused.channel)
        with_queues = [x for x in clients if x != DECLARATION and not driver.lacks_queue(x)]
        route.local_queues = "\n".join(with_queues).encode()
    return route.local_queues if len(route.local_queues) <= LIST_BYTES_MAX else None


def prefer_members(engine: Engine, scope: str, channel: str, owner: NodeId, listed: bytes) -> None:
    """Apply the payload of `NO_QUEUE`, until the channel's members change."""
    if (state := engine.replication.scopes.get(scope)) is not None:
        clients = listed[:LIST_BYTES_MAX].decode(errors="replace").split("\n")
        state.router.prefer(channel, owner, {*clients})
