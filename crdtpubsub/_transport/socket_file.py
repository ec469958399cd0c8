"""Pauses and restores the file of a bound ipc endpoint, in threads that may wait for the disk."""

import contextlib
import os
from pathlib import Path
from typing import Final

import zmq

from crdtpubsub._transport import fork as inherited
from crdtpubsub._transport.ipc import PathLock, touch_socket
from crdtpubsub._transport.options import LISTEN_BACKLOG
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import Lock, Thread, close, socket, thread

KEPT_SUFFIX: Final = ".kept"
"""Suffix of a paused socket's file. Local discovery removes such files of killed processes."""


class SocketFile:
    """The path of an ipc endpoint, and ZeroMQ's listeners at that path.

    While paused, the path is a symbolic link to itself. A peer that dials gets ELOOP and retries.
    Removing the file or closing the listener would give it ENOENT or ECONNREFUSED, from which it
    would conclude that this node has ended.

    A deleted file needs a new listener. Closing the old one would break the connections that it
    accepted, so it stays while it has any. But ZeroMQ closes all listeners with the same name
    together. So each spells the path with another number of slashes: `/tmp/a`, `/tmp//a`.

    Any thread may call `renew`, but not during `listen_again` or `close`. The other methods are
    for the I/O thread. Only `close` waits for the disk, unless no thread can be started.
    """

    def __init__(self, path: str, listener_fd: int, lock: PathLock | None) -> None:
        """`lock` is None if ZeroMQ has chosen the path. Such a file is not restored."""
        self._name = path
        self._path = Path(path)
        self._lock = lock
        self.listeners = {path: listener_fd}  # by spelling; ZeroMQ owns the descriptors
        self._restored: tuple[str, int] | None = None  # a listener that ZeroMQ does not have yet
        # Closing the last descriptor of a deleted socket frees its inode, which waits for the disk.
        # These duplicates of old listeners leave that to `renew`.
        self._retired_fds: list[int] = []
        self._kept = Path(path + KEPT_SUFFIX)  # a hard link that keeps the socket during a pause
        self._symlink = Path(f"{path}.{os.getpid()}")  # is created here, and renamed to `path`
        self._is_paused = False
        self._pausing: Thread | None = None
        self._changing = Lock()  # keeps a pause and a restore apart

    def close(self) -> None:
        """Remove the files. Call this after ZeroMQ has closed its listeners."""
        if self._pausing is not None:
            self._pausing.join()
        self._retire_restored()
        self._close_retired()
        with contextlib.suppress(OSError):
            self._kept.unlink(missing_ok=True)
        if self._lock is not None:
            self._lock.release(bound=True)

    # ---------------------------------------------------------------- pausing

    def set_paused(self, *, paused: bool) -> None:
        """Start to pause or resume. The caller repeats this: an earlier change may still run."""
        if paused == self._is_paused or (self._pausing is not None and self._pausing.is_alive()):
            return
        change = self._pause if paused else self._resume
        pausing = thread(change, "pause-socket")
        try:
            pausing.start()
        except RuntimeError:  # out of threads, or the interpreter is exiting
            change()
        else:
            self._pausing = pausing

    def _pause(self) -> None:
        """Replace the path atomically."""
        with self._changing, contextlib.suppress(OSError):
            self._is_paused = True
            for leftover in (self._kept, self._symlink):  # of a process that was killed
                leftover.unlink(missing_ok=True)
            os.link(self._path, self._kept)
            self._symlink.symlink_to(self._path.name)
            touch_socket(self._symlink)  # a dial would update its access time
            self._symlink.rename(self._path)

    def _resume(self) -> None:
        with self._changing, contextlib.suppress(OSError):
            self._is_paused = False
            if self._kept.exists():
                self._kept.rename(self._path)
            elif self._path.is_symlink():  # the socket was deleted, and `renew` will recreate it
                self._path.unlink()

    # ---------------------------------------------------------------- restoring

    def renew(self, *, may_create: bool) -> bool:
        """See `Transport.renew`."""
        with self._changing:
            self._close_retired()
            if self._lock is None or self._lock.touch() or self._is_paused or not may_create:
                return False
            lock = self._lock.restore(self._create_listener)
            if lock is None:
                return False
            self._lock = lock
            return True

    def _create_listener(self) -> None:
        self._retire_restored()
        head, slash, name = self._name.rpartition("/")
        spare_bytes = system.IPC_PATH_BYTES_MAX - len(os.fsencode(self._name))
        spellings = (f"{head}{slash * (1 + extra)}{name}" for extra in range(spare_bytes + 1))
        spelling = next((x for x in spellings if x not in self.listeners), self._name)
        with socket.socket(system.AF_UNIX, socket.SOCK_STREAM) as listener:
            inherited.listens(listener.fileno())
            listener.bind(spelling)
            listener.listen(LISTEN_BACKLOG)
            self._restored = (spelling, listener.detach())

    @property
    def is_restored(self) -> bool:
        """Whether `renew` has created a listener, for `listen_again`."""
        return self._restored is not None

    def listen_again(self, inbound: zmq.Socket[bytes], in_use: set[object]) -> None:
        """Give ZeroMQ the new listener, and close the old ones whose names are not `in_use`."""
        assert self._restored is not None
        for spelling in [x for x in self.listeners if x not in in_use]:
            old_fd = self.listeners.pop(spelling)
            with contextlib.suppress(OSError):  # no descriptor is free
                self._retired_fds.append(os.dup(old_fd))
                inherited.listens(self._retired_fds[-1])
            inbound.unbind(f"ipc://{spelling}")
        spelling, fd = self._restored
        inbound.setsockopt(zmq.USE_FD, fd)
        try:
            inbound.bind(f"ipc://{spelling}")
        finally:
            inbound.setsockopt(zmq.USE_FD, -1)
        self._restored = None
        self.listeners[spelling] = fd

    def _retire_restored(self) -> None:
        if self._restored is not None:
            _, fd = self._restored
            self._retired_fds.append(fd)
            self._restored = None

    def _close_retired(self) -> None:
        while self._retired_fds:
            close(self._retired_fds.pop())
