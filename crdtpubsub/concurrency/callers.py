"""Identifies the task or thread that makes a call."""

from __future__ import annotations

import asyncio
import threading
from weakref import ref

from crdtpubsub.concurrency.signals import has_running_loop
from crdtpubsub.concurrency.threads import in_blocking_call


class Caller:
    """The current task, or for blocking code the current thread or greenlet."""

    __slots__ = ("_task", "_thread")

    def __init__(self) -> None:
        task = asyncio.current_task() if has_running_loop() and not in_blocking_call() else None
        self._task = None if task is None else ref(task)
        self._thread = threading.get_ident()

    def blocks(self, other: Caller) -> bool:
        """Return whether `other` cannot continue while this caller waits."""
        if self._task is None or other._task is None:
            return self._thread == other._thread
        return self._task() is other._task()

    def is_running(self) -> bool:
        """Return False for a task that has ended, or whose event loop has stopped."""
        if self._task is None:
            return True
        task = self._task()
        return task is not None and not task.done() and task.get_loop().is_running()
