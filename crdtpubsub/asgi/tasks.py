"""Tasks that outlive the call that starts them, and the logger for their errors."""

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any, Final

from crdtpubsub._api.for_integrations import child_log, log_fields

log: Final = child_log("asgi")


def start_task(
    work: Coroutine[Any, Any, None], context: Context | None = None
) -> asyncio.Task[None]:
    """Create a task that begins after its caller suspends, even under `eager_task_factory`.

    Callers store the task, or finish the state that it reads, after this call.
    """
    loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(work, context=context)
    task: asyncio.Task[None] | None = None

    async def run() -> None:
        if task is None:  # an eager factory has started this inside `create_task`
            await asyncio.sleep(0)
        await work

    task = loop.create_task(run(), context=context)
    task.add_done_callback(lambda _: work.close())  # it may be cancelled before `work` begins
    return task


class Tasks:
    """Strong references to running tasks, since an event loop holds only weak references."""

    def __init__(self) -> None:
        self.running: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task and keep it."""
        return self.keep(start_task(work))

    def keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """Keep a task until it is done."""
        self.running.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self.running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error(
                "a background task failed", exc_info=error, extra=log_fields("internal_error", None)
            )
