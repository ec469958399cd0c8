"""Exclusive ownership of an ipc path, which ZeroMQ would let a second bind steal silently.

The rule: a node locks `path.lock` before it binds `path`, and removes both files before it unlocks.

A lock belongs to an open file, not to its path. A lock is *current* while `path.lock` still names
that file. It stops being current if the file is deleted, as by a cleaner of /tmp.
"""

import contextlib
import errno
import os
import stat
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub._util.concurrency.native import close, sleep, socket
from crdtpubsub.errors import BindError

LOCK_RETRIES: Final = 5
LOCK_RETRY_S: Final = 0.01

ACCESS_AHEAD_S: Final = 3600.0
"""How far in the future a socket's access time lies. Linux updates that time in `connect`, which
then waits for a stalled disk, even in ZeroMQ's thread that serves all links. With the default mount
option `relatime`, it skips the update if the time is recent and later than the last change."""


def path_of(endpoint: str) -> str | None:
    """Return the file path of an ipc endpoint. Abstract names (`ipc://@name`) have none."""
    path = endpoint.removeprefix("ipc://")
    # `ipc://*` is ZeroMQ's wildcard, for which ZeroMQ chooses the path itself.
    is_file = endpoint.startswith("ipc://") and path != "" and not path.startswith(("@", "*"))
    return path if is_file else None


def is_socket_file(endpoint: str) -> bool:
    """Return whether file permissions decide who can connect. That includes `ipc://*`."""
    return endpoint.startswith("ipc://") and not endpoint.startswith("ipc://@")


def check_path(endpoint: str, path: str) -> None:
    """Check that `path` is not another program's: ZeroMQ deletes any file where it binds.

    Raises:
        BindError: a file that is no socket, or a socket on which another program listens.
    """
    try:
        mode = Path(path).stat().st_mode
    except OSError:  # the path is free, or the bind will report the error
        return
    if not stat.S_ISSOCK(mode):
        raise BindError(endpoint=endpoint, reason="the path is a file, and not a socket")
    if Path(path + ".lock").exists():  # a node's socket: `PathLock` finds out if it is in use
        return
    with socket.socket(system.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        if probe.connect_ex(path) != errno.ECONNREFUSED:
            raise BindError(endpoint=endpoint, reason="another program listens there")


def touch_socket(path: Path) -> bool:
    """Renew the timestamps of a socket file: see `ACCESS_AHEAD_S`. Return whether it exists."""
    now = time.time()
    with contextlib.suppress(OSError):
        os.utime(path, (now + ACCESS_AHEAD_S, now), follow_symlinks=False)
    return os.path.lexists(path)


def is_backlog_full(address: object, code: int | None) -> bool:
    """Return whether a `connect` to a Unix socket failed with this errno for a full backlog.

    A node then listens there, but accepts no connections, as when its process is stopped.
    """
    if not isinstance(address, str):  # a TCP address
        return False
    # macOS reports a full backlog as a refusal, so there `system` tests the listener's lock. The
    # address of an abstract name begins with NUL, which no path may contain.
    return system.is_backlog_full(code, Path(address.replace("\0", "@") + ".lock"))


class PathLock:
    """The lock on `path.lock`. The constructor raises `BindError` if another node holds it."""

    def __init__(self, endpoint: str, path: str) -> None:
        self.endpoint = endpoint
        self._given_path = path
        self._socket_path = Path(path)
        self._path = Path(path + ".lock")
        while True:
            try:
                self._fd = system.open_private(self._path)
            except OSError as error:
                reason = error.strerror or str(error)
                raise BindError(endpoint=endpoint, reason=reason) from error
            try:
                _lock(self._fd)
            except OSError as error:
                close(self._fd)
                raise BindError(
                    endpoint=endpoint,
                    reason=f"another node listens there, and has locked {self._path}",
                ) from error
            if self._is_current():
                if not os.fstat(self._fd).st_size:  # never overwrite existing content
                    # Local discovery takes an empty file for one that a node is about to lock.
                    with contextlib.suppress(OSError):  # a full disk, say
                        os.write(self._fd, b"held\n")
                self._opened = os.fstat(self._fd)  # identifies the file, for `close_in_child`
                _held.add(self)
                return
            close(self._fd)  # the previous holder removed the file between open and flock

    def touch(self) -> bool:
        """Renew both files, since cleaners of /tmp delete by age. Return False if one is gone."""
        if not self._is_current():
            return False
        with contextlib.suppress(OSError):
            os.utime(self._fd)
        return touch_socket(self._socket_path)

    def restore(self, bind: Callable[[], object]) -> PathLock | None:
        """Recreate deleted files. Return the lock to hold now, or None if nothing was missing.

        `bind` creates the socket file, or raises `OSError`.

        Raises:
            BindError: the files cannot be created. This lock is unchanged.
        """
        current = self._is_current()
        if current and self._socket_path.exists():
            return None
        # A lock on a deleted file excludes no other node, so a new file must be locked.
        lock = self if current else PathLock(self.endpoint, self._given_path)
        try:
            if not self._socket_path.exists():
                bind()
        except OSError as error:
            if lock is not self:
                lock.release(bound=False)
            reason = error.strerror or str(error)
            raise BindError(endpoint=self.endpoint, reason=reason) from error
        if lock is not self:
            self.close()
        lock.touch()
        return lock

    def _is_current(self) -> bool:
        """Return whether the path still names the locked file."""
        try:
            return os.path.samestat(os.fstat(self._fd), self._path.stat())
        except OSError:
            return False

    def close(self) -> None:
        """Close the lock's descriptor without removing any file."""
        _held.discard(self)
        close(self._fd)

    def close_in_child(self) -> None:
        """Close the inherited descriptor, unless the child has closed or reused it by now."""
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(self._fd), self._opened):
                self.close()

    def release(self, *, bound: bool) -> None:
        """Remove the files and then unlock, so that no process locks a file about to vanish.

        The socket file is removed only if this node has `bound` it.
        """
        if self._is_current():  # else the lock file was deleted, and the path may be another node's
            paths = (self._socket_path, self._path) if bound else (self._path,)
            for path in paths:
                with contextlib.suppress(OSError):
                    path.unlink()
        self.close()


def _lock(fd: int) -> None:
    """Lock a file, or raise `OSError`. Retry briefly: another process may only be testing it."""
    for _ in range(LOCK_RETRIES):
        with contextlib.suppress(BlockingIOError):
            return system.lock_file(fd)
        sleep(LOCK_RETRY_S)
    return system.lock_file(fd)


_held: weakref.WeakSet[PathLock] = weakref.WeakSet()
"""The locks that this process holds."""


def _close_in_child() -> None:
    while _held:  # otherwise the child keeps the locks after the parent exits
        _held.pop().close_in_child()


after_fork_in_child(_close_in_child)
