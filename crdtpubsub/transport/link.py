"""The sockets of one link: the outbound socket and its monitor."""

from __future__ import annotations

import contextlib
import itertools
import struct
from collections.abc import Iterator
from time import monotonic
from typing import Final

import zmq

from crdtpubsub.transport.handshakes import FAILED, SILENT
from crdtpubsub.transport.options import OUTBOUND_OPTIONS, needs_ipv6
from crdtpubsub.transport.refusal import Address, address_of
from crdtpubsub.transport.security import Security

__all__ = [
    "DISCONNECTED",
    "HANDSHAKE_SUCCEEDED",
    "REFUSED",
    "Link",
    "monitor_events",
    "open_monitor",
]

HANDSHAKE_SUCCEEDED: Final = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
DISCONNECTED: Final = int(zmq.EVENT_DISCONNECTED)
REFUSED: Final = int(zmq.EVENT_CONNECT_RETRIED)
"""ZeroMQ will redial: the connection was refused or, if another event came first, lost."""

EAGER_S: Final = 0.15
"""For this long `EarlyDials` redials a new link quickly, for nodes that start together."""

_EVENT: Final = struct.Struct("=HI")

_serial = itertools.count(1)


class Link:
    """One endpoint that is dialled, or will be again."""

    __slots__ = (
        "address",
        "announced",
        "at",
        "checked",
        "connected",
        "dialled",
        "eager_until_s",
        "endpoint",
        "monitor",
        "refused_a_frame",
        "socket",
        "watched",
    )

    socket: zmq.Socket[bytes]
    monitor: zmq.Socket[bytes]

    at: str  # the address to dial: `endpoint` or its resolved form
    address: Address | None

    def __init__(self, endpoint: str, at: str) -> None:
        self.endpoint = endpoint
        self.go_to(at)
        self.eager_until_s = monotonic() + EAGER_S
        self.dialled = False  # `socket` and `monitor` are open
        self.connected = False
        self.checked = False  # a refusal check was started
        self.announced = False  # ZeroMQ reported a failed handshake; DISCONNECTED follows
        self.refused_a_frame = False  # a `Writable` is owed
        self.watched = False  # the selector waits for the socket to become writable

    def go_to(self, at: str) -> None:
        """Set the address for future dials."""
        self.at = at
        self.address = address_of(at)

    def dial(self, context: zmq.Context[zmq.Socket[bytes]], security: Security, key: int) -> None:
        """Make the sockets and dial, with key number `key`.

        Raises:
            zmq.ZMQError: nothing was left behind.
        """
        events = HANDSHAKE_SUCCEEDED | DISCONNECTED | FAILED | SILENT | REFUSED
        with contextlib.ExitStack() as undo:
            self.socket = context.socket(zmq.DEALER)
            undo.callback(self.socket.close, linger=0)
            for option, value in OUTBOUND_OPTIONS:
                self.socket.setsockopt(option, value)
            self.socket.setsockopt(zmq.IPV6, needs_ipv6(self.at))
            security.prepare_outbound(self.socket, key)
            self.monitor = open_monitor(context, self.socket, events)
            undo.callback(self.monitor.close, linger=0)
            self.socket.connect(self.at)
            undo.pop_all()
        self.dialled = True
        self.announced = self.checked = False

    def dial_again(self) -> None:
        """Redial an unconnected link now, without waiting for ZeroMQ's timer."""
        with contextlib.suppress(zmq.ZMQError):  # ZeroMQ has already given up
            self.socket.disconnect(self.at)
        self.socket.connect(self.at)

    def hang_up(self, *, linger_ms: int) -> None:
        """Close the monitor and then the socket, so that the monitor never outlives it."""
        self.dialled = self.connected = False
        self.socket.monitor(None, 0)
        self.monitor.close(linger=0)
        self.socket.close(linger=linger_ms)

    def has_room(self) -> bool:
        """Return whether the socket is writable. Reading EVENTS empties the socket's mailbox."""
        return bool(int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLOUT)

    def send(self, frame: bytes) -> bool:
        """Hand `frame` to ZeroMQ, if there is room."""
        try:
            self.socket.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            # send() processes the socket's mailbox only now and then; reading EVENTS always does.
            try:
                if not self.has_room():
                    return False
                self.socket.send(frame, zmq.NOBLOCK)
            except zmq.Again:
                return False
        return True


def open_monitor(
    context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], events: int
) -> zmq.Socket[bytes]:
    """Create a monitor for `events` of `socket`. Read it with `monitor_events`."""
    endpoint = f"inproc://monitor-{next(_serial)}"
    socket.monitor(endpoint, events)
    monitor = context.socket(zmq.PAIR)
    monitor.linger = 0
    # ZeroMQ's I/O thread *blocks* on a full monitor, and with it every link we have.
    monitor.rcvhwm = 0
    monitor.connect(endpoint)
    return monitor


def monitor_events(monitor: zmq.Socket[bytes]) -> Iterator[tuple[int, int]]:
    """Yield a monitor's pending (event, value) pairs until EAGAIN."""
    while True:
        try:
            description, *_endpoint = monitor.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        event, value = _EVENT.unpack(description)
        yield event, value
