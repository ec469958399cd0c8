"""Closes the nodes before a `SIGTERM` that the application does not handle ends the process.

The rule: the handler only delays the default action. The main thread never returns from it, so the
application runs no `finally` block and no exit function, and the process ends by that signal.

Python runs a handler in the main thread, between two bytecodes. That has three consequences:

    the main thread may hold a node's lock   the handler returns, and has the signal sent again
    a new child forgets pending signals      `SIGTERM` is blocked during a fork
    a call into C delays the handler         a `multiprocessing` worker has a watchdog thread
"""

import os
import signal
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final, NoReturn

from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import detect_fork
from crdtpubsub._util.concurrency.native import close, get_ident, sleep, start_raw_thread

RETRY_S: Final = 0.001

WATCHDOG_S: Final = 0.5
"""How long the watchdog leaves the signal to the main thread."""

EXIT_STATUS: Final = 128 + signal.SIGTERM
"""What a shell reports for a process that the signal has ended."""


class SigtermHandler:
    def __init__(
        self, running: Callable[[], Collection[Runtime]], close_nodes: Callable[[], object]
    ) -> None:
        self._running = running
        self._close_nodes = close_nodes
        self.is_ending = False  # the nodes are closing, and then the process ends
        self._forking_threads: set[int] = set()  # in which a fork has blocked the signal
        self._wakeup_pipe: tuple[int, int] | None = None  # the watchdog reads it
        system.register_at_fork(
            before=self._block, after_in_parent=self._unblock, after_in_child=self._reset_in_child
        )

    def is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) is self

    def install_if_default(self) -> None:
        is_default = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        if is_default and not system.has_c_handler(signal.SIGTERM):
            self.install()

    def install(self) -> None:
        if not system.CAN_HANDLE_SIGTERM:
            return
        try:
            signal.signal(signal.SIGTERM, self)
        except ValueError:  # only the main thread can set a handler
            return
        if is_multiprocessing_worker():
            self._start_watchdog()

    def __call__(self, _number: int, _frame: object) -> None:
        if not self.is_installed():  # a later handler calls the one that it has replaced
            return
        detect_fork()
        if any(node.status.cannot_wait() for node in self._running()):
            try:
                start_raw_thread(_signal_again)
            except RuntimeError:  # out of threads
                _end_process()
            return
        # A second signal ends the process at once. Process 1 would ignore the default action.
        signal.signal(signal.SIGTERM, _end_process if os.getpid() == 1 else signal.SIG_DFL)
        self.is_ending = True
        try:
            self._close_nodes()
        finally:
            _end_process()

    # ---------------------------------------------------------------- the watchdog

    def _start_watchdog(self) -> None:
        """Have a worker end even if its main thread does not run the handler.

        `Pool.terminate` sends one signal, and then waits for ever. The worker may be in a long call
        into C. Or the signal arrives just before the worker blocks on the lock of its task queue.

        Other processes get no watchdog: it needs the wakeup descriptor, which trio claims.
        """
        if self._wakeup_pipe is not None:
            return
        with suppress(OSError, RuntimeError):  # out of descriptors or threads
            reader, writer = self._wakeup_pipe = os.pipe()
            os.set_blocking(writer, False)
            start_raw_thread(lambda: self._watch(reader))
            if (previous := signal.set_wakeup_fd(writer)) != -1:
                signal.set_wakeup_fd(previous)  # an event loop has it

    def _watch(self, reader: int) -> None:
        while numbers := os.read(reader, 64):
            if signal.SIGTERM in numbers and self.is_installed():
                sleep(WATCHDOG_S)
                if self.is_installed():
                    self.is_ending = True
                    try:
                        self._close_nodes()
                    finally:
                        os._exit(EXIT_STATUS)  # this thread cannot restore the default action

    # ---------------------------------------------------------------- forks

    def _block(self) -> None:
        if self.is_installed() and not system.block_signal(signal.SIGTERM):
            self._forking_threads.add(get_ident())

    def _unblock(self) -> None:
        if get_ident() in self._forking_threads:
            self._forking_threads.remove(get_ident())
            system.unblock_signal(signal.SIGTERM)

    def _reset_in_child(self) -> None:
        self.is_ending = False
        if self.is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if self._wakeup_pipe is not None:
            reader, writer = self._wakeup_pipe
            self._wakeup_pipe = None
            if (previous := signal.set_wakeup_fd(-1)) != writer:
                signal.set_wakeup_fd(previous)
            close(reader)
            close(writer)
        self._unblock()
        self._forking_threads.clear()


def is_multiprocessing_worker() -> bool:
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


def _signal_again() -> None:
    sleep(RETRY_S)
    os.kill(os.getpid(), signal.SIGTERM)


def _end_process(*_signal_args: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGTERM)
    os._exit(EXIT_STATUS)  # process 1 of a container ignores that signal
