"""Closes the nodes' sockets that a child of `fork` inherits.

Otherwise a closed node's port stays taken while the child runs, and the peers of a parent that was
killed see no connection break.

ZeroMQ names the descriptor of its listener and no other. But the epoll instance that watches the
listener is that of the node's own ZeroMQ context, so all sockets that it watches belong to the
node. Linux lists them in /proc with their inodes; other systems do not, and nothing is closed
there. A program that a child starts by `exec` inherits none of them: they are close-on-exec.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from crdtpubsub.concurrency.native import close

_FILES: Final = Path("/proc/self/fd")
_WATCHED: Final = re.compile(r"^tfd: +(\d+) .* ino:([0-9a-f]+) ", re.MULTILINE)

_listeners: dict[int, int] = {}  # descriptors on which nodes listen, or listened, with inodes


def listens(fd: int) -> None:
    """Register a listening descriptor of ZeroMQ, to be closed in forked children."""
    if (inode := _inode(fd)) is not None:
        _listeners[fd] = inode


def _inode(fd: int) -> int | None:
    """Return the inode of a socket, which identifies it even when descriptors are reused."""
    try:
        status = os.fstat(fd)
    except OSError:
        return None
    return status.st_ino if stat.S_ISSOCK(status.st_mode) else None


def _epolls() -> Iterator[dict[int, int]]:
    """Yield the descriptors and inodes that each epoll instance of this process watches."""
    for file in _FILES.iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile, like that of `iterdir`
            if str(file.readlink()).endswith("[eventpoll]"):
                info = Path(f"/proc/self/fdinfo/{file.name}").read_text("ascii")
                yield {int(fd): int(inode, 16) for fd, inode in _WATCHED.findall(info)}


def _close_in_child() -> None:
    """Close the listeners, and what the epoll instances of their contexts watch."""
    listeners = dict(_listeners)
    _listeners.clear()
    if not listeners:
        return
    inherited = [listeners]  # ZeroMQ adds a new listener to its epoll only a little later
    with contextlib.suppress(OSError):  # there is no /proc
        inherited += [fds for fds in _epolls() if not listeners.items().isdisjoint(fds.items())]
    for fds in inherited:
        for fd, inode in fds.items():
            if _inode(fd) == inode:  # else it was closed, and the number is another file's
                close(fd)


os.register_at_fork(after_in_child=_close_in_child)
