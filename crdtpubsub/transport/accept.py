"""Limits incoming connections, so that they cannot use up the process's file descriptors.

ZeroMQ accepts every connection and keeps a silent one for `HANDSHAKE_IVL`, so this module shuts
down the newest when there are too many. While descriptors are scarce, the listeners are paused (see
`transport/listeners.py`). One descriptor is reserved for connections already in the backlog: when
all others are used, it is released, and ZeroMQ accepts those connections one by one to have them
shut down.

The module polls for free descriptors. ZeroMQ can report failed accepts, but at 100,000 events a
second they would delay the report of a successful one.
"""

from __future__ import annotations

import contextlib
import os
import selectors
from math import inf
from typing import Final

import zmq

from crdtpubsub.native import socket
from crdtpubsub.transport import fork as inherited
from crdtpubsub.transport.base import HandshakeFailed, TransportEvent
from crdtpubsub.transport.handshakes import FAILED, SILENT, why_inbound
from crdtpubsub.transport.link import DISCONNECTED, monitor_events, open_monitor
from crdtpubsub.transport.listeners import Listener, Port, SocketFile
from crdtpubsub.transport.options import free_files

__all__ = ["Acceptor"]

_ACCEPTED: Final = int(zmq.EVENT_ACCEPTED)
_LISTENING: Final = int(zmq.EVENT_LISTENING)
_WATCHED: Final = _ACCEPTED | _LISTENING | DISCONNECTED | FAILED | SILENT
_POLL_S: Final = 0.25
_POLL_CROWDED_S: Final = 0.05
"""The polling interval when more than half of the descriptors are in use."""
FILES_LOW: Final = 16
FILES_LOW_CROWDED: Final = 64
"""With fewer free descriptors the listeners pause, because the application may use the rest before
the next poll. Under a low limit, the crowded threshold is a sixteenth of that limit."""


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
        secret: bool,
    ) -> None:
        self._inbound = inbound
        self._selector = selector
        self._stats = stats
        stats["connections_shut"] = 0
        stats["files_short"] = 0
        self._files_max = files_max
        self._files_low_crowded = min(max(FILES_LOW, files_max // 16), FILES_LOW_CROWDED)
        self._open_max = open_max
        self._secret = secret
        self._open: set[int] = set()  # descriptors; they belong to ZeroMQ
        self._addresses: list[object] = []  # ports and paths that were bound
        self._listening = 0  # the descriptor that was bound last
        self._listeners: list[Listener] = []
        self.paused = False  # descriptors are scarce
        self._reserve: int | None = _open_reserve()
        self._poll_at = 0.0
        self._monitor = open_monitor(context, inbound, _WATCHED)
        self._on_monitor([])  # drain once to arm the edge-triggered descriptor
        selector.register(self._monitor.FD, selectors.EVENT_READ, self._on_monitor)

    def bound(self, endpoint: str) -> None:
        """Register a newly bound endpoint, whose connections may be shut down."""
        self._on_monitor([])  # sets `_listening`
        scheme, _, rest = endpoint.partition("://")
        if scheme == "tcp":
            self._addresses.append(int(rest.rpartition(":")[2]))
            self._listeners.append(Port(self._listening))
        elif rest.startswith("@"):  # an abstract name is reported as bytes and cannot be paused
            self._addresses.append(f"\0{rest[1:]}".encode())
        else:
            self._addresses.append(rest)
            self._listeners.append(SocketFile(rest))

    @property
    def poll_at(self) -> float:
        """When `poll` is next due, even if the transport is idle or paused."""
        return self._poll_at if self._listeners else inf

    def poll(self, now: float) -> None:
        """If a check is due, pause or resume the listeners according to the free descriptors."""
        if now < self._poll_at:
            return
        if self._reserve is None:
            self._reserve = _open_reserve()
        threshold, free = FILES_LOW, free_files(FILES_LOW)
        self._poll_at = now + _POLL_S
        if free and free[0] > self._files_max // 2:  # a file gets the lowest number that is free
            threshold, free = self._files_low_crowded, free_files(self._files_low_crowded)
            self._poll_at = now + _POLL_CROWDED_S
        if (low := len(free) < threshold) != self.paused:
            self.paused = low
            self._stats["files_short"] += low
            for listener in self._listeners:
                if low:
                    listener.pause()
                else:
                    listener.resume()
        if not free:
            self._release_reserve()

    def close(self) -> None:
        """Stop monitoring. Call this before closing the inbound socket."""
        self._selector.unregister(self._monitor.FD)
        self._inbound.monitor(None, 0)
        self._monitor.close(linger=0)
        self._release_reserve()
        for listener in self._listeners:
            listener.close()

    def _on_monitor(self, out: list[TransportEvent], /) -> None:
        """Handle monitor events. Count all rejected connections, and report only the last."""
        why = None
        for event, value in monitor_events(self._monitor):
            if event == _ACCEPTED:
                if self._reserve is None or len(self._open) >= self._open_max:
                    self._shut(value)
                else:
                    self._open.add(value)
            elif event == DISCONNECTED:
                self._open.discard(value)
            elif event == _LISTENING:
                self._listening = value
                inherited.listens(value)
            elif event == SILENT:  # a port probe, or the other side rejected the handshake
                self._stats["strangers_broke_off"] += 1
            else:
                self._stats["strangers_refused"] += 1
                why = why_inbound(value, secret=self._secret)
        if why is not None:
            out.append(HandshakeFailed(None, why))

    def _release_reserve(self) -> None:
        if self._reserve is not None:
            os.close(self._reserve)
            self._reserve = None

    def _shut(self, fd: int) -> None:
        """Shut a connection down for ZeroMQ to close, unless `fd` was reused for another file."""
        with contextlib.suppress(OSError):
            connection = socket.socket(fileno=fd)
            try:
                if self._is_inbound(connection):
                    connection.shutdown(socket.SHUT_RDWR)
                    self._stats["connections_shut"] += 1
            finally:
                connection.detach()

    def _is_inbound(self, connection: socket.socket) -> bool:
        name = connection.getsockname()
        if connection.family in (socket.AF_INET, socket.AF_INET6):
            return name[1] in self._addresses and connection.type == socket.SOCK_STREAM
        return name in self._addresses


def _open_reserve() -> int | None:
    try:
        return os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
