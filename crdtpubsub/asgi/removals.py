"""How `Channels.remove` reaches a user whose join is not in the list of members yet.

While a worker has a join under way or a browser in a topic, it is a hidden member of `REMOVALS`,
and the other nodes know that before `authorize` runs. So either `authorize` runs after `remove` was
called, or the worker receives the removal, and does so before any message that is published later.
"""

from __future__ import annotations

import os
from contextvars import ContextVar
from typing import Final

from crdtpubsub import Message, Node, NoMembersError, PayloadError, Scope, UnreachableError
from crdtpubsub.asgi.tasks import log

REMOVALS: Final = "crdtpubsub.asgi.removals"
"""The channel of the messages `[channel, key, id of the attempt to spare or None]`."""

CONFIRM_S: Final = 2.0
"""The longest wait of `remove` for a worker that does not answer."""

authorizing: Final = ContextVar[str | None]("authorizing", default=None)
"""The attempt whose `authorize` runs. If that removes the user's other tabs, it is spared."""


class Attempt:
    """One run of `authorize` and the join after it, with the removals that arrive meanwhile."""

    __slots__ = ("channel", "id", "missed", "removed")

    def __init__(self, channel: str) -> None:
        self.channel = channel
        self.id = f"c-{os.urandom(8).hex()}"  # of the member, if it succeeds
        self.removed: set[str] = set()
        self.missed = False  # whether a removal may have been lost

    def is_stale(self, key: str) -> bool:
        """Return whether `authorize` may have admitted this user before a ban."""
        return self.missed or key in self.removed


async def announce(node: Node | Scope, channel: str, key: str) -> None:
    """Send a removal to all workers, and wait until they have it."""
    receipt = await node.publish(REMOVALS, [channel, key, authorizing.get()], confirm=CONFIRM_S)
    try:
        receipt.check()
    except NoMembersError:
        pass  # no worker has a browser
    except UnreachableError as error:
        log.warning(
            "a worker has not confirmed that %r is removed from %r: %s", key, channel, error
        )


def read(message: Message) -> tuple[str, str, object] | None:
    """Return the channel, the key and the attempt to spare; None if the message is no removal."""
    try:
        data = message.data
    except PayloadError:
        return None
    match data:
        case [str(channel), str(key), spared, *_]:
            return channel, key, spared
    return None
