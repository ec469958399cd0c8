"""The polling thread's wait: how other threads wake it, or use its sockets meanwhile."""

from __future__ import annotations

import contextlib
import selectors

from crdtpubsub.native import RLock, owner_check, socketpair
from crdtpubsub.transport.base import TransportEvent

__all__ = ["Sleep"]


class Sleep:
    """Waits in a selector, woken through a socket pair. Several wake-ups coalesce into one.

    The polling thread takes `gate` before and after it waits. Another thread that holds `gate` and
    finds `asleep` true knows that the polling thread touches only the selector.
    """

    def __init__(self, selector: selectors.BaseSelector) -> None:
        self.asleep = False
        # Both locks are reentrant, because a finalizer or signal handler may take them again.
        self.gate = RLock()
        self._selector = selector
        self._closing = RLock()  # only against a close() in the middle of a wake()
        self.waking_here = owner_check(self._closing)
        self._awake = False
        self._out, self._in = socketpair()
        self._out.setblocking(False)
        self._in.setblocking(False)
        selector.register(self._out, selectors.EVENT_READ, self._on_wake)

    def until(self, timeout_s: float | None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait until a descriptor is ready, `wake` is called, or the timeout expires."""
        with self.gate:
            self.asleep = True
        try:
            return self._selector.select(timeout_s)
        finally:
            with self.gate:
                self.asleep = False

    def wake(self) -> None:
        """End the current or next wait. Safe from any thread, at any time."""
        # No wake-up is lost here: the flag is cleared before `poll` returns to its caller.
        if self._awake:
            return
        try:
            with self._closing, contextlib.suppress(OSError):
                self._awake = True
                self._in.send(b"!")
        except BaseException:  # an interrupt: a set flag without a byte would block all wake-ups
            self._awake = False
            raise

    def _on_wake(self, _out: list[TransportEvent], /) -> None:
        with contextlib.suppress(BlockingIOError):
            self._out.recv(64)
        self._awake = False

    def close(self) -> None:
        """Close the socket pair, after the selector. Later calls of `wake` do nothing."""
        with self._closing:
            self._in.close()
            self._out.close()
