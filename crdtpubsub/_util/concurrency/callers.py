"""Identifies the task or thread that makes a call.

`drain` and `close` wait for the application's message loops and jobs. If such a loop calls `drain`
itself, it cannot end meanwhile. `Caller.blocks` detects that, so that the node skips that loop.
"""

import asyncio
import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any, Final, TypeGuard
from weakref import ref

from crdtpubsub._util.concurrency.signals import has_running_loop
from crdtpubsub._util.concurrency.threads import in_blocking_call
from crdtpubsub._util.private_parts import private_attribute

_WAITS_FOR_CALLER: Final = (
    "drain() and close() may wait until their timeout if a message loop or a leader's job awaits "
    "them in another task, as through wait_for or gather"
)
"""The warning that is logged if `asyncio.Task` lacks an attribute that `awaits` reads."""

_SINGLE_READS: Final = frozenset(
    {
        "Client.get",
        "Client.get_many",
        "Subscription.get",
        "Subscription.get_many",
        "next_item",
        "Reader.__anext__",
    }
)


class Caller:
    """The current task, or for blocking code the current thread or greenlet."""

    __slots__ = ("_task", "_thread")

    def __init__(self) -> None:
        # A blocking call of `SyncNode` stops its whole thread, even if a task makes it.
        task = asyncio.current_task() if has_running_loop() and not in_blocking_call() else None
        self._task = None if task is None else ref(task)
        self._thread = threading.get_ident()

    @classmethod
    def of_read(cls) -> Caller:
        """Return the caller of a single read, even if that has wrapped the read in a task.

        `gather` does so, and `asyncio.wait` requires it.
        """
        caller = cls()
        task = None if caller._task is None else caller._task()
        if task is not None and _is_single_read(task) and (outer := _awaiter_of(task)) is not None:
            caller._task = ref(outer)
        return caller

    def blocks(self, other: Caller) -> bool:
        """Return whether `other` cannot continue while this caller waits."""
        if self._task is None or other._task is None:
            return self._thread == other._thread
        mine = self._task()
        theirs = other._task()
        return mine is theirs or awaits(theirs, mine)

    @property
    def key(self) -> Hashable:
        """Is equal for the same task, or for the same thread."""
        # A weak reference cannot be hashed once its task is gone.
        return self._thread if self._task is None else id(self._task())

    def on_task_done(self, callback: Callable[[asyncio.Task[Any]], object]) -> None:
        if self._task is not None and (task := self._task()) is not None:
            task.add_done_callback(callback)

    def ended_task(self) -> asyncio.Task[Any] | None:
        task = None if self._task is None else self._task()
        return task if task is not None and task.done() else None

    def is_in_this_thread(self) -> bool:
        return self._thread == threading.get_ident()

    def is_running(self) -> bool:
        """Return False for a task that has ended, or whose event loop has stopped."""
        if self._task is None:
            return True
        task = self._task()
        return task is not None and not task.done() and task.get_loop().is_running()


def awaits(outer: object, inner: object) -> bool:
    """Return whether task `outer` awaits task `inner`, also through `wait_for`, `gather` and so on.

    With these, as with `shield`, `as_completed` or a `TaskGroup`, `outer` awaits a future of their
    own, which a done callback of `inner` completes. If in doubt, return False.
    """
    if outer is None or inner is None:
        return False
    awaited = _part_of(outer, "_fut_waiter")  # the future on which `outer` is suspended
    return awaited is not None and any(future is awaited for future in _futures_behind(inner))


def _futures_behind(task: object) -> list[object]:
    """Return a task, and the futures to which its done callbacks refer."""
    held: list[object] = []
    for callback, _context in _part_of(task, "_callbacks") or ():
        held += getattr(callback, "args", ())  # of a `partial`
        for cell in getattr(callback, "__closure__", None) or ():
            with suppress(ValueError):  # an empty cell
                held.append(cell.cell_contents)
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, asyncio.TaskGroup):
            held += [*vars(owner).values()]
        elif isinstance(queue := getattr(owner, "_done", None), asyncio.Queue):  # `as_completed`
            held += getattr(queue, "_getters", ())
    return [task, *[x for x in held if isinstance(x, asyncio.Future) and not _is_task(x)]]


def _is_task(value: object) -> TypeGuard[asyncio.Task[Any]]:
    return isinstance(value, asyncio.Task)


def _awaiter_of(task: object) -> asyncio.Task[Any] | None:
    for future in _futures_behind(task):
        for callback, _context in _part_of(future, "_callbacks") or ():
            if _is_task(outer := getattr(callback, "__self__", None)):
                return outer
    return None


def _is_single_read(task: asyncio.Task[Any]) -> bool:
    return getattr(task.get_coro(), "__qualname__", None) in _SINGLE_READS


def _part_of(task: object, name: str) -> Any:
    return private_attribute(task, name, of="asyncio.Task", otherwise=_WAITS_FOR_CALLER)
