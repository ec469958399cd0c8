"""One browser in one topic."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from crdtpubsub import ClosedError, Exit
from crdtpubsub.asgi import frames
from crdtpubsub.asgi.outbox import Outbox
from crdtpubsub.asgi.people import MemberId
from crdtpubsub.asgi.rooms import Room, Rooms
from crdtpubsub.asgi.types import Presence

__all__ = ["Session"]


class Session:
    """One browser in one topic: a member of its channel."""

    __slots__ = (
        "_client",
        "_forget",
        "ended",
        "join_ref",
        "member",
        "outbox",
        "presence",
        "room",
        "rooms",
    )

    def __init__(
        self,
        rooms: Rooms,
        room: Room,
        presence: Presence,
        join_ref: frames.Ref,
        outbox: Outbox,
        forget: Callable[[Session], object],
    ) -> None:
        """Create a session that calls `forget` when it ends, for any reason."""
        self.room = room
        self.presence = presence
        self.join_ref = join_ref
        self.outbox = outbox
        self.rooms = rooms
        self.ended = False
        self._forget = forget
        self._client = rooms.node.client(max_pending=0)
        self.member: MemberId = self._client.address.node, self._client.id

    async def join(self) -> None:
        """Become a member."""
        try:
            await self._client.join(self.room.channel, meta=_shown(self.presence))
        except BaseException:
            self.end()
            raise
        self.rooms.tasks.spawn(self._stay())

    def listen(self) -> None:
        """Send everything to the browser from now on, first the list of who is online."""
        self.room.add(self)

    async def _stay(self) -> None:
        """Wait until others end the membership, or it ends by itself."""
        try:
            item = await self._client.get()  # only an Exit can arrive
        except ClosedError:
            self.end(frames.ERROR)
        else:
            removed = isinstance(item, Exit) and item.reason == "removed"
            self.end(frames.CLOSE if removed else frames.ERROR)

    def end(self, event: str | None = None) -> None:
        """Leave the channel, and tell the browser with `event` why. Idempotent."""
        if self.ended:
            return
        self.ended = True
        self.room.remove(self)
        self.rooms.leave(self.room)
        self.rooms.tasks.spawn(self._client.close())
        if event is not None:
            self.outbox.put(frames.control(self.join_ref, self.room.topic, event))
        self._forget(self)

    async def update(self, meta: Mapping[str, Any]) -> Presence:
        """Replace the metadata of this connection."""
        presence = Presence(self.presence.key, meta, self.presence.visible)
        if not self.ended:
            await self._client.update(self.room.channel, meta=_shown(presence))
        self.presence = presence
        return presence


def _shown(presence: Presence) -> dict[str, Any]:
    """Return the metadata of the member. Without `meta`, the member is hidden from browsers."""
    shown = {"meta": presence.meta} if presence.visible else {}
    return {"key": presence.key, **shown}
