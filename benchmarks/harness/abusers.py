"""An application for browsers, and one connection of each kind that misuses it."""

import asyncio
import json
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from time import monotonic
from typing import Any, Final

from benchmarks.harness.processes import Pipe
from benchmarks.harness.web_socket import WAIT_S, WebSocket
from crdtpubsub.asgi import Channels, Join, Presence, Push

SHARED: Final = "shared"
"""The topic in which abusers that are admitted meet well-behaved browsers."""


async def authorize(join: Join) -> Presence:
    if join.topic == "staff":
        await asyncio.sleep(0.05)  # a database
        return Presence("eve")
    return Presence(os.urandom(4).hex())


sockets = Channels(authorize, relay=["message", "cursor"], latest=["cursor"])


@sockets.on("export")
async def export(push: Push) -> None:
    await asyncio.Event().wait()


@sockets.on("download")
async def download(push: Push) -> bytes:
    return bytes(200_000)


@sockets.on("ban")
async def ban(push: Push) -> None:
    await sockets.remove("staff", "eve")


async def app(scope: Any, receive: Any, send: Any) -> None:
    """Serve `sockets` with all default limits; for one connection with a timeout around `send`."""

    async def send_in_time(event: Any) -> None:
        async with asyncio.timeout(0.5):
            await send(event)

    await sockets(scope, receive, send_in_time if scope.get("query_string") == b"timeout" else send)


async def repeat(line: WebSocket, text: str, *, per_s: float, times: int | None = None) -> None:
    frame, began_at = line.encode(text), monotonic()
    for n in count() if times is None else range(times):
        await asyncio.sleep(began_at + n / per_s - monotonic())
        line.write(frame)


async def flood(line: WebSocket, text: str, times: int) -> None:
    """Send as fast as the server reads, until it closes the connection."""
    frame = line.encode(text)
    at_once = min(times, 65_536 // len(frame))
    for _ in range(times // at_once):
        await line.writable.wait()
        line.write(frame * at_once)
        await asyncio.sleep(0)


def push(event: str, payload: str = "{}", topic: str = SHARED) -> str:
    return f'["1","2","{topic}","{event}",{payload}]'


def numbers(number: str, times: int) -> str:
    return push("message", f'{{"a":[{",".join([number] * times)}]}}')


async def compressed_numbers(line: WebSocket) -> None:
    await flood(line, numbers("1", 32_000), 300)


async def growing_numbers(line: WebSocket) -> None:
    await line.join(SHARED)
    await flood(line, numbers("1e15", 13_000), 20)
    await repeat(line, numbers("1e15", 13_000), per_s=2)


async def long_heartbeats(line: WebSocket) -> None:
    await flood(line, push("heartbeat", json.dumps({"x": "x" * 60_000}), "phoenix"), 2_000)


async def short_pushes(line: WebSocket) -> None:
    await line.join(SHARED)
    await flood(line, push("message", json.dumps({"text": "x" * 200})), 8_000)


async def fast_mouse(line: WebSocket) -> None:
    await line.join(SHARED)
    await repeat(line, push("message", '{"x":1}'), per_s=144)


async def fast_mouse_latest(line: WebSocket) -> None:
    await line.join(SHARED)
    await repeat(line, push("cursor", '{"x":1}'), per_s=144)


async def slow_handler(line: WebSocket) -> None:
    await line.join(SHARED)
    await repeat(line, push("export"), per_s=90)


async def join_under_way(line: WebSocket) -> None:
    await line.join(SHARED)
    await asyncio.gather(
        repeat(line, push("phx_join", topic="staff"), per_s=20), repeat(line, push("ban"), per_s=5)
    )


async def never_reads(line: WebSocket) -> None:
    await line.join(SHARED)
    line.transport.pause_reading()
    await repeat(line, push("download"), per_s=20, times=40)


async def white_space(line: WebSocket) -> None:
    await repeat(line, push("heartbeat", topic="phoenix").center(60_000), per_s=4)


ABUSERS: Final[dict[Callable[[WebSocket], Awaitable[None]], dict[str, Any]]] = {
    fast_mouse: {},
    fast_mouse_latest: {},
    slow_handler: {},
    join_under_way: {},
    white_space: {},
    growing_numbers: {},
    never_reads: {"query": "timeout"},
    compressed_numbers: {"compress": True},
    long_heartbeats: {},
    short_pushes: {},
}
"""What each does, and how it connects."""

FLOODS: Final = (compressed_numbers, long_heartbeats, short_pushes)
"""The abusers that the server must disconnect."""


async def abuse(pipe: Pipe, port: int, apart_s: float) -> None:
    """On request start the abusers, one after the other; on the next, report what each was told."""
    told: dict[str, Counter[str]] = {abuser.__name__: Counter() for abuser in ABUSERS}
    lines: dict[str, WebSocket] = {}

    async def run(abuser: Callable[[WebSocket], Awaitable[None]], delay_s: float) -> None:
        def count_errors(frame: bytes) -> None:
            if b'"status":"error"' in frame[:100]:
                told[abuser.__name__][json.loads(frame)[4]["response"]["reason"]] += 1

        await asyncio.sleep(delay_s)
        line = lines[abuser.__name__] = await WebSocket.open(port, count_errors, **ABUSERS[abuser])
        await abuser(line)

    pipe.send("ready")
    await pipe.receive_async()
    tasks = {x: asyncio.create_task(run(x, n * apart_s)) for n, x in enumerate(ABUSERS)}
    await pipe.receive_async()
    for abuser in tasks.keys() - FLOODS:
        tasks[abuser].cancel()
    with suppress(TimeoutError):  # a starved server has read too little to notice a flood yet
        async with asyncio.timeout(WAIT_S):
            for abuser in FLOODS:
                await tasks[abuser]
                await lines[abuser.__name__].closed.wait()
    for task in tasks.values():
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    for name, line in lines.items():
        if line.close_code is not None:
            told[name]["closed"] = line.close_code
        line.transport.abort()
    pipe.send({name: dict(reasons) for name, reasons in told.items()})
