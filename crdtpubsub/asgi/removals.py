"""How `Channels.remove` reaches a user whose join is not in the list of members yet.

While a worker has a join under way or a browser in a topic, it is a hidden member of `REMOVALS`,
and the other nodes know that before `authorize` runs. So either `authorize` runs after `remove` was
called, or the worker receives the removal, and does so before any message that is published later.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from crdtpubsub import Member, Message, Node, NoMembersError, PayloadError, Scope, UnreachableError
from crdtpubsub.api.joining import is_out_of_reach, warn_of_unknown_members
from crdtpubsub.asgi.tasks import log

REMOVALS: Final = "crdtpubsub.asgi.removals"
"""The channel of the messages `[channel, key, id of the attempt to spare or None]`."""

CONFIRM_S: Final = 2.0
"""The longest wait of `remove` for a worker that does not answer."""

REJOIN_S: Final = 15.0
"""Browsers rejoin within this time after `phx_error`: the Phoenix client waits at most 10 s."""

_UNCONFIRMED: Final = "a worker has not confirmed that %r is removed from %r: %s"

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


class Rejoins:
    """The browsers that were told to rejoin after a gap, and the removals that arrive meanwhile.

    A worker notices its pause before it reads what was held for it. Without this record, a removal
    would find no session to end, and the rejoin would undo it.
    """

    def __init__(self, on_expired: Callable[[], object]) -> None:
        self._keys: dict[str, dict[object, str]] = {}  # by channel and connection
        self._removed: set[tuple[str, object]] = set()
        self._on_expired = on_expired
        self._timer: asyncio.TimerHandle | None = None

    def __bool__(self) -> bool:
        return self._timer is not None

    def expect(self, channel: str, keys: Mapping[object, str]) -> None:
        """Record the user of each connection that has left this channel."""
        self._keys.setdefault(channel, {}).update(keys)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(REJOIN_S, self._expire)

    def remove(self, channel: str, key: str) -> None:
        """Record a removal for the expected connections of a user."""
        keys = self._keys.get(channel, {})
        self._removed.update([(channel, x) for x, known in keys.items() if known == key])

    def take_removal(self, channel: str, connection: object) -> bool:
        """Forget a connection that has rejoined; return whether its user was removed meanwhile."""
        keys = self._keys.get(channel, {})
        keys.pop(connection, None)
        was_removed = (channel, connection) in self._removed
        self._removed.discard((channel, connection))
        if not keys:
            self._keys.pop(channel, None)
        if not self._keys:
            self.clear()
        return was_removed

    def clear(self) -> None:
        """Expect no more rejoins."""
        if self._timer is not None:
            self._timer.cancel()
        self._keys, self._removed, self._timer = {}, set(), None

    def _expire(self) -> None:
        self.clear()
        self._on_expired()


async def announce(node: Node | Scope, channel: str, key: str, members: Iterable[Member]) -> None:
    """Send a removal to all workers, and wait until they have it. `members` are the user's."""
    receipt = await node.publish(REMOVALS, [channel, key, authorizing.get()], confirm=CONFIRM_S)
    warn_of_unknown_members(node, channel)
    try:
        with suppress(NoMembersError):  # no worker has a browser
            receipt.check()
    except UnreachableError as error:
        log.warning(_UNCONFIRMED, key, channel, error)
        return
    if any(member.down and is_out_of_reach(node, member.node) for member in members):
        log.warning(_UNCONFIRMED, key, channel, "it is hidden")  # which a receipt accepts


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
