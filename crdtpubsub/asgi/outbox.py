"""The queue of outgoing frames of one browser."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from typing import Any, Final

from crdtpubsub.asgi.frames import Outgoing

Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
"""The function by which an ASGI server sends."""

CLOSE_S: Final = 5.0
"""The longest wait to send the close frame to a browser that does not read."""

TURN_BYTES: Final = 2 * 1024 * 1024
"""A writer yields to other tasks after this much: twice what the fan-out gives it in a turn."""

SEND_BYTES: Final = 4096
"""A call of `send` costs as much time as this many bytes in its frame."""


class Outbox:
    """Frames for one browser, which a task of that connection sends in their order.

    No other task may call `send`, not even while it need not wait: a timeout or a cancel scope of
    middleware belongs to the task that enters it.
    """

    __slots__ = (
        "_failed",
        "_full",
        "_idle",
        "_limit_bytes",
        "_pending_bytes",
        "_send",
        "_sending",
        "_stopped",
        "_waiting",
        "_writer",
    )

    def __init__(
        self, send: Send, limit_bytes: int, full: Callable[[], object], failed: Callable[[], object]
    ) -> None:
        """Start the writer. Call `full` above `limit_bytes`, or `failed` if `send` raises."""
        self._send = send
        self._limit_bytes = limit_bytes
        self._full = full
        self._failed = failed
        self._waiting: deque[Outgoing] = deque()
        self._pending_bytes = 0
        self._sending = self._stopped = False
        self._idle: asyncio.Future[None] | None = None  # the writer waits for it
        self._writer = asyncio.create_task(self._write())

    def put(self, frame: Outgoing) -> None:
        """Send a frame, after those that wait."""
        if self._stopped:
            return
        self._waiting.append(frame)
        self._pending_bytes += frame.size_bytes
        if (idle := self._idle) is not None:
            self._idle = None
            if not idle.done():  # else the event loop has cancelled the writer
                idle.set_result(None)
        elif self._sending and self._pending_bytes > self._limit_bytes:
            self.stop()
            self._full()

    async def _write(self) -> None:
        loop, waiting, send = asyncio.get_running_loop(), self._waiting, self._send
        try:
            while True:
                turn_bytes = 0
                while waiting and turn_bytes < TURN_BYTES:
                    event, size_bytes = waiting.popleft()
                    self._pending_bytes -= size_bytes
                    turn_bytes += SEND_BYTES + size_bytes
                    self._sending = True
                    await send(event)
                    self._sending = False
                    del event  # or an idle connection would keep its last frame
                if self._stopped:
                    return  # middleware has swallowed the cancellation
                if waiting:
                    await asyncio.sleep(0)
                else:
                    self._idle = loop.create_future()
                    await self._idle
        except Exception:  # noqa: BLE001  (each server has its own error for a disconnect)
            self.stop()
            self._failed()

    def stop(self) -> None:
        """Drop the queued frames, and accept no more."""
        self._stopped = True
        self._waiting.clear()
        self._writer.cancel()

    async def close(self, code: int) -> None:
        """Drop the queued frames, and close the web socket with that code."""
        self.stop()
        await asyncio.wait([self._writer])
        for allowed in (code, code + 3000):  # Daphne refuses codes below 3000, except 1000
            with suppress(Exception):  # the web socket may be closed already
                async with asyncio.timeout(CLOSE_S):
                    await self._send({"type": "websocket.close", "code": allowed})
                return
