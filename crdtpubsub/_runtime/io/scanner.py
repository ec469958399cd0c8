"""Does the periodic work on a running node's files, in a thread that may wait for the disk.

The rule: the I/O thread neither writes nor reads a file, nor lists a directory. Even a read updates
the access time, and so waits for the file system's journal while the disk stalls. Testing whether a
bound socket exists is safe, because the kernel keeps its path in memory.

A *scan* searches the rendezvous directory, and renews or restores this node's files. Like a name
lookup, it has a short-lived thread. One scan runs at a time, and passes its result to the I/O
thread.
"""

from collections.abc import Callable
from functools import partial

from crdtpubsub._runtime.core import Core
from crdtpubsub._util.concurrency.native import Thread, thread


class Scanner[T]:
    """Runs `scan` in a thread, and then `on_result` in the I/O thread, which owns this object."""

    def __init__(self, core: Core, scan: Callable[[], T], on_result: Callable[[T], None]) -> None:
        self._core = core
        self._scan = scan
        self._on_result = on_result
        self._thread: Thread | None = None
        self.is_busy = False  # from `start` until the I/O thread has the result

    def start(self) -> None:
        """Start a scan, unless one is running."""
        if self.is_busy:
            return
        scanning = thread(self._run, f"scan-{self._core.status.name}")
        self.is_busy = True
        try:
            scanning.start()
        except RuntimeError:  # out of threads, or the interpreter is exiting
            self._run()
        else:
            self._thread = scanning

    def join(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        result: T | Exception
        try:
            result = self._scan()
        except Exception as error:  # noqa: BLE001  (the I/O thread counts and logs it)
            result = error
        self._core.wakeups.call_soon("seeds", partial(self._finish, result), wake=True)

    def _finish(self, result: T | Exception) -> None:
        self.is_busy = False
        if isinstance(result, Exception):
            raise result
        self._on_result(result)
