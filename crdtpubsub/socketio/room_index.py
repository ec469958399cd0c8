"""An index of the rooms of each session on this server.

python-socketio stores only the sessions of each room. To disconnect a session, or to list its
rooms, it scans all rooms of the namespace: 19 ms for 20,000 users with a room each.
"""

from collections.abc import Hashable
from copy import copy
from typing import Any

from socketio.base_manager import BaseManager


class IndexedManager(BaseManager):
    """Replaces both scans with lookups.

    The index changes after `rooms` on entering, and before it on leaving. So if two threads race,
    the index may keep a room that the session has left, but it never ends up lacking one.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._entered: dict[tuple[str, str], dict[Hashable, None]] = {}  # by namespace and sid

    def basic_enter_room(
        self, sid: str, namespace: str, room: Hashable, eio_sid: str | None = None
    ) -> None:
        """See python-socketio."""
        super().basic_enter_room(sid, namespace, room, eio_sid=eio_sid)
        self._entered.setdefault((namespace, sid), {})[room] = None

    def basic_leave_room(self, sid: str, namespace: str, room: Hashable) -> None:
        """See python-socketio."""
        entered = self._entered.get((namespace, sid), {})
        entered.pop(room, None)
        if not entered:
            self._entered.pop((namespace, sid), None)
        super().basic_leave_room(sid, namespace, room)

    def get_rooms(self, sid: str, namespace: str) -> list[Hashable]:
        """See python-socketio. The order is that in which the session entered the rooms."""
        rooms = self.rooms.get(namespace, {})
        entered = tuple(self._entered.get((namespace, sid), ()))
        return [room for room in entered if room is not None and sid in rooms.get(room, ())]

    def basic_disconnect(self, sid: str, namespace: str, **kwargs: Any) -> None:
        """See python-socketio."""
        for room in tuple(self._entered.get((namespace, sid), ())):
            self.basic_leave_room(sid, namespace, room)
        # The inherited method also cleans up other tables, which differ between versions. A shallow
        # copy shares those tables, and has no rooms to scan.
        without_rooms = copy(self)
        without_rooms.rooms = {namespace: {}}
        BaseManager.basic_disconnect(without_rooms, sid, namespace, **kwargs)
