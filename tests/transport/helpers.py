"""Transports on loopback, and their events."""

import contextlib
import socket
import ssl
import time
from collections.abc import Callable

import pytest

from crdtpubsub._transport import Transport, TransportEvent, Writable, ZmqTransport
from tests.support.nodes import WAIT_S

ANY = "tcp://127.0.0.1:*"
Make = Callable[[], ZmqTransport]


def poll_until(
    transport: Transport, *awaited: TransportEvent, wait_s: float = WAIT_S
) -> list[TransportEvent]:
    """Poll until all of `awaited` happened, in that order; return everything that did."""
    seen: list[TransportEvent] = []
    left = list(awaited)
    deadline_s = time.monotonic() + wait_s
    while left:
        assert time.monotonic() < deadline_s, f"{left[0]!r:.200} did not happen; {seen!r:.500} did"
        for happening in transport.poll(0.05):
            seen.append(happening)
            if left and happening == left[0]:
                left.pop(0)
    return seen


def fill(transport: Transport, endpoint: str, frame: bytes, wait_s: float = WAIT_S) -> int:
    """Send until there is no room; return how many frames were taken."""
    sent = 0
    deadline_s = time.monotonic() + wait_s
    while time.monotonic() < deadline_s:
        if not transport.try_send(endpoint, frame):
            # The kernel's buffers may still be filling: full is what stays full.
            if Writable(endpoint) not in transport.poll(0.3):
                return sent
        else:
            sent += 1
    raise AssertionError(f"never full: {sent} frames taken")


def quiet(transport: Transport, for_s: float) -> list[TransportEvent]:
    """Everything that happens within `for_s`."""
    seen: list[TransportEvent] = []
    deadline_s = time.monotonic() + for_s
    while (left_s := deadline_s - time.monotonic()) > 0:
        seen += transport.poll(left_s)
    return seen


def port_of(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


def pump(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
    for end in (source, sink):
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)


def _tls_hello() -> bytes:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    context = ssl.create_default_context()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(incoming, outgoing, server_hostname="example.org").do_handshake()
    return outgoing.read()


STRANGE = {
    "http": b"GET / HTTP/1.1\r\nHost: example.org\r\n\r\n",
    "zeros": bytes(300),
    "text": b"hello?\n" * 50,
    "zmtp 1.0": b"\x01\x00\x06\x00hello",
    "zmtp 2.0": b"\xff" + bytes(8) + b"\x7f\x01\x05\x00\x00\x00\x05hello",
    "ones": b"\xff" * 300,
    "tls": _tls_hello(),
}
