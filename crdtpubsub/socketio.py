"""Client managers for python-socketio and Flask-SocketIO: many worker processes without Redis.

```
sio = socketio.AsyncServer(client_manager=AsyncManager())  # asyncio
sio = socketio.Server(client_manager=Manager())  # threads or gevent
sio = flask_socketio.SocketIO(app, client_manager=Manager())
```

Install them with `pip install 'crdtpubsub[socketio]'`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import suppress
from json import JSONEncoder
from math import inf
from time import monotonic
from typing import Any, ClassVar, Final, NoReturn
from uuid import uuid4

from crdtpubsub import (
    BindError,
    ClosedError,
    ConfigError,
    CrdtPubSubError,
    DrainError,
    Exit,
    ForkedError,
    Node,
    NoMembersError,
    Scope,
    SyncClient,
    SyncNode,
    SyncScope,
    WouldBlockError,
)
from crdtpubsub.api.starting import has_receivers
from crdtpubsub.concurrency.native import cooperative_rlock
from crdtpubsub.concurrency.threads import run
from crdtpubsub.errors import short_repr
from crdtpubsub.names import quote

try:
    from socketio.async_pubsub_manager import AsyncPubSubManager
    from socketio.base_manager import BaseManager
    from socketio.pubsub_manager import PubSubManager
except ImportError as error:
    raise ImportError(
        "crdtpubsub.socketio needs python-socketio: pip install 'crdtpubsub[socketio]'"
    ) from error

__all__ = ["AsyncManager", "Manager"]

_NodeOrScope = Node | Scope | SyncNode | SyncScope

log: Final = logging.getLogger("crdtpubsub.socketio")
"""For warnings of undelivered events: by default, the logger of a server shows only errors."""

_EMITS: Final = "emits"
"""The channel in which all servers listen."""

_WAIT_S: Final = 1.0
"""The longest wait of the first client, and of `participants`, for the other nodes."""

_FLUSH_S: Final = 2.0
"""The longest wait of an emit from a process without clients. The event is kept after that."""

_GAP_WARNING_S: Final = 60.0
"""The shortest interval between warnings of gaps: one partition causes a gap for each peer."""

_POLL_S: Final = 0.2
_RETRY_S: Final = 5.0

_NETWORK_ERRORS: Final = (
    BindError,
    ClosedError,
    DrainError,
    NoMembersError,
    WouldBlockError,
)
"""Errors that the caller of `emit` has not caused, and that are only logged."""

_json: Final = JSONEncoder(ensure_ascii=False, default=repr).encode

_lock: Final = cooperative_rlock()
"""Held for a moment, when a manager begins to use a node."""

os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


def _check_channel(channel: object) -> None:
    if not isinstance(channel, str):
        raise ConfigError(f"channel must be a str, got {short_repr(channel)}")
    scheme, is_url, _ = channel.partition("://")  # the rest may contain a password
    if is_url:
        raise ConfigError(
            f"channel must be a name, got a URL ({scheme}://...): there is no server to connect "
            "to. Processes of one user on one host find each other; for several hosts, pass seeds="
        )


def _refuse_eventlet() -> NoReturn:
    raise ConfigError(
        "eventlet is not supported, because its threads cannot run a node: pass "
        "async_mode='threading' or async_mode='gevent' to the server, and do not call "
        "eventlet.monkey_patch()"
    )


class _NodeState:
    """The state of a manager that belongs to one node. A forked process has another node."""

    def __init__(self, node: _NodeOrScope, channel: str, on_gap: Callable[[], None] | None) -> None:
        """Without `on_gap`, the manager does not listen."""
        self.node: Any = node.node
        name = quote(f"socketio.{channel}")
        self.emits: Any = node if isinstance(node, Scope | SyncScope) else node.scope(name)
        self.inbox: Any = None if on_gap is None else self.emits.client(on_gap=on_gap)
        self.has_met = False
        self.knows_sessions = False

    @property
    def ready(self) -> bool:
        """Whether the node can be used without waiting."""
        return self.has_met and bool(self.node.healthy)


async def _emit_and_flush(scope: Scope, text: str, *, needs_server: bool) -> None:
    """Publish an event, and wait until the servers have it: the process may end right afterwards.

    `confirm=` would wait for the members of a new node, and give up on a server that is paused.

    Raises:
        DrainError: a server has not acknowledged the event yet.
        NoMembersError: no server is running, and `needs_server` is true.
    """
    receipt = await scope.publish(_EMITS, text)
    await scope.node.flush(timeout=_FLUSH_S)
    unheard = needs_server and not receipt.members and not receipt.held
    if unheard and not await has_receivers(scope, _EMITS, _WAIT_S):
        raise NoMembersError("no server is running")


class _Sessions:
    """Lists the sessions of this server for all servers.

    Each session is a client that receives no messages. Sessions have their own scope, so that a
    process that only emits need not load the lists. A change is visible at once, and waits for
    nothing: all calls are also made within event loops.
    """

    def __init__(self) -> None:
        self._scope: SyncScope | None = None
        self._rooms: dict[tuple[str, str], set[Hashable]] = {}
        self._clients: dict[tuple[str, str], SyncClient | None] = {}

    def open(self, scope: SyncScope) -> None:
        """List the sessions in this scope, also those that are there already."""
        with _lock:
            if self._scope is None or self._scope.node.id != scope.node.id:
                self._scope = scope
                for session in tuple(self._clients):
                    self.add(*session)

    def begin(self, namespace: str, sid: str) -> None:
        """Remember the rooms of a session, which is not listed yet."""
        self._rooms[namespace, sid] = {None}

    def add(self, namespace: str, sid: str) -> None:
        """List a session in all its rooms."""
        session = namespace, sid
        self._clients[session] = None
        if self._scope is not None:
            client = self._clients[session] = self._scope.client(sid, max_pending=0)
            for room in tuple(self._rooms.get(session, ())):
                client.join(_channel_of(namespace, room))
        if session not in self._rooms:  # another thread ended it meanwhile
            self.end(namespace, sid)

    def end(self, namespace: str, sid: str) -> None:
        """Remove a session from all lists."""
        self._rooms.pop((namespace, sid), None)
        if (client := self._clients.pop((namespace, sid), None)) is not None:
            client.close()

    def enter(self, namespace: str, sid: str, room: Hashable) -> None:
        """List a session in this room, too."""
        if (rooms := self._rooms.get((namespace, sid))) is not None:
            rooms.add(room)
            if (client := self._clients.get((namespace, sid))) is not None:
                client.join(_channel_of(namespace, room))

    def leave(self, namespace: str, sid: str, room: Hashable) -> None:
        """Remove a session from the list of this room."""
        if (rooms := self._rooms.get((namespace, sid))) is not None:
            rooms.discard(room)
            if (client := self._clients.get((namespace, sid))) is not None:
                client.leave(_channel_of(namespace, room))


def _channel_of(namespace: str, room: Hashable) -> str:
    """Return the channel that lists a room; None is the room of everybody.

    Equal rooms have the same channel on all servers: 7 and "7" differ, "a" and a StrEnum "a" do
    not. JSON shows where the room ends, since clients can choose the name of a namespace.
    """
    return quote(f"{_json(room)} {namespace}")


def _find(scope: SyncScope, namespace: str, room: Any) -> list[str]:
    """Return the session ids that are listed in a room, or in any of several rooms."""
    found: dict[str, None] = {}
    several = hasattr(room, "__len__") and not isinstance(room, str)
    for one in room if several else [room]:
        members = scope.members(_channel_of(namespace, one))
        if not members and isinstance(one, str):  # each session is alone in a room of its name
            everybody = scope.members(_channel_of(namespace, None))
            members = tuple([member for member in everybody if member.id == one])
        found.update(dict.fromkeys([member.id for member in members]))
    return list(found)


class _Base(BaseManager):
    """The non-blocking part of both managers."""

    name = "crdtpubsub"
    _node_types: ClassVar[tuple[type, type]]

    def __init__(
        self,
        channel: str = "socketio",
        write_only: bool = False,
        logger: Any = None,
        json: Any = None,
        *,
        node: Node | Scope | SyncNode | SyncScope | None = None,
        **options: Any,
    ) -> None:
        _check_channel(options.pop("url", channel))
        if node is not None and not isinstance(node, self._node_types):
            expected = " or a ".join([kind.__name__ for kind in self._node_types])
            raise ConfigError(f"node must be a {expected}, got {short_repr(node)}")
        if node is not None and options:
            raise ConfigError(f"node cannot be combined with node options, got {[*options]}")
        patcher = sys.modules.get("eventlet.patcher")
        if patcher is not None and patcher.is_monkey_patched("thread"):
            _refuse_eventlet()
        checked: dict[str, Any] = {**options, "secret": None, "insecure": True}
        Node(**checked)  # opens nothing; the secret may be in the environment
        super().__init__(channel=channel, write_only=write_only, logger=logger, json=json)
        self._given: _NodeOrScope | None = node
        self._options = options
        self._listens = False
        self._state: _NodeState | None = None
        self._sessions = _Sessions()
        self._warned_at = -inf

    @property
    def host_id(self) -> str:
        """The id of this process, by which the listener recognises its own messages."""
        if self._host[0] != os.getpid():  # a web server loaded the application before it forked
            self.host_id = uuid4().hex
        return self._host[1]

    @host_id.setter
    def host_id(self, host_id: str) -> None:
        self._host = os.getpid(), host_id

    def set_server(self, server: Any) -> None:
        """See python-socketio."""
        if server.eio.async_mode == "eventlet":
            _refuse_eventlet()
        super().set_server(server)

    def _state_on(self, node: _NodeOrScope) -> _NodeState:
        with _lock:
            if self._state is None or self._state.node.id != node.node.id:
                on_gap = self._warn_of_gap if self._listens else None
                self._state = _NodeState(node, self.channel, on_gap)
            return self._state

    def _warn_of_gap(self) -> None:
        if monotonic() >= self._warned_at + _GAP_WARNING_S:
            self._warned_at = monotonic()
            (self.logger or log).warning(
                "clients of this server may have missed events, because it was paused, cut off or "
                "too slow"
            )

    def _open_sessions(self) -> SyncScope:
        """Open the lists of sessions, on the node of this manager."""
        node = (self._given or SyncNode.shared(**self._options)).node
        if isinstance(node, Node):  # python-socketio changes rooms in methods that cannot await
            node = SyncNode.__new__(SyncNode)._twin_of(node)  # noqa: SLF001
        if isinstance(self._given, Scope | SyncScope):
            scope = node.scope(quote(f"{self._given.name}.socketio-sessions"))
        else:
            scope = node.scope(quote(f"socketio-sessions.{self.channel}"))
        self._sessions.open(scope)
        return scope

    def _log(self, what: object, error: Exception) -> None:
        if isinstance(error, NoMembersError):
            self._get_logger().warning(
                "%s reached nobody: no server is running, or none answered in time", what
            )
        elif isinstance(error, DrainError):
            logger = self._get_logger() if self.server is None else self.logger or log
            logger.warning("%s has not reached all servers yet: %s", what, error)
        else:
            self._get_logger().error("%s failed: %s", what, error)

    def _list(self, change: Callable[..., None], *session: Any) -> None:
        try:
            change(*session)
        except (ClosedError, ForkedError):
            return  # the next node of this process will list all sessions
        except CrdtPubSubError as error:
            self._log("list of sessions", error)

    # ---------------------------------------------------------------- called by python-socketio

    def initialize(self) -> None:
        """See python-socketio."""
        self._listens = not self.write_only
        self._state = None  # the state of an earlier emit has no inbox
        super().initialize()

    def basic_enter_room(
        self, sid: str, namespace: str, room: Hashable, eio_sid: str | None = None
    ) -> None:
        """See python-socketio."""
        super().basic_enter_room(sid, namespace, room, eio_sid=eio_sid)
        if room is None:
            self._list(self._sessions.begin, namespace, sid)
        elif room != sid:
            self._list(self._sessions.enter, namespace, sid, room)

    def basic_leave_room(self, sid: str, namespace: str, room: Hashable) -> None:
        """See python-socketio."""
        super().basic_leave_room(sid, namespace, room)
        self._list(self._sessions.leave, namespace, sid, room)

    def pre_disconnect(self, sid: str, namespace: str) -> Any:
        """See python-socketio."""
        # First: the disconnect handler may tell the others who is still there.
        self._list(self._sessions.end, namespace, sid)
        return super().pre_disconnect(sid, namespace)

    def basic_disconnect(self, sid: str, namespace: str, **kwargs: Any) -> None:
        """See python-socketio."""
        self._list(self._sessions.end, namespace, sid)
        super().basic_disconnect(sid, namespace, **kwargs)


class AsyncManager(_Base, AsyncPubSubManager):
    """A client manager for `socketio.AsyncServer`, with which many processes are one server.

    `AsyncServer(client_manager=AsyncManager())` is the whole setting for the processes of one user
    on one host. The node of the process starts at the first client or emit.

    `AsyncManager(write_only=True)` emits from a process without a server, such as a script. Its
    `emit` returns when all servers have the event, or after 2 s.

    Args:
        channel: a name. Servers with different names do not know each other.
        write_only: only emit, and have no clients.
        logger: a logger to use instead of that of the server.
        json: a module like `json`, for `write_only`; a server has its own.
        node: a `Node` or a `Scope`, which the manager never closes. Servers in one scope are not
            separated by `channel`. None: `Node.shared(**options)`.
        options: arguments of `Node`, as for `Node.shared`: `seeds`, `bind`, `secret` and others.

    Raises:
        ConfigError: an argument is not valid, `node` is combined with `options`, or this process
            uses eventlet.
        TypeError: `Node` has no such argument.
    """

    _node_types = (Node, Scope)

    async def participants(self, namespace: str = "/", room: Any = None) -> list[str]:
        """Return the session ids of the clients in a room, on all servers.

        A session is listed from when its connect handler has accepted it until its disconnect
        handler is called. The sessions of a killed process disappear within milliseconds.

        Args:
            namespace: the Socket.IO namespace.
            room: a room, or a list of rooms; None: all clients of the namespace.

        Raises:
            BindError, ConfigError: the node of this process cannot start.
        """
        state, scope = await self._open(), self._open_sessions()
        if not state.knows_sessions:
            with suppress(TimeoutError):  # sessions may never stop changing
                await state.node.converged(timeout=_WAIT_S)
            state.knows_sessions = True
        return _find(scope, namespace, room)

    async def _join(self) -> _NodeState:
        """Start the node, and listen on it."""
        state = self._state_on(self._given or await Node.shared(**self._options))
        if state.inbox is not None:
            await state.inbox.join(_EMITS)
        return state

    async def _open(self) -> _NodeState:
        """Listen first and meet the other servers then: nothing is missed in between."""
        state = self._state
        if state is None or not state.ready:
            state = await self._join()
            with suppress(TimeoutError):
                await state.node.met(0, timeout=_WAIT_S)
            if state.inbox is not None:
                self._open_sessions()  # after `met`, which would wait during session churn
            state.has_met = True
        return state

    async def _publish(self, data: dict[str, Any]) -> None:
        text = self.json.dumps(data)
        try:
            state = await (self._open() if self._listens else self._join())
            if state.inbox is None:  # no client yet: a task queue may end this process at once
                await _emit_and_flush(state.emits, text, needs_server=self.write_only)
            else:
                await state.emits.publish(_EMITS, text, exclude=state.inbox)
        except _NETWORK_ERRORS as error:
            self._log(data["method"], error)

    async def _listen(self) -> AsyncIterator[Any]:
        while True:
            state = None
            try:
                state = await self._join()
                async for item in state.inbox:
                    if isinstance(item, Exit):
                        await state.inbox.join(_EMITS)
                    else:
                        yield item.data
                        await asyncio.sleep(0)  # reading a backlog never suspends
            except ClosedError:  # the node closed during a join
                if self._given is not None:  # its owner may yet start the node or reopen the scope
                    await asyncio.sleep(_POLL_S)
                    continue
            except CrdtPubSubError as error:
                self._log("listening", error)
                await asyncio.sleep(_RETRY_S)
                continue
            # The process ends, or this manager will be used again, on another node.
            while self._state is state:  # noqa: ASYNC110  (another thread sets the state)
                await asyncio.sleep(_POLL_S)

    async def pre_connect(self, eio_sid: str, namespace: str) -> str | None:
        """See python-socketio. The first clients wait until this server receives all emits."""
        sid: str | None = await super().pre_connect(eio_sid, namespace)
        if sid is not None and (self._state is None or not self._state.ready):
            try:
                await self._open()
            except CrdtPubSubError as error:
                self._log("connect", error)
            if self.is_pre_disconnected(sid, namespace):  # the client has not waited
                await self.disconnect(sid, namespace, ignore_queue=True)
                return None
        return sid

    async def connect(self, sid: str, namespace: str) -> str | None:
        """See python-socketio."""
        connected: str | None = await super().connect(sid, namespace)
        if connected is not None:
            self._list(self._sessions.add, namespace, connected)
        return connected

    async def _handle_disconnect(self, message: dict[str, Any]) -> None:
        if self.server is not None:  # a write-only manager has no server
            await super()._handle_disconnect(message)


class Manager(_Base, PubSubManager):
    """A client manager for `socketio.Server` and Flask-SocketIO: many processes are one server.

    `Server(client_manager=Manager())` or `SocketIO(app, client_manager=Manager())` is the whole
    setting for the processes of one user on one host. It works with threads, and with gevent after
    `monkey.patch_all()`. The node of the process starts at the first client or emit.

    `Manager(write_only=True)` emits from a process without a server, such as a cron script or a
    Celery worker. Its `emit` returns when all servers have the event, or after 2 s.

    The arguments and errors are those of `AsyncManager`, but `node` is a `SyncNode` or `SyncScope`.
    """

    _node_types = (SyncNode, SyncScope)

    def initialize(self) -> None:
        """See python-socketio."""
        if self.server is not None and "gevent" in self.server.async_mode:
            monkey = sys.modules.get("gevent.monkey")
            if monkey is None or not monkey.is_module_patched("threading"):
                raise ConfigError(
                    f"async_mode={self.server.async_mode!r} needs gevent.monkey.patch_all() at the "
                    "beginning of the program"
                )
        super().initialize()

    def participants(self, namespace: str = "/", room: Any = None) -> list[str]:
        """Return the session ids of the clients in a room, on all servers.

        See `AsyncManager.participants`.
        """
        state, scope = self._open(), self._open_sessions()
        if not state.knows_sessions:
            with suppress(TimeoutError):  # sessions may never stop changing
                state.node.converged(timeout=_WAIT_S)
            state.knows_sessions = True
        return _find(scope, namespace, room)

    def _join(self) -> _NodeState:
        """Start the node, and listen on it."""
        state = self._state_on(self._given or SyncNode.shared(**self._options))
        if state.inbox is not None:
            state.inbox.join(_EMITS)
        return state

    def _open(self) -> _NodeState:
        """Listen first and meet the other servers then: nothing is missed in between."""
        state = self._state
        if state is None or not state.ready:
            state = self._join()
            with suppress(TimeoutError):
                state.node.met(0, timeout=_WAIT_S)
            if state.inbox is not None:
                self._open_sessions()  # after `met`, which would wait during session churn
            state.has_met = True
        return state

    def _publish(self, data: dict[str, Any]) -> None:
        text = self.json.dumps(data)
        try:
            state = self._open() if self._listens else self._join()
            if state.inbox is None:  # no client yet: a task queue may end this process at once
                scope = state.emits._scope  # noqa: SLF001  (its asyncio twin)
                run(_emit_and_flush(scope, text, needs_server=self.write_only))
            else:
                state.emits.publish(_EMITS, text, exclude=state.inbox)
        except _NETWORK_ERRORS as error:
            self._log(data["method"], error)

    def _listen(self) -> Iterator[Any]:
        while True:
            state = None
            try:
                state = self._join()
                for item in state.inbox:
                    if isinstance(item, Exit):
                        state.inbox.join(_EMITS)
                    else:
                        yield item.data
                        self.server.sleep(0)  # reading a backlog never suspends
            except ClosedError:  # the node closed during a join
                if self._given is not None:  # its owner may yet start the node or reopen the scope
                    self.server.sleep(_POLL_S)
                    continue
            except CrdtPubSubError as error:
                self._log("listening", error)
                self.server.sleep(_RETRY_S)
                continue
            # The process ends, or this manager will be used again, on another node.
            while self._state is state:
                self.server.sleep(_POLL_S)

    def pre_connect(self, eio_sid: str, namespace: str) -> str | None:
        """See python-socketio. The first clients wait until this server receives all emits."""
        sid: str | None = super().pre_connect(eio_sid, namespace)
        if sid is not None and (self._state is None or not self._state.ready):
            try:
                self._open()
            except CrdtPubSubError as error:
                self._log("connect", error)
            if self.is_pre_disconnected(sid, namespace):  # the client has not waited
                self.disconnect(sid, namespace, ignore_queue=True)
                return None
        return sid

    def connect(self, sid: str, namespace: str) -> str | None:
        """See python-socketio."""
        connected: str | None = super().connect(sid, namespace)
        if connected is not None:
            self._list(self._sessions.add, namespace, connected)
        return connected

    def _handle_disconnect(self, message: dict[str, Any]) -> None:
        if self.server is not None:  # a write-only manager has no server
            super()._handle_disconnect(message)
