"""Transports on loopback, and their events."""

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable
from functools import cache
from types import SimpleNamespace
from typing import Self

import pytest
import zmq

from crdtpubsub._transport import (
    Connected,
    CurveSecurity,
    FrameIn,
    Transport,
    TransportEvent,
    Writable,
)
from tests.support.nodes import WAIT_S

ANY = "tcp://127.0.0.1:*"


@cache  # deriving the keys is slow on purpose
def security_of(*secrets: str) -> CurveSecurity | None:
    return CurveSecurity(secrets) if secrets else None


def keys_of(secret: str) -> SimpleNamespace:
    """Return the keys with which a node listens and dials."""
    server, client, security = {}, {}, security_of(secret)
    security.prepare_inbound(SimpleNamespace(setsockopt=server.__setitem__))
    security.prepare_outbound(SimpleNamespace(setsockopt=client.__setitem__), 0)
    return SimpleNamespace(
        server_public=server[zmq.CURVE_PUBLICKEY],
        server_secret=server[zmq.CURVE_SECRETKEY],
        client_public=client[zmq.CURVE_PUBLICKEY],
        client_secret=client[zmq.CURVE_SECRETKEY],
    )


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


def connect(transport: Transport, endpoint: str) -> str:
    transport.connect(endpoint)
    poll_until(transport, Connected(endpoint))
    return endpoint


def assert_delivers(a: Transport, b: Transport, endpoint: str, frame: bytes = b"hello") -> None:
    """Check that a frame of `a` is the next one that `b` receives."""
    assert a.try_send(endpoint, frame)
    assert [x for x in poll_until(b, FrameIn(frame)) if isinstance(x, FrameIn)] == [FrameIn(frame)]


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


def endpoint_of(listener: socket.socket) -> str:
    return f"tcp://127.0.0.1:{listener.getsockname()[1]}"


class Tap:
    """A proxy in threads, which records the bytes for `target`, and can change one."""

    def __init__(self, target: str) -> None:
        self.heard = bytearray()
        self.forges = False
        self.has_forged = threading.Event()
        self._target = ("127.0.0.1", port_of(target))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = endpoint_of(self._listener)
        self._ends: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        _shut_down(self._listener)
        self._threads[0].join(WAIT_S)
        self.cut()
        for thread in self._threads:
            thread.join(WAIT_S)
        for end in (*self._ends, self._listener):
            end.close()

    def cut(self) -> None:
        _shut_down(*self._ends)

    def _start(self, function: Callable[..., None], *arguments: object) -> None:
        self._threads.append(threading.Thread(target=function, args=arguments))
        self._threads[-1].start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _address = self._listener.accept()
                self._ends.append(near)
                self._ends.append(far := socket.create_connection(self._target))
                self._start(self._forward, near, far, True)
                self._start(self._forward, far, near, False)

    def _forward(self, source: socket.socket, sink: socket.socket, inward: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if inward:
                    self.heard += data
                if inward and self.forges:
                    self.forges = False
                    sink.sendall(data[:-1] + bytes([data[-1] ^ 1]))  # of a frame's text or seal
                    self.has_forged.set()
                else:
                    sink.sendall(data)
        _shut_down(source, sink)


def _shut_down(*ends: socket.socket) -> None:
    for end in ends:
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
