"""The lists of sessions and their rooms, which all servers share.

A *session* is one Socket.IO client in one namespace, and `sid` is its id. Each room is a channel,
whose members are the sessions in it. The room None holds all sessions of a namespace.

    begin          the session connects. Its rooms are recorded, but other servers do not see it.
    add            the application has accepted it, so it joins the channels of its rooms
    enter, leave   it changes rooms, before or after `add`
    end            it disconnects
"""

from collections.abc import Hashable
from json import JSONEncoder
from typing import Any, Final

from crdtpubsub import SyncClient, SyncScope
from crdtpubsub._api.for_integrations import (
    asyncio_version,
    collect_changes,
    has_client,
    open_client,
)
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub._util.concurrency.native import RLock, cooperative_rlock
from crdtpubsub.names import quote

_json: Final = JSONEncoder(ensure_ascii=False, default=repr).encode

_node_lock = cooperative_rlock()


def node_lock() -> RLock:
    """Return the lock that keeps two threads from setting up a manager for a new node at once.

    A *manager* is the object through which one Socket.IO server uses a node. All managers of the
    process share this lock and hold it only briefly. It is unrelated to the node's own lock.
    """
    return _node_lock


def _replace_lock_in_child() -> None:
    global _node_lock  # noqa: PLW0603  (a thread of the parent may hold it)
    _node_lock = cooperative_rlock()


after_fork_in_child(_replace_lock_in_child)


class Sessions:
    """Lists the sessions of this server for all servers.

    Each session is a client that receives no messages. Sessions have their own scope, so that a
    process that only emits need not load the lists. A change is visible on this node at once. No
    method waits for other nodes, because the asyncio manager calls them in its event loop.
    """

    def __init__(self) -> None:
        self._scope: SyncScope | None = None
        # Both are by namespace and session id. `begin` enters a session in `_rooms`, and `add`
        # enters it in `_clients`. Its client is None until `open` has provided a scope.
        self._rooms: dict[tuple[str, str], set[Hashable]] = {}
        self._clients: dict[tuple[str, str], SyncClient | None] = {}

    def open(self, scope: SyncScope) -> None:
        """Use this scope for the lists, and list the sessions that were added before.

        A repeated call does nothing, unless the manager has moved to a new node.
        """
        with node_lock():
            if self._scope is None or self._scope.node.id != scope.node.id:
                collect_changes(asyncio_version(scope))  # a session joins and leaves several rooms
                self._scope = scope
                for namespace, sid in tuple(self._clients):
                    self.add(namespace, sid)

    def begin(self, namespace: str, sid: str) -> None:
        """Remember the rooms of a session, which is not listed yet."""
        self._rooms[namespace, sid] = {None}

    def add(self, namespace: str, sid: str) -> None:
        """List a session in all its rooms."""
        session = namespace, sid
        self._clients[session] = None
        if self._scope is not None:
            client = self._clients[session] = _open_session(self._scope, sid)
            for room in tuple(self._rooms.get(session, ())):
                client.join(_channel_of(namespace, room))
        if session not in self._rooms:  # another thread ended it meanwhile
            self.end(namespace, sid)

    def end(self, namespace: str, sid: str) -> None:
        """Remove a session from all lists."""
        self._rooms.pop((namespace, sid), None)
        client = self._clients.pop((namespace, sid), None)
        if client is not None:
            client.close()

    def enter(self, namespace: str, sid: str, room: Hashable) -> None:
        """List a session in this room, too."""
        rooms = self._rooms.get((namespace, sid))
        if rooms is not None:
            rooms.add(room)
            client = self._clients.get((namespace, sid))
            if client is not None:
                client.join(_channel_of(namespace, room))

    def leave(self, namespace: str, sid: str, room: Hashable) -> None:
        """Remove a session from the list of this room."""
        rooms = self._rooms.get((namespace, sid))
        if rooms is not None:
            rooms.discard(room)
            client = self._clients.get((namespace, sid))
            if client is not None:
                client.leave(_channel_of(namespace, room))


def _open_session(scope: SyncScope, sid: str) -> SyncClient:
    """Create the client of a session. It stays listed during a drain, so a logout finds it."""
    # `SyncScope.client` lacks `outlives_drain`, so open an asyncio client and wrap it. With
    # `max_pending=0`, it receives no messages.
    client = open_client(asyncio_version(scope), sid, max_pending=0, outlives_drain=True)
    return SyncClient(scope.node, client)


def _channel_of(namespace: str, room: Hashable) -> str:
    """Return the channel that lists a room; None is the room of everybody.

    The room is written as JSON, so that equal rooms have the same channel on all servers: 7 and "7"
    differ, "a" and a StrEnum "a" do not. JSON also shows where the room ends. So a client that
    chooses the name of its namespace cannot produce the channel of another room.
    """
    return quote(f"{_json(room)} {namespace}")


def find_sessions(scope: SyncScope, namespace: str, room: Any, *, include_down: bool) -> list[str]:
    """Return the session ids that are listed in a room, or in any of several rooms."""
    found: dict[str, None] = {}
    several = hasattr(room, "__len__") and not isinstance(room, str)
    for one in room if several else [room]:
        members = scope.members(_channel_of(namespace, one), include_down=include_down)
        # In Socket.IO, each session is also in a room named after its id. Those rooms have no
        # channels, so look for that id among all sessions.
        if not members and isinstance(one, str):
            everybody = _channel_of(namespace, None)
            if has_client(asyncio_version(scope), everybody, one, include_down=include_down):
                found[one] = None
        found.update(dict.fromkeys([member.id for member in members]))
    return list(found)
