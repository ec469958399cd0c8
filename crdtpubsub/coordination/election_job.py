"""Runs the async job of a leader, and cancels it when the leadership ends.

The job runs under a timeout without a deadline. To cancel the job, that timeout is made to expire,
because a timeout can tell its own cancellation from one by the caller. Two places check the
leadership: `_watch` while the job waits, and `_drive` whenever the job is about to resume.

`_drive` is needed after a pause of the process, during which another node may have taken over:

    1. The job's `sleep` is overdue, so its task wakes up before `_watch` has run.
    2. `_drive` finds that the leadership has ended, expires the timeout, and holds the job back.
    3. The timeout cancels the task, and `_drive` throws that `CancelledError` into the job.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator
from types import coroutine
from typing import Any, Final
from weakref import WeakSet

from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.conditions import wait_until

CANCEL_AGAIN_S: Final = 0.05


class GuardedJob:
    """One run of a job, in the current task. `bell` rings when `leads` has become false."""

    def __init__(self, bell: Bell, leads: Callable[[], bool]) -> None:
        self._bell = bell
        self._leads = leads
        self._timeout = asyncio.timeout(None)
        self._cancellations: WeakSet[asyncio.CancelledError] | None = None
        """The errors that were thrown into the job after the leadership ended; None before that.

        An error stays in this weak set while the job handles it. So an empty set means that the
        job has swallowed its cancellation.
        """

    async def run(self, job: Coroutine[Any, Any, None]) -> None:
        """Await `job`; return also if it was cancelled because the leadership has ended."""
        task = asyncio.current_task()
        assert task is not None
        watcher = asyncio.create_task(self._watch(task))
        try:
            async with self._timeout:
                await self._drive(job)
        except TimeoutError:
            if not self._timeout.expired():  # it is an error of the job itself
                raise
        finally:
            watcher.cancel()

    async def _watch(self, task: asyncio.Task[Any]) -> None:
        await wait_until(self._bell, lambda: not self._leads())
        self._cancel_if_lost()
        # The job may swallow its cancellation: anyio's cancel scopes do if they end at the same
        # moment, as they may after a pause. Such a job is cancelled again. A job that is cleaning
        # up still refers to the exception, and is left alone.
        while True:
            await asyncio.sleep(CANCEL_AGAIN_S)
            was_swallowed = self._cancellations is not None and not self._cancellations
            if was_swallowed:
                self._cancellations = None
                task.cancel()
                task.uncancel()  # or the timeout would attribute this request to the caller

    def _cancel_if_lost(self) -> bool:
        """If the leadership has ended, make the timeout expire in the next loop iteration.

        Return True while that cancellation is pending, and has not reached the task yet.
        """
        if self._timeout.expired() or self._leads():
            return False
        if self._timeout.when() is None:
            self._timeout.reschedule(0)  # a deadline in the past
        return True

    @coroutine
    def _drive(self, job: Coroutine[Any, Any, None]) -> Generator[Any]:
        """Await `job`, but do not resume it while its task is about to be cancelled.

        This steps the coroutine by hand, as `await` would. Even a `CancelledError` is held back
        until ours has arrived: it may come from a timeout inside the job, which the job would
        catch, and then go on.
        """
        error: BaseException | None = None
        while True:
            if isinstance(error, asyncio.CancelledError) and self._timeout.expired():
                self._cancellations = self._cancellations or WeakSet()
                self._cancellations.add(error)
            try:
                awaited = job.send(None) if error is None else job.throw(error)
            except StopIteration:
                return
            error = None
            # Wait as the job has asked, and then further until a pending cancellation has arrived.
            while True:
                try:
                    yield awaited
                except BaseException as thrown:  # noqa: BLE001  (the job gets it)
                    error = thrown
                if isinstance(error, GeneratorExit) or not self._cancel_if_lost():
                    break
                awaited = None  # yielding None waits one loop iteration, as `asyncio.sleep(0)` does
