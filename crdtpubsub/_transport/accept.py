"""Limits incoming connections, so that they cannot use up the process's file descriptors.

ZeroMQ accepts every connection, and keeps even an idle one until its handshake times out. If no
descriptor is free while a connection waits, ZeroMQ's I/O thread spins (tcp), or aborts the process
(ipc, libzmq 4.3.5). This module has three defences:

1. While `open_max` accepted connections are open, it shuts down each new one.
2. While descriptors are scarce, it *pauses* the listeners, so that no new connection reaches
   ZeroMQ. Peers then redial, and see no sign that this node has died. Existing connections are not
   affected.
3. Connections may already be in the backlog when a listener pauses. For them the module keeps one
   descriptor open, the *reserve*, and closes it when no other is free. ZeroMQ then accepts these
   connections one by one with that descriptor, and this module shuts each down.

The module learns of connections from a *monitor*, the socket on which ZeroMQ reports the events of
another socket. It polls for free descriptors. ZeroMQ could report failed accepts instead, but at
100,000 events a second they would delay the report of a successful one. One race remains: the
application uses its last descriptors just as a peer dials an ipc endpoint that is not paused yet.
That lasts until the next poll, or for as long as the disk stalls.
"""

import contextlib
import os
import selectors
from math import inf
from typing import Final

import zmq

from crdtpubsub._transport import fork as inherited
from crdtpubsub._transport.base import HandshakeFailed, TransportEvent
from crdtpubsub._transport.ipc import PathLock
from crdtpubsub._transport.link import (
    ABORTED,
    DISCONNECTED,
    FAILED,
    Credential,
    monitor_events,
    open_monitor,
    why_inbound,
)
from crdtpubsub._transport.options import free_files
from crdtpubsub._transport.socket_file import SocketFile
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import close, socket

_ACCEPTED: Final = int(zmq.EVENT_ACCEPTED)
_LISTENING: Final = int(zmq.EVENT_LISTENING)
_WATCHED: Final = _ACCEPTED | _LISTENING | DISCONNECTED | FAILED | ABORTED
"""The events of the monitor. `FAILED` is a handshake that failed with a reason, such as a wrong
key. `ABORTED` is one that timed out, or in which the other side closed the connection."""
_POLL_S: Final = 0.25
_POLL_CROWDED_S: Final = 0.05
"""The polling interval while the process is *crowded*: over half of its descriptors are in use."""
_EARLY_SHARE: Final = 0.5
"""A thread that is awake anyway polls after this share of the interval, which saves a wake-up."""
FILES_LOW: Final = 16
FILES_LOW_CROWDED: Final = 64
"""With fewer free descriptors the listeners pause, because the application may use the rest before
the next poll. The threshold for a crowded process is a sixteenth of its limit of open files, within
these two bounds."""

_TTL_MAX: Final = 255


class Acceptor:
    """Watches a socket that is about to be bound. Not thread-safe: for the I/O thread."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        inbound: zmq.Socket[bytes],
        selector: selectors.BaseSelector,
        stats: dict[str, int],
        *,
        files_max: int,
        open_max: int,
        credential: Credential,
    ) -> None:
        """`files_max` is the process's limit of open files."""
        self._inbound = inbound
        self._selector = selector
        self._stats = stats
        stats["connections_shut"] = 0
        stats["files_short"] = 0
        self._files_max = files_max
        self._files_low_crowded = min(max(FILES_LOW, files_max // 16), FILES_LOW_CROWDED)
        self._open_max = open_max
        self._credential = credential
        self._open: set[int] = set()  # descriptors of accepted connections; ZeroMQ owns them
        self._addresses: list[object] = []  # the ports and abstract names that were bound
        self._newest_listener_fd = 0
        self._ports: list[Port] = []
        self.files: dict[str, SocketFile] = {}  # by endpoint
        self.paused = False  # descriptors are scarce
        self._reserve: int | None = _open_reserve()
        self._polled_at = -inf
        self._interval_s = _POLL_S
        self._monitor = open_monitor(context, inbound, _WATCHED)
        # The monitor's descriptor is edge-triggered, and signals only after it was read empty once.
        self._on_monitor([])
        selector.register(self._monitor.FD, selectors.EVENT_READ, self._on_monitor)

    def bound(self, endpoint: str, lock: PathLock | None) -> None:
        """Register a newly bound endpoint, whose connections may be shut down."""
        self._on_monitor([])  # sets `_newest_listener_fd`
        scheme, _, rest = endpoint.partition("://")
        if scheme == "tcp":
            _, _, port = rest.rpartition(":")
            self._addresses.append(int(port))
            self._ports.append(Port(self._newest_listener_fd))
        elif rest.startswith("@"):
            # An abstract name of Linux has no file, so it cannot be paused. `getsockname` returns
            # it as bytes that begin with NUL.
            self._addresses.append(f"\0{rest[1:]}".encode())
        else:
            self.files[endpoint] = SocketFile(rest, self._newest_listener_fd, lock)

    def listen_again(self) -> None:
        for file in self.files.values():
            if file.is_restored:
                self._on_monitor([])  # updates `_open`
                file.listen_again(self._inbound, in_use=set(map(_local_name, self._open)))

    @property
    def poll_at(self) -> float:
        """When `poll` is next due, even if the transport is idle or paused."""
        return self._polled_at + self._interval_s if self._ports or self.files else inf

    def poll(self, now: float) -> None:
        """If a check is due, pause or resume the listeners according to the free descriptors."""
        if now < self._polled_at + _EARLY_SHARE * self._interval_s:
            return
        if self._reserve is None:
            self._reserve = _open_reserve()
        threshold = FILES_LOW
        free = free_files(threshold)  # up to that many free descriptor numbers
        self._polled_at = now
        self._interval_s = _POLL_S
        # `free_files` prefers numbers in the lower half, so a higher one means a crowded process.
        if free and free[0] > self._files_max // 2:
            threshold = self._files_low_crowded
            free = free_files(threshold)
            self._interval_s = _POLL_CROWDED_S
        is_scarce = len(free) < threshold
        if is_scarce != self.paused:
            self.paused = is_scarce
            if is_scarce:
                self._stats["files_short"] += 1
            for port in self._ports:
                port.set_paused(paused=is_scarce)
        for file in self.files.values():
            file.set_paused(paused=is_scarce)
        if not free:
            self._release_reserve()

    def close(self) -> None:
        """Stop monitoring. Call this before closing the inbound socket, and `files` after it."""
        self._selector.unregister(self._monitor.FD)
        self._inbound.monitor(None, 0)
        self._monitor.close(linger=0)
        self._release_reserve()
        for port in self._ports:
            port.close()

    def _on_monitor(self, out: list[TransportEvent], /) -> None:
        """Handle monitor events. Count all rejected connections, and report only the last."""
        why = None
        for event, value in monitor_events(self._monitor):  # a descriptor, or an error code
            if event == _ACCEPTED:
                if self._reserve is None or len(self._open) >= self._open_max:  # defences 3 and 1
                    self._shut(value)
                else:
                    self._open.add(value)
                    inherited.connected(value, self._is_inbound)  # a forked child will close it
            elif event == DISCONNECTED:
                self._open.discard(value)
            elif event == _LISTENING:
                self._newest_listener_fd = value
                inherited.listens(value)  # a forked child will close it
            elif event == ABORTED:  # a port probe, or the other side rejected the handshake
                self._stats["strangers_broke_off"] += 1
            else:  # FAILED
                self._stats["strangers_refused"] += 1
                why = why_inbound(value, self._credential)
        if why is not None:
            out.append(HandshakeFailed(None, f"rejected an incoming connection: {why}"))

    def _release_reserve(self) -> None:
        if self._reserve is not None:
            close(self._reserve)
            self._reserve = None

    def _shut(self, fd: int) -> None:
        """Shut a connection down. ZeroMQ owns the descriptor, and then closes it.

        ZeroMQ may have closed it already, and the number may be another file's by now. So this
        method first checks its address, through a socket object that does not own the descriptor.
        """
        with contextlib.suppress(OSError), inherited.borrowed(fd) as connection:
            if self._is_inbound(connection):
                connection.shutdown(socket.SHUT_RDWR)
                self._stats["connections_shut"] += 1

    def _is_inbound(self, connection: socket.socket) -> bool:
        name = connection.getsockname()
        if connection.family in (socket.AF_INET, socket.AF_INET6):
            _host, port, *_ = name
            return port in self._addresses and connection.type == socket.SOCK_STREAM
        return name in self._addresses or any(name in x.listeners for x in self.files.values())


def _local_name(fd: int) -> object:
    """Return the address of the listener that accepted a connection, or None if it is closed."""
    with contextlib.suppress(OSError), inherited.borrowed(fd) as connection:
        return connection.getsockname()
    return None


def _open_reserve() -> int | None:
    try:
        return os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return None


class Port:
    """A TCP port. While it is paused, the kernel drops the packets of new connections.

    To pause, the listener requires a TTL of 255 (RFC 5082). Hosts send with 64 or 128, so none of
    their packets passes. On systems without that option, pausing has no effect.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd  # ZeroMQ still owns it

    def set_paused(self, *, paused: bool) -> None:
        with contextlib.suppress(OSError), inherited.borrowed(self._fd) as listening:
            system.require_ttl(listening, _TTL_MAX if paused else 0)

    def close(self) -> None:
        inherited.stops_listening(self._fd)
