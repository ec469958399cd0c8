"""A chat on broadcaster that shows who is online on all worker processes, without Redis.

    .venv/bin/pip install -q -e '.[broadcaster,examples]'
    .venv/bin/uvicorn --workers 4 examples.broadcaster_chat.app:app

Then open http://127.0.0.1:8000 in a few tabs. Messages go through `Broadcast`. Broadcaster has no
presence, so the list of users comes from the node that the backend runs.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from broadcaster import Broadcast
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

from crdtpubsub import Node, Scope
from crdtpubsub.broadcaster import Backend

ROOM = "lobby"
broadcast = Broadcast(backend=Backend())


async def chat(socket: WebSocket) -> None:
    """Serve one browser."""
    name = socket.query_params.get("name", "somebody")[:32]
    people = (await Node.shared()).scope("broadcaster_chat")
    await socket.accept()
    async with broadcast.subscribe(ROOM) as events, people.client(max_pending=0) as person:
        await person.join(ROOM, meta=f"{name} on worker {os.getpid()}")
        senders = [
            asyncio.create_task(send_messages(socket, events)),
            asyncio.create_task(send_people(socket, people)),
        ]
        try:
            async for text in socket.iter_json():
                await broadcast.publish(ROOM, json.dumps({"name": name, "text": str(text)[:2000]}))
        finally:
            for sender in senders:
                sender.cancel()
            await asyncio.gather(*senders, return_exceptions=True)


async def send_messages(socket: WebSocket, events: AsyncIterator[Any]) -> None:
    async for event in events:
        await socket.send_text(event.message)


async def send_people(socket: WebSocket, people: Scope) -> None:
    async for _ in people.watch(ROOM, interval=0.05):
        await socket.send_json({"online": sorted(member.meta for member in people.members(ROOM))})


async def page(_: Request) -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@asynccontextmanager
async def lifespan(_: Starlette) -> AsyncIterator[None]:
    async with broadcast:
        yield


app = Starlette(routes=[Route("/", page), WebSocketRoute("/", chat)], lifespan=lifespan)
