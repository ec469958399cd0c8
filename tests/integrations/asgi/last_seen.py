"""A site that records its leaves in the file `leaves`, in each way of serving `Channels`."""

import asyncio
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.routing import Mount

from crdtpubsub.asgi import Channels, Join, Leave, Presence, node_lifespan


async def authorize(join: Join) -> Presence:
    return Presence(join.params["name"])


def store(key: str) -> None:
    with Path("leaves").open("a", encoding="utf-8") as file:
        print(key, file=file)


async def on_leave(leave: Leave) -> None:
    await asyncio.sleep(0.3)  # a slow database
    await asyncio.to_thread(store, leave.presence.key)
    await sockets.publish("leaves", {"key": leave.presence.key})


async def without_lifespan(scope: Any, receive: Any, send: Any) -> None:
    raise ValueError("only HTTP")


sockets = Channels(authorize, on_leave=on_leave)
wrapped = sockets.wrap(without_lifespan, "/socket")
mounted = Starlette(routes=[Mount("/socket", sockets)])
with_node_lifespan = Starlette(routes=[Mount("/socket", sockets)], lifespan=node_lifespan)
