"""The kinds of sites. Each of the two workers of a site has its own instance."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from importlib import import_module
from typing import Any, Final

from benchmarks.workload.buses import spawn
from crdtpubsub import Client, Node, Snapshot, Watch
from crdtpubsub.asgi import Channels, Join, Presence, TestClient

Call = Callable[[str], Awaitable[object]]
"""A call about one room."""

AT_ONCE: Final = 100
"""How many rooms are opened at the same time."""

POLL_S: Final = 0.05
WAIT_S: Final = 600.0


class Site:
    """The *owner* has a member with metadata in each room, and the *watcher* watches each room."""

    def __init__(self, node: Node, rooms: int, *, sharded: bool) -> None:
        self.node = node
        self.scope = node.scope("site", sharded=sharded)
        self.rooms = [f"user.{number:06}" for number in range(rooms)]
        self.visitor = self.scope.client()
        self.users: list[Client] = []
        self._online = 0

    async def in_all_rooms(self, call: Call) -> None:
        for start in range(0, len(self.rooms), AT_ONCE):
            await asyncio.gather(*map(call, self.rooms[start : start + AT_ONCE]))

    def new_user(self) -> Client:
        self.users.append(self.scope.client())
        return self.users[-1]

    async def start(self) -> None:
        """Set up what both workers need."""

    async def occupy(self, room: str) -> None:
        """Add the owner's member."""
        await self.new_user().join(
            room, meta={"key": room, "meta": {}}, wait=False
        )  # as a browser has

    async def observe(self, room: str) -> None:
        """Open the watcher's side of a room."""
        watch = self.watch(room)
        snapshot = await anext(watch)
        assert isinstance(snapshot, Snapshot)
        self._online += len(snapshot.members)
        spawn(self._count_online(watch, len(snapshot.members)))

    def watch(self, room: str) -> Watch:
        return self.scope.watch(room)

    async def _count_online(self, watch: Watch, count: int) -> None:
        async for item in watch:
            if isinstance(item, Snapshot):
                added = len(item.members) - count
            else:
                added = len(item.joined) - len(item.left)
            count += added
            self._online += added

    async def wait_for_members(self, count: int) -> None:
        """Wait until the watcher sees that many members of the owner in each room."""
        while self._online != count * len(self.rooms):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    def calls(self) -> dict[str, Call]:
        return {"join, update, leave": self._visit, "watch": self._watch_briefly}

    async def _visit(self, room: str) -> None:
        await self.visitor.join(room, wait="all")
        await self.visitor.update(room, meta={"typing": True})
        await self.visitor.leave(room)
        await self.scope.synced()

    async def _watch_briefly(self, room: str) -> None:
        async with self.watch(room) as watch:
            await anext(watch)


class WatchSite(Site):
    """Plain watches, and the calls of a scope."""

    def calls(self) -> dict[str, Call]:
        return super().calls() | {
            "members, count": self._read,
            "wait_for a new room": lambda room: self.scope.wait_for(self._beside(room), 0),
            "publish": lambda room: self.scope.publish(room, 1, confirm=WAIT_S),
            "send": self._send,
            "subscribe": self._subscribe,
            "add_channel, del_channel": self._add_and_delete,
        }

    def _beside(self, room: str) -> str:
        return f"{room}.{self.node.id}"

    async def _read(self, room: str) -> None:
        assert len(self.scope.members(room)) == self.scope.count(room)
        self.scope.local_members(room)

    async def _send(self, room: str) -> None:
        await self.scope.send(self.scope.members(room)[0], 1, confirm=WAIT_S)

    async def _subscribe(self, room: str) -> None:
        async with self.scope.subscribe(room):
            pass

    async def _add_and_delete(self, room: str, **options: bool) -> None:
        channel = self._beside(room)
        await self.scope.add_channel(channel, **options)
        await self.visitor.join(channel, wait="all")
        await self.scope.del_channel(channel)


class LastingSite(WatchSite):
    """Each room is also a channel that outlives its node."""

    async def observe(self, room: str) -> None:
        await self.scope.add_channel(room, outlives_node=True)
        await super().observe(room)

    def calls(self) -> dict[str, Call]:
        return {"add_channel, del_channel": partial(self._add_and_delete, outlives_node=True)}


class GraceSite(Site):
    def watch(self, room: str) -> Watch:
        return self.scope.watch(room, grace_s=0.2, interval=0.05)


class PrefixSite(Site):
    def watch(self, room: str) -> Watch:
        return self.scope.watch(prefix=room)


class PatternSite(Site):
    """Each room also has a subscriber to a pattern."""

    async def occupy(self, room: str) -> None:
        subscription = await self.scope.subscribe(pattern=f"{room}.*", wait=False).__aenter__()
        self.users.append(subscription.client)
        await subscription.client.join(room, wait=False)

    def calls(self) -> dict[str, Call]:
        return {
            "publish": lambda room: self.scope.publish(f"{room}.news", 1, confirm=WAIT_S),
            "subscribe": self._subscribe,
        }

    async def _subscribe(self, room: str) -> None:
        async with self.scope.subscribe(pattern=f"{room}.mail.*"):
            pass


class QueueSite(Site):
    """The member of each room is in a queue group."""

    async def occupy(self, room: str) -> None:
        await self.new_user().join(room, queue="workers", wait=False)

    def calls(self) -> dict[str, Call]:
        return {
            "publish": lambda room: self.scope.publish(room, 1, key=room, confirm=WAIT_S),
            "subscribe, request": self._request,
        }

    async def _request(self, room: str) -> None:
        async with self.scope.subscribe(f"{room}.rpc", queue="workers") as requests:
            reply = asyncio.create_task(self.scope.request(f"{room}.rpc", 1, timeout=WAIT_S))
            await (await requests.get()).reply(2)
            await reply


class BrowserSite(Site):
    """The watcher serves `Channels`, and has a browser in each topic."""

    async def start(self) -> None:
        self._sockets = Channels(self._authorize, node=self.scope, events_per_s=1e6, idle_s=WAIT_S)
        self._guest = await self._connect("guest")
        await self._guest.join("lobby")
        self._pages: dict[str, TestClient] = {}
        for start in range(0, len(self.rooms), AT_ONCE):
            page = await self._connect(f"page-{start}")
            self._pages.update(dict.fromkeys(self.rooms[start : start + AT_ONCE], page))

    async def _authorize(self, join: Join) -> Presence:
        return Presence(str(join.token))

    async def _connect(self, user: str) -> TestClient:
        return await TestClient(self._sockets, token=user, timeout=WAIT_S).__aenter__()

    async def occupy(self, room: str) -> None:
        await super().occupy(f"web:{room}")

    async def observe(self, room: str) -> None:
        await self._pages[room].join(room)

    async def wait_for_members(self, count: int) -> None:
        await self.in_all_rooms(lambda room: self._pages[room].presences(room, 1 + count))

    def calls(self) -> dict[str, Call]:
        sockets = self._sockets
        return {
            "join, leave": self._visit,
            "publish": lambda room: sockets.publish(room, {}, confirm=WAIT_S),
            "presences": sockets.presences,
            "remove": lambda room: sockets.remove(room, "guest", confirm=WAIT_S),
            "close_topic": lambda room: sockets.close_topic(f"{room}.x", confirm=WAIT_S),
            "disconnect": lambda room: sockets.disconnect(room, confirm=WAIT_S),
        }

    async def _visit(self, room: str) -> None:
        await self._guest.join(room)
        await self._guest.leave(room)


class ListedSite(Site):
    """An integration without watches. Both workers have a member in each room."""

    list_room: Callable[[str], Awaitable[list[str]]]

    async def observe(self, room: str) -> None:
        await self.occupy(room)

    async def wait_for_members(self, count: int) -> None:
        for room in (self.rooms[0], self.rooms[-1]):
            while len(await self.list_room(room)) != 1 + count:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)


class DjangoSite(ListedSite):
    async def start(self) -> None:
        self._layer = import_module("crdtpubsub.django").ChannelLayer(node=self.scope)
        self.list_room = self._layer.group_channels

    async def occupy(self, room: str) -> None:
        channel = await self._layer.new_channel()
        spawn(self._consume(channel))
        await self._layer.group_add(room, channel)

    async def _consume(self, channel: str) -> None:
        while True:
            await self._layer.receive(channel)

    def calls(self) -> dict[str, Call]:
        return {"add, send, discard": self._visit, "group_channels": self.list_room}

    async def _visit(self, room: str) -> None:
        channel = await self._layer.new_channel()
        await self._layer.group_add(room, channel)
        await self._layer.group_send(room, {"type": "news"})
        await self._layer.receive(channel)
        await self._layer.group_discard(room, channel)


class SocketIoSite(ListedSite):
    async def start(self) -> None:
        self._manager = import_module("crdtpubsub.socketio").AsyncManager(node=self.node)
        self._server = import_module("socketio").AsyncServer(client_manager=self._manager)
        self._server._send_eio_packet = self._discard_packet  # noqa: SLF001  (there is no socket)
        self._server.manager_initialized = True
        self._manager.initialize()
        self.list_room = lambda room: self._manager.participants("/", room)

    async def _discard_packet(self, *_: object) -> None:
        pass

    async def _connect(self, connection: str, room: str) -> Any:
        sid = await self._manager.pre_connect(connection, "/")
        await self._manager.connect(sid, "/")
        await self._server.enter_room(sid, room)
        return sid

    async def occupy(self, room: str) -> None:
        await self._connect(room, room)

    def calls(self) -> dict[str, Call]:
        return {
            "connect, disconnect": self._visit,
            "emit": self._emit,
            "participants": self.list_room,
            "participants, empty room": lambda room: self.list_room(f"{room}.x"),
        }

    async def _visit(self, room: str) -> None:
        await self._server.disconnect(await self._connect("guest", room))

    async def _emit(self, room: str) -> None:
        await self._server.emit("news", 1, room=room)
        await self.node.flush()


SITES: Final[dict[str, type[Site]]] = {
    "watches": WatchSite,
    "watches-sharded": WatchSite,
    "lasting": LastingSite,
    "grace": GraceSite,
    "grace-sharded": GraceSite,
    "prefixes": PrefixSite,
    "patterns": PatternSite,
    "patterns-sharded": PatternSite,
    "queues": QueueSite,
    "queues-sharded": QueueSite,
    "browsers": BrowserSite,
    "browsers-sharded": BrowserSite,
    "django": DjangoSite,
    "socketio": SocketIoSite,
}
"""Lasting channels, prefix watches, the Django layer and Socket.IO cannot use a sharded scope."""
