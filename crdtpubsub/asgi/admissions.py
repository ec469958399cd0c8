"""Applies a ban to the users who are in no room at that moment, so that it misses nobody.

A *room* holds the browsers of one event loop that are in one topic, and each topic has a channel.
`authorize` is the application's function that admits a user to a topic. A *key* is the id of a
user. A `Removal` is the message by which the application removes a user from a channel, closes a
channel (its `key` is None), or disconnects a user.

A room applies a removal to its own browsers. This module covers three other cases:

1. The browser is joining. `authorize` may have admitted the user just before the ban. An `Attempt`
   records the removal, and the connection then runs `authorize` again.
2. The browser was told to rejoin after a gap, and has not done so yet. `Rejoins` keeps the removal,
   and the connection applies it when the browser rejoins.
3. The browser has left its topics, but its socket is open. `Admissions.disconnect` finds the socket
   by the user's key.

`authorize` may itself send a removal, for example to close its user's other tabs. The join that it
decides is then *spared*: `Removal.spared` has the id of that join's `Attempt`.
"""

import asyncio
import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from crdtpubsub._util.system import monotonic
from crdtpubsub.asgi.removals import Removal

REJOIN_S: Final = 15.0
"""A browser that is told to rejoin does so within this time. Its JavaScript library, the Phoenix
client, waits at most 10 s after the event `phx_error`."""

_SWEEP_S: Final = 1.0


class Socket(Protocol):
    """The WebSocket of one browser."""

    def has_session(self, id: object) -> bool:
        """Return whether it is in a topic as the member with this id."""

    def disconnect(self) -> None:
        """Leave all topics now, and close so that the client reconnects."""


class Attempt:
    """One run of `authorize` and the join after it, with the removals that arrive meanwhile."""

    __slots__ = ("channel", "id", "is_void", "removed", "socket")

    def __init__(self, channel: str, socket: Socket) -> None:
        self.channel = channel
        self.socket = socket
        self.id = f"c-{os.urandom(8).hex()}"  # becomes the member's id if the join succeeds
        self.removed: set[str] = set()  # the keys of the users that were removed meanwhile
        self.is_void = False  # the topic was closed, or a gap may have lost a removal

    def note(self, removal: Removal) -> None:
        """Record a removal that concerns this topic."""
        if removal.key is None:
            self.is_void = True
        else:
            self.removed.add(removal.key)

    def is_stale(self, key: str) -> bool:
        """Return whether `authorize` may have admitted this user before a ban."""
        return self.is_void or key in self.removed


@dataclass(slots=True)
class _Rejoin:
    key: str
    until: float
    removal: Removal | None = None


class Rejoins:
    """The browsers that were told to rejoin after a gap, and the removals that arrive meanwhile.

    After a pause, a process gets its gap first, and so sends all its browsers out of their rooms.
    Only then does it read the messages that other nodes have held for it. Without this record, a
    removal among those would find no browser in the room, and the user would simply rejoin.
    """

    def __init__(self) -> None:
        self._expected: dict[str, dict[Socket, _Rejoin]] = {}  # by channel
        self._timer: asyncio.TimerHandle | None = None

    def expect(self, channel: str, users: Mapping[Socket, str]) -> None:
        """Record the user of each socket that has left this channel."""
        until = monotonic() + REJOIN_S
        for socket, key in users.items():
            self._expected.setdefault(channel, {})[socket] = _Rejoin(key, until)
        self._schedule()

    def note(self, channel: str, removal: Removal, spared: Socket | None) -> None:
        """Record a removal for the expected sockets that it covers, except the `spared` one."""
        for socket, rejoin in self._expected.get(channel, {}).items():
            if removal.covers(rejoin.key) and socket is not spared:
                rejoin.removal = removal

    def take_removal(self, channel: str, socket: Socket) -> Removal | None:
        """Forget a socket that has rejoined; return the removal that it has missed, if any."""
        rejoins = self._expected.get(channel, {})
        rejoin = rejoins.pop(socket, None)
        if not rejoins:
            self._expected.pop(channel, None)
        return None if rejoin is None else rejoin.removal

    def clear(self) -> None:
        """Expect no more rejoins."""
        if self._timer is not None:
            self._timer.cancel()
        self._expected = {}
        self._timer = None

    def _schedule(self) -> None:
        if self._expected and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        """Forget the sockets that have not rejoined in time."""
        self._timer = None
        now = monotonic()
        for channel, rejoins in [*self._expected.items()]:
            overdue = [socket for socket, rejoin in rejoins.items() if now >= rejoin.until]
            for socket in overdue:
                self.take_removal(channel, socket)
        self._schedule()


class Admissions:
    """The joins under way, the expected rejoins and the sockets of each user."""

    def __init__(self) -> None:
        self.attempts: set[Attempt] = set()
        self.rejoins = Rejoins()
        self._keys: dict[Socket, Collection[str]] = {}
        self._sockets: dict[str, list[Socket]] = {}  # by key

    def __bool__(self) -> bool:
        """Return whether there is a join or a socket to which a removal could apply."""
        return bool(self.attempts or self._keys)

    def record(self, socket: Socket, keys: Collection[str]) -> None:
        """Set the keys by which `disconnect` finds a socket. Without any, forget the socket.

        A socket can have several, because `authorize` returns a key for each of its joins.
        """
        for key in self._keys.pop(socket, ()):
            self._sockets[key].remove(socket)
            if not self._sockets[key]:
                del self._sockets[key]
        if keys:
            self._keys[socket] = keys
        for key in keys:
            self._sockets.setdefault(key, []).append(socket)

    def remove(self, channel: str, removal: Removal) -> None:
        """Apply a removal to those who are joining or rejoining a channel."""
        for attempt in self.attempts:
            if attempt.channel == channel and attempt.id != removal.spared:
                attempt.note(removal)
        self.rejoins.note(channel, removal, self._joining_as(removal.spared))

    def disconnect(self, key: str, removal: Removal) -> None:
        """Close the sockets of a user, except the one whose `authorize` has asked for that."""
        sockets = [*self._sockets.get(key, ())]
        spared = self._joining_as(removal.spared)
        if spared is None:  # its join may have succeeded by now
            spared = next(
                (socket for socket in sockets if socket.has_session(removal.spared)), None
            )
        # The user of a join is unknown until `authorize` returns, so each join records the removal.
        for attempt in self.attempts:
            if attempt.socket is not spared:
                attempt.note(removal)
        for socket in sockets:
            if socket is not spared:
                socket.disconnect()

    def _joining_as(self, id: object) -> Socket | None:
        """Return the socket whose join under way has this id, if any."""
        return next((attempt.socket for attempt in self.attempts if attempt.id == id), None)
