"""Threads, locks and sockets of the operating system, also where gevent has replaced them.

After `gevent.monkey.patch_all()` a `threading.Thread` is a greenlet, and one that blocks in ZeroMQ
blocks all others. So a node runs in a real thread and takes real locks, whenever the patch came;
only blocking calls that wait for the node yield to other greenlets.
"""

import _thread
import contextlib
import importlib.util
import selectors
import sys
import threading
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakSet

from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub.errors import ConfigError

__all__ = ["Lock", "RLock", "SimpleQueue", "socket"]  # beside the functions below

# Type checkers see the usual classes. At run time, the names get the unpatched ones further below.
if TYPE_CHECKING:
    import socket
    from queue import SimpleQueue
    from threading import Lock, RLock


def has_greenlets() -> bool:
    """Whether gevent has replaced the threads of this process."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def refuse_eventlet() -> None:
    """Raise `ConfigError` if eventlet has replaced the threads: a node would hang in them."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise ConfigError(
            "a node cannot run after eventlet.monkey_patch(): use gevent or threads instead, as "
            "with `celery -P gevent` or `gunicorn -k gevent`"
        )


def can_yield() -> bool:
    """Whether gevent is in use, and the caller may switch to other greenlets while it waits.

    gevent's *hub*, the greenlet that runs its event loop, must not. Signal handlers run there.
    """
    if not has_greenlets():
        return False
    hub = sys.modules["gevent.hub"]
    return not isinstance(hub.getcurrent(), hub.Hub)


def _original(module: str, name: str) -> Any:
    """Return `module.name` as it was before gevent patched it."""
    monkey = sys.modules.get("gevent.monkey")
    known = sys.modules.get(module) or importlib.import_module(module)
    return getattr(known, name) if monkey is None else monkey.get_original(module, name)


if not TYPE_CHECKING:
    Lock = _original("_thread", "allocate_lock")
    SimpleQueue = _original("queue", "SimpleQueue")
    # gevent never replaces `_thread.RLock`, so this needs no `_original`.
    RLock = _thread.RLock
get_ident: Final[Callable[[], int]] = _original("_thread", "get_ident")
close: Final[Callable[[int], None]] = _original("os", "close")
"""The unpatched `os.close`. That of gevent leaves the work to a hub, which a native thread never
runs. It may also switch to other greenlets, in a forked child even to those of its parent."""
_select: Final = _original("select", "select")
_selectors: Final = WeakSet[selectors.BaseSelector]()


def cooperative_rlock() -> RLock:
    """Return a lock whose holder may yield to other greenlets; without gevent, an `RLock`."""
    return threading.RLock() if has_greenlets() else RLock()


def owner_check(lock: RLock) -> Callable[[], bool]:
    """Return a function that tells whether the calling thread holds `lock`."""
    check: Callable[[], bool] = lock._is_owned  # type: ignore[attr-defined]  # noqa: SLF001
    return check


def sleep(seconds: float) -> None:
    """Block this thread. Unlike `time.sleep`, this does not fail with EINVAL under libfaketime."""
    if system.SELECT_CAN_SLEEP:
        _select((), (), (), seconds)
    else:
        _original("time", "sleep")(seconds)


def selector() -> selectors.BaseSelector:
    """Return an unpatched selector, for use in a native thread."""
    made: selectors.BaseSelector = _original("selectors", "DefaultSelector")()
    _selectors.add(made)
    return made


def _close_selectors_in_child() -> None:
    """Close the inherited selectors at once.

    On macOS and BSD, a child inherits a selector object but not its kqueue, so it can reuse that
    descriptor number. A selector that is collected later would close this file (cpython#110395).
    """
    while _selectors:
        with contextlib.suppress(OSError):
            _selectors.pop().close()


after_fork_in_child(_close_selectors_in_child)


class Thread(Protocol):
    """The subset of `threading.Thread` that results of `thread` support."""

    @property
    def ident(self) -> int | None:
        """The value of `get_ident` inside the thread."""

    def start(self) -> None:
        """Start the thread; raise `RuntimeError` if the system cannot create one."""

    def join(self, timeout: float | None = None) -> None: ...

    def is_alive(self) -> bool: ...


def thread(target: Callable[[], object], name: str) -> Thread:
    """Return a native daemon thread that is not started yet."""
    if has_greenlets():
        _create_first_hub()
        return _RawThread(target)
    return threading.Thread(target=target, name=name, daemon=True)


def start_raw_thread(target: Callable[[], object]) -> None:
    """Start a native thread that `threading` does not know. Safe in a signal handler: no locks."""
    _original("_thread", "start_new_thread")(target, ())


@cache
def _create_first_hub() -> None:
    """Create a hub before a new thread may create its own.

    The first hub imports modules, and two threads that import the same module deadlock on gevent's
    locks. Further hubs are avoided: libev aborts the process if it finds no descriptor for one.
    """
    sys.modules["gevent"].get_hub()


class _RawThread:
    """A real thread under gevent, where `threading.Thread` would start a greenlet."""

    def __init__(self, target: Callable[[], object]) -> None:
        self.ident: int | None = None
        self._target = target
        self._running = Lock()  # held from `start` until the thread ends

    def start(self) -> None:
        self._running.acquire()
        try:
            self.ident = _original("_thread", "start_new_thread")(self._run, ())
        except BaseException:
            self._running.release()
            raise

    def _run(self) -> None:
        try:
            self._target()
        finally:
            try:
                # gevent creates a hub for a thread that waits, and never closes its descriptors.
                hubs = sys.modules["gevent.hub"]
                existing_hub = getattr(hubs, "_get_hub", hubs.get_hub)  # the latter creates one
                if (hub := existing_hub()) is not None:
                    hub.destroy(destroy_loop=True)
            finally:
                self._running.release()

    def join(self, timeout: float | None = None) -> None:
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()

    def is_alive(self) -> bool:
        return self._running.locked()


class _Socket:
    """The unpatched `socket` module, resolved lazily because gevent may patch later."""

    def __getattr__(self, name: str) -> Any:
        return _original("socket", name)


if not TYPE_CHECKING:
    socket = _Socket()
