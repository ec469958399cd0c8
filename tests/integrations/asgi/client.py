"""A server for an application in this process, and a client that speaks as a browser does."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

for needed in ("uvicorn", "websockets"):
    pytest.importorskip(needed, reason=f"{needed} is not installed: pip install -e '.[dev]'")

import uvicorn  # noqa: E402
from websockets.asyncio.client import ClientConnection, connect  # noqa: E402
from websockets.exceptions import ConnectionClosed  # noqa: E402

from tests.support.processes.cluster import WAIT_S  # noqa: E402


@asynccontextmanager
async def served(app: Any, **options: Any) -> AsyncIterator[int]:
    """The port where uvicorn serves an application."""
    given = {"port": 0, "log_level": "warning", "lifespan": "off", **options}
    server = uvicorn.Server(uvicorn.Config(app, **given))
    running = asyncio.create_task(server.serve())
    try:
        while not server.started:
            assert not running.done()
            await asyncio.sleep(0.005)
        yield server.servers[0].sockets[0].getsockname()[1]
    finally:
        server.should_exit = True
        await running


class Browser:
    """The state of a page with the npm package: replies, events and the presence list."""

    def __init__(self, line: ClientConnection) -> None:
        self.line = line
        self.frames: list[Any] = []
        self.online: dict[str, dict[str, dict[str, Any]]] = {}  # key -> phx_ref -> metadata
        self.absences: list[str] = []  # keys that were gone for a moment
        self.came = asyncio.Event()
        self.closed: int | None = None
        self._ref = 0

    async def listen(self) -> None:
        """Keep all frames."""
        with suppress(ConnectionClosed):
            async for frame in self.line:
                self._keep(json.loads(frame) if isinstance(frame, str) else frame)
        self.closed = self.line.close_code
        self.came.set()

    def _keep(self, frame: Any) -> None:
        self.frames.append(frame)
        self.came.set()
        if isinstance(frame, bytes):
            return
        if frame[3] == "presence_state":
            self.online = {}
            self._show(frame[4])
        elif frame[3] == "presence_diff":
            self._show(frame[4]["joins"])
            for key, person in frame[4]["leaves"].items():
                for meta in person["metas"]:
                    del self.online[key][meta["phx_ref"]]  # it was there
                if not self.online[key]:
                    del self.online[key]
                    self.absences.append(key)

    def _show(self, people: dict[str, Any]) -> None:
        for key, person in people.items():
            metas = {meta.pop("phx_ref"): meta for meta in person["metas"]}
            self.online.setdefault(key, {}).update(metas)

    @property
    def people(self) -> dict[str, list[Any]]:
        """The presence list: key -> metadata of each connection."""
        return {key: list(metas.values()) for key, metas in self.online.items()}

    async def until(self, holds: Callable[[], Any]) -> Any:
        """Wait until `holds()` is true, and return its result."""
        async with asyncio.timeout(WAIT_S):
            while not (found := holds()):
                self.came.clear()
                await self.came.wait()
        return found

    def events(self, name: str, topic: str | None = None) -> list[Any]:
        """The payloads of all events of that name."""
        texts = [frame for frame in self.frames if isinstance(frame, list)]
        return [one[4] for one in texts if one[3] == name and topic in {None, one[2]}]

    async def event(self, name: str, count: int = 1) -> Any:
        """Wait for event number `count` of that name, and return its payload."""
        return (await self.until(lambda: self.events(name)[count - 1 :]))[0]

    async def send(self, *frame: Any) -> None:
        """Send five parts as a frame."""
        await self.line.send(json.dumps(frame))

    async def push(self, topic: str, event: str, payload: Any = None, join_ref: Any = "1") -> Any:
        """Send an event; return the status and the response."""
        self._ref += 1
        ref = f"r{self._ref}"
        await self.send(join_ref, ref, topic, event, {} if payload is None else payload)
        reply = await self.until(lambda: [one for one in self.frames if one[1] == ref])
        assert reply[0][:4] == [join_ref, ref, topic, "phx_reply"]
        return reply[0][4]["status"], reply[0][4]["response"]

    async def join(self, topic: str, join_ref: str = "1", **params: Any) -> None:
        """Join a topic, and wait for the list of who is online."""
        told = len(self.events("presence_state", topic))
        assert await self.push(topic, "phx_join", params, join_ref) == ("ok", {})
        await self.until(lambda: len(self.events("presence_state", topic)) > told)


@asynccontextmanager
async def browser(port: int, path: str = "/websocket", **options: Any) -> AsyncIterator[Browser]:
    """A connected browser."""
    async with connect(f"ws://127.0.0.1:{port}{path}", **options) as line:
        made = Browser(line)
        listener = asyncio.create_task(made.listen())
        try:
            yield made
        finally:
            await line.close()
            await listener
