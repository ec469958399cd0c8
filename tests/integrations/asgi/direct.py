"""`Channels` without a server, and a `TestClient` that also sends what no browser would."""

import asyncio
import json
from collections.abc import AsyncIterator, Coroutine, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from crdtpubsub import Node
from crdtpubsub.asgi import Channels, Join, Presence, TestClient
from tests.support.nodes import nodes


async def by_token(join: Join) -> Presence | None:
    """Accept any user with a token."""
    return Presence(join.token, join.params) if join.token else None


class Database:
    """Bans, whose first answer is on its way until the test releases it."""

    def __init__(self) -> None:
        self.banned: set[str | None] = set()
        self.queries = 0
        self.asked, self.answered = asyncio.Event(), asyncio.Event()

    async def authorize(self, join: Join) -> Presence | None:
        allowed = join.token not in self.banned
        self.queries += 1
        self.asked.set()
        await self.answered.wait()
        return await by_token(join) if allowed else None


@asynccontextmanager
async def site(**options: Any) -> AsyncIterator[tuple[Channels, Node]]:
    """An application on a node of its own."""
    async with nodes(1, codec=options.pop("codec", None)) as (node,):
        yield Channels(**{"authorize": by_token, "relay": ["message"], **options}, node=node), node


def await_in_thread(work: Coroutine[Any, Any, None]) -> None:
    """Run a call while this event loop, which also receives for nodes, stands still."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(asyncio.run, work).result()


class Raw(TestClient):
    """Sends frames without waiting for their replies, and keeps all text frames.

    It stands between the client and the application, as an ASGI middleware does.
    """

    def __init__(self, app: Any, token: str | None = None, **options: Any) -> None:
        super().__init__(partial(self._serve, app), token=token, **options)
        self.frames: list[Any] = []
        self.close_code: int | None = None
        self.ignores_close = False
        self.unread = asyncio.Queue[Any]()  # the ASGI events that the application has yet to read
        self.is_reading = asyncio.Event()  # without it, the application's `send` blocks
        self.is_reading.set()
        self.task: asyncio.Task[Any] | None = None  # in which the application runs

    def send_text(self, text: str) -> None:
        self.unread.put_nowait({"type": "websocket.receive", "text": text})

    def send(self, topic: str, event: str, payload: Any = "{}", ref: Any = "raw") -> None:
        """Send a frame whose payload is JSON already, or can be written as JSON."""
        text = payload if isinstance(payload, str) else json.dumps(payload)
        self.send_text(f'[null,{json.dumps(ref)},"{topic}","{event}",{text}]')

    def events(self, name: str) -> list[Any]:
        return [frame[4] for frame in self.frames if frame[3] == name]

    def replies(self) -> list[str]:
        """`ok` or the reason, for the frames of `send` in the order of their replies."""
        replies = [frame[4] for frame in self.frames if frame[1] == "raw"]
        return [reply["response"].get("reason", reply["status"]) for reply in replies]

    async def _serve(self, app: Any, scope: Any, receive: Any, send: Any) -> None:
        async def forward() -> None:
            while True:
                self.unread.put_nowait(await receive())

        async def record(sent: MutableMapping[str, Any]) -> None:
            await self.is_reading.wait()
            if "text" in sent:
                self.frames.append(json.loads(sent["text"]))
            self.close_code = sent.get("code")
            if not (self.close_code and self.ignores_close):
                await send(sent)

        self.task = asyncio.current_task()
        forwarding = asyncio.create_task(forward())
        try:
            await app(scope, self.unread.get, record)
        finally:
            forwarding.cancel()
