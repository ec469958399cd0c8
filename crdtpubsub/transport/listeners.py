"""Listeners that can pause while the process is short of file descriptors.

ZeroMQ never stops accepting. Without a free descriptor, its I/O thread spins on a whole core while
a connection waits (tcp), or aborts the process (ipc, libzmq 4.3.5). A paused listener keeps new
connections from the socket. Peers redial, and see no error that suggests that this node has died.
Existing connections are not affected.

One race remains: the application uses its last descriptors between two polls of
`transport/accept.py`, just as a peer dials the ipc endpoint.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final, Protocol

from crdtpubsub.native import socket

__all__ = ["KEPT_SUFFIX", "Listener", "Port", "SocketFile"]

KEPT_SUFFIX: Final = ".kept"
"""Suffix of a paused socket's file. `discovery/local.py` removes those of killed processes."""

_IP_MINTTL: Final = 21  # of <linux/in.h> and <linux/in6.h>; Python does not name them
_IPV6_MINHOPCOUNT: Final = 73
_TTL_MAX: Final = 255


class Listener(Protocol):
    """One endpoint that is bound."""

    def pause(self) -> None:
        """Block new connections without refusing them."""

    def resume(self) -> None:
        """Accept new connections again."""

    def close(self) -> None:
        """Remove temporary files. ZeroMQ closes the socket."""


class Port:
    """A TCP port. While it is paused, the kernel drops the packets of new connections.

    Pausing demands a TTL of 255 (RFC 5082), and hosts send with 64 or 128. On systems without that
    option, pausing has no effect.
    """

    def __init__(self, fd: int) -> None:
        """Wrap the listening descriptor `fd`, which ZeroMQ still owns."""
        self._fd = fd

    def pause(self) -> None:
        """See `Listener`."""
        self._accept_from(_TTL_MAX)

    def resume(self) -> None:
        """See `Listener`."""
        self._accept_from(0)

    def close(self) -> None:
        """See `Listener`."""

    def _accept_from(self, ttl_min: int) -> None:
        with contextlib.suppress(OSError):
            listening = socket.socket(fileno=self._fd)
            try:
                if listening.family == socket.AF_INET6:
                    listening.setsockopt(socket.IPPROTO_IPV6, _IPV6_MINHOPCOUNT, ttl_min)
                listening.setsockopt(socket.IPPROTO_IP, _IP_MINTTL, ttl_min)
            finally:
                listening.detach()


class SocketFile:
    """The path of an ipc endpoint. While paused, the path is a symbolic link to itself.

    A peer that dials gets ELOOP and retries. ENOENT or ECONNREFUSED would mean that this node is
    gone.
    """

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self._kept = Path(path + KEPT_SUFFIX)
        self._loop = Path(f"{path}.{os.getpid()}")

    def pause(self) -> None:
        """See `Listener`. The path is replaced atomically."""
        with contextlib.suppress(OSError):
            for leftover in (self._kept, self._loop):  # of a process that was killed
                leftover.unlink(missing_ok=True)
            os.link(self._path, self._kept)
            self._loop.symlink_to(self._path.name)
            self._loop.rename(self._path)

    def resume(self) -> None:
        """See `Listener`."""
        with contextlib.suppress(OSError):  # the file was deleted: the node will recreate it
            self._kept.rename(self._path)

    def close(self) -> None:
        """See `Listener`."""
        with contextlib.suppress(OSError):
            self._kept.unlink(missing_ok=True)
