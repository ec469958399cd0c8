"""The queue of outgoing frames of one browser."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Generator, MutableMapping
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import coroutine
from typing import Any, Final

from crdtpubsub.asgi.frames import Outgoing

Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
"""The function by which an ASGI server sends."""

CLOSE_S: Final = 5.0
"""The longest wait to send the close frame to a browser that does not read."""


_DONE: Final = object()
"""The default for `next`, which avoids a `StopIteration` for each frame."""


class Outbox:
    """Frames for one browser, sent in their order and at once while the browser keeps up.

    A server that need not wait has written the frame when its `send` returns. Then no task is
    made: in a room of 100 that would cost half as much again as the delivery itself.
    """

    __slots__ = (
        "_busy",
        "_context",
        "_full",
        "_limit_bytes",
        "_run",
        "_send",
        "_waiting",
        "_writer",
        "pending_bytes",
    )

    def __init__(self, send: Send, limit_bytes: int, full: Callable[[], object]) -> None:
        """Create an outbox that calls `full` once, when more than `limit_bytes` wait."""
        self._send = send
        self._limit_bytes = limit_bytes
        self._full = full
        self._context = copy_context()  # of this connection: middleware may keep something there
        self._run = self._context.run
        self._writer: asyncio.Task[None] | None = None  # while the browser is slow
        self._waiting: deque[Outgoing] | None = None
        self._busy = False  # something waits, or the browser is gone
        self.pending_bytes = 0

    def put(self, frame: Outgoing) -> None:
        """Send a frame, after those that wait."""
        if self._busy:
            self._queue(frame)
            return
        steps = self._send(frame.event).__await__()
        try:
            pause = self._run(next, steps, _DONE)
        except Exception:  # noqa: BLE001  (each server has its own error for a disconnect)
            self.stop()
            return
        if pause is _DONE:
            return  # nearly always
        self._busy = True
        self._waiting = deque()
        self._writer = asyncio.create_task(self._write(steps, pause), context=self._context)

    def _queue(self, frame: Outgoing) -> None:
        if self._waiting is None:
            return  # the outbox is stopped
        self._waiting.append(frame)
        self.pending_bytes += frame.size_bytes
        if self.pending_bytes > self._limit_bytes:
            self.stop()
            self._full()

    async def _write(self, steps: Generator[Any, None, None], pause: Any) -> None:
        """Finish the frame that the server holds back, and then send those that wait."""
        try:
            await _finish(steps, pause)
            while self._waiting:
                frame = self._waiting.popleft()
                self.pending_bytes -= frame.size_bytes
                await self._send(frame.event)
        except Exception:  # noqa: BLE001  (each server has its own error for a disconnect)
            self.stop()
        else:
            self._waiting = self._writer = None
            self._busy = False

    def stop(self) -> None:
        """Drop the queued frames, and accept no more."""
        self._busy = True
        self._waiting = None
        self.pending_bytes = 0
        if self._writer is not None:
            self._writer.cancel()

    async def close(self, code: int) -> None:
        """Drop the queued frames, and close the web socket with that code."""
        self.stop()
        if self._writer is not None:
            await asyncio.wait([self._writer])
        for allowed in (code, code + 3000):  # Daphne refuses codes below 3000, except 1000
            with suppress(Exception):  # the web socket may be closed already
                async with asyncio.timeout(CLOSE_S):
                    await self._send({"type": "websocket.close", "code": allowed})
                return


@coroutine
def _finish(steps: Generator[Any, None, None], pause: Any) -> Generator[Any, None, None]:
    """Run the rest of an awaitable that has paused in its first step, outside of a task."""
    while True:
        try:
            yield pause
        except BaseException as error:  # noqa: BLE001  (the task was cancelled)
            resume = partial(steps.throw, error)
        else:
            resume = partial(next, steps)
        try:
            pause = resume()
        except StopIteration:
            return
