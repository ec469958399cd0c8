"""Closes the nodes' sockets that a child of `fork` inherits.

Otherwise a closed node's port stays taken while the child runs, and the peers of a parent that was
killed see no connection break.

The child must close these sockets, and none of the application's. It finds them in three ways:

    a listener of ZeroMQ     The parent registers its descriptor with `listens`.
    a connection of ZeroMQ   On Linux, /proc lists the sockets that each epoll instance watches.
                             Each node has a ZeroMQ context with its own epoll instance. So if an
                             instance watches a registered listener, all its sockets are a node's.
                             On other systems, the parent calls `connected` when ZeroMQ reports a
                             connection. One that is a moment old may stay open in the child.
    a Python socket object   The parent registers its descriptor with `owned_by_python`.

A program that a child starts by `exec` inherits none of the sockets: they are close-on-exec.
"""

import contextlib
import os
import re
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from crdtpubsub._util import system
from crdtpubsub._util.concurrency.forks import after_fork_in_child
from crdtpubsub._util.concurrency.native import close, socket

_FILES: Final = Path("/proc/self/fd")
_WATCHED: Final = re.compile(r"^tfd: +(\d+) .* ino:([0-9a-f]+) ", re.MULTILINE)
"""A line in the fdinfo of an epoll instance: a descriptor that it watches, and its inode."""

Identity = int | tuple[object, object]
"""A socket's inode, or its local and remote address if it has no inode. If the identity at a
descriptor has changed, the socket was closed, and the number was reused."""

# The registered descriptors. An entry may outlive its socket, so the child compares identities.
_zmq_sockets: dict[int, Identity] = {}
_python_sockets: dict[int, Identity] = {}  # these belong to `socket` objects


def listens(fd: int) -> None:
    """Register a listening descriptor of ZeroMQ, to be closed in forked children."""
    if (identity := _identity(fd)) is not None:
        _zmq_sockets[fd] = identity


def owned_by_python(fd: int) -> None:
    """Register the descriptor of a socket object, such as that to a broker, or of a pipe."""
    if not hasattr(os, "fork"):
        return
    if (identity := _identity(fd)) is not None:
        _python_sockets[fd] = identity


def _replace_in_child() -> None:
    """Release the sockets of socket objects, by pointing their descriptors at the null device.

    A plain `close` would free the number. The object may close it again later, when it is another
    file's.
    """
    while _python_sockets:
        fd, identity = _python_sockets.popitem()
        if _identity(fd) == identity:
            with contextlib.suppress(OSError):
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, fd, inheritable=False)
                close(null)


def stops_listening(fd: int) -> None:
    """Forget a closed listener whose identity is its address.

    The application may bind the same address next, and the child would take that socket for ours.
    """
    if isinstance(_zmq_sockets.get(fd), tuple):
        del _zmq_sockets[fd]


def connected(fd: int, is_ours: Callable[[socket.socket], bool]) -> None:
    """Register a connection of ZeroMQ, unless `is_ours` finds that `fd` was reused meanwhile."""
    if system.LISTS_EPOLLS:  # the child finds the connection in /proc
        return
    if (identity := _identity(fd)) is not None:
        with contextlib.suppress(OSError), borrowed(fd) as connection:
            # This raises if the connection was reset. Its identity then lacks the remote address,
            # and could equal that of a listener, so it must not be registered.
            connection.getpeername()
            if is_ours(connection):
                _zmq_sockets[fd] = identity


def _identity(fd: int) -> Identity | None:
    """Return the identity of a socket or a pipe, or None for another file."""
    try:
        status = os.fstat(fd)
        if stat.S_ISFIFO(status.st_mode):
            return status.st_dev, status.st_ino
        if not stat.S_ISSOCK(status.st_mode):
            return None
        if status.st_ino:  # all TCP sockets of macOS have the inode 0
            return status.st_ino
        with borrowed(fd) as found:
            peer = None
            with contextlib.suppress(OSError):  # a listener has no peer
                peer = found.getpeername()
            return found.getsockname(), peer
    except OSError:
        return None


@contextlib.contextmanager
def borrowed(fd: int) -> Iterator[socket.socket]:
    """Yield a socket object for a descriptor, and leave the descriptor open and unchanged.

    The number may be the application's by now. After `socket.setdefaulttimeout`, creating the
    object makes the descriptor non-blocking, so this function restores the mode.
    """
    # Windows, which has no `fork`, cannot tell whether a socket blocks.
    blocking = hasattr(os, "fork") and os.get_blocking(fd)  # type: ignore[attr-defined, unused-ignore]
    wrapper = socket.socket(fileno=fd)
    try:
        yield wrapper
    finally:
        wrapper.detach()
        if blocking and wrapper.gettimeout() is not None:
            os.set_blocking(fd, blocking)  # type: ignore[attr-defined, unused-ignore]


def _epolls() -> Iterator[dict[int, Identity]]:
    """Yield the descriptors and inodes that each epoll instance of this process watches."""
    for file in _FILES.iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile, like the descriptor of `iterdir`
            if str(file.readlink()).endswith("[eventpoll]"):
                info = Path(f"/proc/self/fdinfo/{file.name}").read_text("ascii")
                yield {int(fd): int(inode, 16) for fd, inode in _WATCHED.findall(info)}


def _close_in_child() -> None:
    """Close the registered sockets, and what the epoll instances of their contexts watch."""
    _replace_in_child()
    known = dict(_zmq_sockets)
    _zmq_sockets.clear()
    if not known:
        return
    inherited = [known]  # also on Linux: no epoll instance may watch a new listener yet
    if system.LISTS_EPOLLS:
        with contextlib.suppress(OSError):  # /proc is not mounted
            # An epoll instance that watches a registered socket is that of a node's context.
            inherited += [fds for fds in _epolls() if not known.items().isdisjoint(fds.items())]
    for fds in inherited:
        for fd, identity in fds.items():
            if _identity(fd) == identity:  # else it was closed, and the number is another file's
                close(fd)


after_fork_in_child(_close_in_child)
