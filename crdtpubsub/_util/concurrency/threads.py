"""Runs this package's coroutines in a thread without an event loop.

The blocking API runs the coroutines of the asyncio API to completion with one `send(None)`. Every
wait goes through `conditions`, which checks `in_blocking_call()` and blocks the thread instead of
suspending. A call needs no event loop or second thread, and costs one coroutine object.
"""

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine, Hashable
from functools import cache
from importlib import import_module
from math import inf
from typing import Any, Final

from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.native import Lock, RLock, can_yield, get_ident, has_greenlets


class _BlockingState(threading.local):
    """Whether this thread is inside `run`, and which loop was running when it entered."""

    blocking = False
    loop: asyncio.AbstractEventLoop | None = None


_of_thread: Final = _BlockingState()


@cache
def _of_greenlet() -> _BlockingState:
    """Return the equivalent of `_of_thread` for gevent, with separate values for each greenlet.

    Its class is built at the first call, because gevent may not be installed.
    """
    local: type = import_module("gevent.local").local
    state: _BlockingState = type("_BlockingState", (local,), {"blocking": False, "loop": None})()
    return state


def _here() -> _BlockingState:
    return _of_greenlet() if has_greenlets() else _of_thread


class _Interrupt(BaseException):
    """Wraps a `TimeoutError` that a signal handler has raised during a wait.

    Our coroutines catch `TimeoutError` for their own timeouts, and would swallow the handler's.
    `next_ring` wraps it, and `run` unwraps it.
    """


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of this package to completion, blocking the thread at each wait.

    An interrupt is raised where the coroutine waits, so its cancellation guarantees apply.
    """
    state = _here()
    was_blocking = state.blocking
    loop_before = state.loop
    loop = _running_loop()
    # No call may stand between these two stores and the `try`: an interrupt would skip `finally`.
    state.blocking = True
    state.loop = loop
    try:
        coroutine.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    except _Interrupt as interrupt:
        raise interrupt.args[0] from None  # the handler's `TimeoutError`
    finally:  # no calls here: an interrupt would lose the result
        state.blocking = was_blocking
        state.loop = loop_before
    coroutine.close()  # reached only if the coroutine has suspended, which is a bug
    raise AssertionError(
        "a coroutine of ours suspends by other means than crdtpubsub._util.concurrency.conditions"
    )


def in_blocking_call() -> bool:
    """Return whether the caller is inside `run`, and so must block instead of suspending.

    A signal handler may start an event loop while `run` waits. The tasks of that loop must suspend
    as usual, so the result is true only if the running loop is the same as when `run` was entered.
    """
    state = _here() if "gevent.monkey" in sys.modules else _of_thread  # a shortcut without gevent
    return state.blocking and state.loop is _running_loop()


_running_loop = asyncio._get_running_loop  # noqa: SLF001  (it returns None, where the other raises)


SIGNAL_CHECK_S: Final = 1.0
"""The longest single wait on a lock. If a signal arrives just before the lock blocks, Python runs
its handler only after the wait."""


class _ThreadEvent:
    """A one-shot event for one waiting thread, made of a bare lock. Calling it sets it.

    `threading.Event` has an internal lock. A signal handler that set the event while its own thread
    held that lock would deadlock.
    """

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = Lock()
        self._lock.acquire()  # `wait` blocks until a call releases the lock

    def __call__(self) -> None:
        """Wake the waiter. Idempotent, and safe in any thread or signal handler."""
        try:
            self._lock.release()
        except RuntimeError:  # the event is already set
            return

    @property
    def line(self) -> Hashable:
        """See `lines.py`. Only the waiting thread may read this."""
        may_be_held_up = has_greenlets() or get_ident() == threading.main_thread().ident
        return self if may_be_held_up else _ThreadEvent

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for a call; False if `timeout_s` seconds passed."""
        left_s = inf if timeout_s is None else max(timeout_s, 0.0)
        while left_s > SIGNAL_CHECK_S:
            if self._lock.acquire(timeout=SIGNAL_CHECK_S):
                return True
            left_s -= SIGNAL_CHECK_S
        return self._lock.acquire(timeout=left_s)

    def close(self) -> None:
        pass


class _GreenletEvent:
    """The same event for gevent's `monkey.patch_all()`: other greenlets run during the wait.

    It may be called in a real thread. It triggers an *async watcher*, which is thread-safe, and
    makes gevent's event loop set gevent's own event in the waiter's thread.
    """

    __slots__ = ("_closing", "_event", "_watcher")

    def __init__(self) -> None:
        gevent = import_module("gevent")
        self._event = import_module("gevent.event").Event()
        self._closing = RLock()  # calling a closed watcher crashes the process
        self._watcher: Any = gevent.get_hub().loop.async_()
        self._watcher.start(self._event.set)

    def __call__(self) -> None:
        with self._closing:
            if self._watcher is not None:
                self._watcher.send()

    @property
    def line(self) -> Hashable:
        return get_ident()

    def wait(self, timeout_s: float | None = None) -> bool:
        return bool(self._event.wait(timeout_s))

    def close(self) -> None:
        with self._closing:
            watcher, self._watcher = self._watcher, None
            watcher.stop()
            watcher.close()


def next_ring(bell: Bell, ready: Callable[[], bool], timeout_s: float | None) -> bool:
    """Block until the next ring unless `ready()` is true; return False on timeout."""
    # `can_yield` is true under gevent, unless the caller is gevent's own event loop.
    event: _GreenletEvent | _ThreadEvent = _GreenletEvent() if can_yield() else _ThreadEvent()
    try:
        bell.subscribe(event)
        return ready() or event.wait(timeout_s)
    except TimeoutError as error:  # from a signal handler: our own timeout returns False
        raise _Interrupt(error) from None
    finally:
        bell.unsubscribe(event)
        event.close()
        # The next thread is woken before this one has taken its item, and so often in vain. But
        # this one may never return from its read: `on_gap` may block or raise, for example.
        if bell.lines is not None and bell.lines.leave(event) and ready():
            bell.lines.wake_first(event.line)
