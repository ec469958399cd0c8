"""The queue of a consumer or worker, and the detection of readers that have ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any, Final, Literal
from weakref import ref

from crdtpubsub import Client, Exit

GONE_S: Final = 5.0
"""A consumer whose task has ended and whose `receive` was cancelled is gone. But a task that uses
`asyncio.wait_for` looks the same between two calls, so wait this long for the next."""


class Inbox:
    """The messages for one channel name in this process.

    Channels never says that a consumer has ended: it only cancels `receive`, and after some errors
    not even that. Channels calls `new_channel` in the task that runs the consumer (the creator),
    and each `receive` in a new task (the reader). The inbox watches both tasks.
    """

    def __init__(self, client: Client, *, joined: bool = True) -> None:
        """Create the inbox, with the current task as its creator.

        `joined`: False until the reader of a normal channel has joined its queue group.
        """
        self.client = client
        self.joined = joined
        self._creator = _this_task()
        self.follows_creator = True
        """Whether the inbox stays open while the task that created it runs.

        This holds for the first inbox of a task, which is that of the consumer, and for the latest.
        Inboxes in between served for single replies, and would accumulate.
        """
        self._reader: Callable[[], asyncio.Task[Any] | None] = lambda: None
        self._reading = 0  # calls of `get`
        self._last_read: Literal["", "got", "cancelled"] = ""
        self._idle_since = monotonic()

    async def get(self) -> bytes:
        """Return the next message. A cancelled call loses none."""
        reader = self._reader()
        if reader is None or reader.done():  # else the same task still reads
            self._reader = _this_task()
        self._reading += 1
        try:
            while True:
                item = await self.client.get()
                if item.__class__ is not Exit:  # an Exit only reports removal from a group
                    self._last_read = "got"
                    data: bytes = item.data  # type: ignore[union-attr]
                    return data
        except (asyncio.CancelledError, GeneratorExit):  # the latter if nobody kept the task
            self._last_read = "cancelled"
            raise
        finally:
            self._reading -= 1
            self._idle_since = monotonic()

    def idle_s(self) -> float:
        """Return for how many seconds nobody has been reading; 0 while somebody is."""
        reader = self._reader()
        if self._reading and reader is not None and not reader.get_loop().is_closed():
            return 0.0
        return monotonic() - self._idle_since

    def is_abandoned(self, expiry_s: float) -> bool:
        """Return whether the consumer has ended, as far as one can tell."""
        reader, creator = self._reader(), self._creator()
        # A task that creates a channel for each reply, and reads it itself, must not keep them all.
        follows_reader = reader is not creator or bool(self.client.channels)
        running = (self.follows_creator and _runs(creator)) or (
            follows_reader and _runs(reader) and not _is_receive(reader)
        )
        if not (idle_s := self.idle_s()):
            return not running and _is_receive(reader) and not getattr(reader, "_callbacks", True)
        if running and self._last_read != "cancelled":
            return False  # the consumer handles a message, or has not begun to read
        gone = self._last_read == "cancelled" and not running
        return idle_s >= (min(GONE_S, expiry_s) if gone else expiry_s)

    def end_reads(self) -> None:
        """Cancel a call of `get` that nobody waits for any more."""
        reader = self._reader()
        if self._reading and reader is not None and not (loop := reader.get_loop()).is_closed():
            loop.call_soon_threadsafe(reader.cancel)


def _this_task() -> ref[asyncio.Task[Any]]:
    task = asyncio.current_task()
    assert task is not None
    return ref(task)


def _runs(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and not task.done() and not task.get_loop().is_closed()


def _is_receive(task: asyncio.Task[Any] | None) -> bool:
    """Return whether the task runs a single `ChannelLayer.receive`, as in Channels."""
    return getattr(task and task.get_coro(), "__name__", "") == "receive"
