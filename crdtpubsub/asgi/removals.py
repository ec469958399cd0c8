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
from dataclasses import dataclass
from typing import Final

from crdtpubsub import Member, Message, Node, NoMembersError, PayloadError, Scope, UnreachableError
from crdtpubsub.asgi.tasks import log
from crdtpubsub.internal import is_out_of_reach, warn_of_unknown_members
from crdtpubsub.system import monotonic

REMOVALS: Final = "crdtpubsub.asgi.removals"
"""The channel of the messages `[channel, key, id of the attempt to spare or None]`."""

CONFIRM_S: Final = 2.0
"""The longest wait of `remove` for a worker that does not answer."""

REJOIN_S: Final = 15.0
"""Browsers rejoin within this time after `phx_error`: the Phoenix client waits at most 10 s."""

_SWEEP_S: Final = 1.0
_UNCONFIRMED: Final = "a worker has not confirmed that %r is removed from %r: %s"

authorizing: Final = ContextVar[str | None]("authorizing", default=None)
"""The attempt whose `authorize` runs. If that removes the user's other tabs, it is spared."""


class Attempt:
    """One run of `authorize` and the join after it, with the removals that arrive meanwhile."""

    __slots__ = ("channel", "connection", "id", "missed", "removed")

    def __init__(self, channel: str, connection: object) -> None:
        self.channel = channel
        self.connection = connection
        self.id = f"c-{os.urandom(8).hex()}"  # of the member, if it succeeds
        self.removed: set[str] = set()
        self.missed = False  # whether a removal may have been lost

    def is_stale(self, key: str) -> bool:
        """Return whether `authorize` may have admitted this user before a ban."""
        return self.missed or key in self.removed


@dataclass(slots=True)
class _Rejoin:
    key: str
    until: float
    is_removed: bool = False


class Rejoins:
    """The browsers that were told to rejoin after a gap, and the removals that arrive meanwhile.

    A worker notices its pause before it reads what was held for it. Without this record, a removal
    would find no session to end, and the rejoin would undo it.
    """

    def __init__(self, on_expired: Callable[[], object]) -> None:
        self._expected: dict[str, dict[object, _Rejoin]] = {}  # by channel and connection
        self._on_expired = on_expired
        self._timer: asyncio.TimerHandle | None = None

    def __bool__(self) -> bool:
        return bool(self._expected)

    def expect(self, channel: str, users: Mapping[object, str]) -> None:
        """Record the user of each connection that has left this channel."""
        until = monotonic() + REJOIN_S
        for connection, key in users.items():
            self._expected.setdefault(channel, {})[connection] = _Rejoin(key, until)
        self._schedule()

    def remove(self, channel: str, key: str, spared: object) -> None:
        """Record a removal for the expected connections of a user, except the `spared` one."""
        for connection, rejoin in self._expected.get(channel, {}).items():
            rejoin.is_removed |= rejoin.key == key and connection is not spared

    def take_removal(self, channel: str, connection: object) -> bool:
        """Forget a connection that has rejoined; return whether its user was removed meanwhile."""
        rejoins = self._expected.get(channel, {})
        rejoin = rejoins.pop(connection, None)
        if not rejoins:
            self._expected.pop(channel, None)
        return rejoin is not None and rejoin.is_removed

    def clear(self) -> None:
        """Expect no more rejoins."""
        if self._timer is not None:
            self._timer.cancel()
        self._expected, self._timer = {}, None

    def _schedule(self) -> None:
        if self._expected and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._timer, now = None, monotonic()
        for channel, rejoins in [*self._expected.items()]:
            for connection in [x for x, rejoin in rejoins.items() if now >= rejoin.until]:
                self.take_removal(channel, connection)
        self._schedule()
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
    for owner in sorted({member.node for member in members if member.down}):
        if is_out_of_reach(node, owner):  # `check` does not raise for hidden nodes
            log.warning(_UNCONFIRMED, key, channel, f"node {owner[:8]} is hidden")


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
