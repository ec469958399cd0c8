"""A Socket.IO server of asyncio: `python -m tests.integrations.socketio.asyncio_server`."""

import asyncio
from collections.abc import Callable
from typing import Any

import socketio
import uvicorn

from crdtpubsub.socketio import AsyncManager
from tests.integrations.socketio.handlers import handlers, listens

sio = socketio.AsyncServer(async_mode="asgi", client_manager=AsyncManager())
app = socketio.ASGIApp(sio)


@sio.event
async def connect(sid: str, environ: object, auth: dict[str, Any] | None) -> bool:
    for room in (auth or {}).get("rooms", []):
        await sio.enter_room(sid, room)
    return not (auth or {}).get("refuse")


@sio.event
async def disconnect(sid: str, reason: str) -> None:
    if "relatives" in sio.rooms(sid):  # the clients of an earlier test may leave late
        await sio.emit("left", [sid, await sio.manager.participants()], room="relatives")


def awaited(handler: Callable[..., Any]) -> Callable[..., Any]:
    async def handle(*args: Any) -> Any:
        return await handler(*args)

    return handle


class Server(uvicorn.Server):
    async def startup(self, sockets: Any = None) -> None:
        await super().startup(sockets)
        listens(self.servers[0].sockets[0].getsockname()[1])


if __name__ == "__main__":
    for name, handler in handlers(sio).items():
        sio.on(name, awaited(handler))
    config = uvicorn.Config(app, port=0, log_level="warning", lifespan="off")
    asyncio.run(Server(config).serve())
