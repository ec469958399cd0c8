"""Admission of connections: by a ZAP handler if there are keys, else for any ZMTP 3 peer.

The handler (https://rfc.zeromq.org/spec/27/) fails closed: no answer, no admission. It is asked
about incoming connections only. libzmq 4.3.5 aborts the process if an answer about an outgoing one
comes after the peer has hung up and while the next handshake begins: NULL security would ask on
both sides, so it has no handler. CURVE clients never ask.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import zmq

from crdtpubsub.native import thread

__all__ = ["ADMITTED", "DOMAIN", "LATER", "NEVER", "NullSecurity", "Security", "ZapHandler"]

DOMAIN: Final = b"crdtpubsub"

ADMITTED: Final = b"200"
LATER: Final = b"300"
"""Temporary failure: the peer redials. Used for unknown keys and for internal errors.

libzmq closes the connection at once, or, if our answer was quick, at the end of HANDSHAKE_IVL.
"""
NEVER: Final = b"400"
"""libzmq gives up for good, while `send()` goes on accepting. Only for revoked keys."""

_ZAP_VERSION: Final = b"1.0"


@dataclass(frozen=True, slots=True)
class ZapRequest:
    """One handshake, as libzmq describes it."""

    domain: bytes
    address: bytes  # of the remote side, without port
    mechanism: bytes
    credentials: Sequence[bytes]


class Security(Protocol):
    """How sockets are prepared, and who is admitted: see `CurveSecurity` and `NullSecurity`."""

    @property
    def keys(self) -> int:
        """The number of keys to dial with; 0 without security."""
        ...

    def prepare_inbound(self, socket: zmq.Socket[bytes]) -> None:
        """Set the options of a listening socket before it binds."""
        ...

    def prepare_outbound(self, socket: zmq.Socket[bytes], key: int) -> None:
        """Set the options of a socket before it dials with the key at index `key`."""
        ...

    def admit(self, request: ZapRequest) -> bytes:
        """Return `ADMITTED`, `LATER` or `NEVER`. Called only if there are keys."""
        ...


class NullSecurity:
    """No keys: every peer that speaks ZMTP 3 is admitted, and no other.

    Without a ZAP domain libzmq takes the bytes of any program (a browser, a web server) for those
    of a ZMTP 1.0 peer, hands them to the application and keeps the connection open. With a domain
    it closes such connections at once, and needs no handler for that.
    """

    keys: Final = 0

    def prepare_inbound(self, socket: zmq.Socket[bytes]) -> None:
        """See `Security`."""
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)

    def prepare_outbound(self, socket: zmq.Socket[bytes], key: int) -> None:  # noqa: ARG002
        """See `Security`."""
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)

    def admit(self, request: ZapRequest) -> bytes:  # noqa: ARG002
        """See `Security`. Never called: there is no handler."""
        return LATER


class ZapHandler:
    """Answers the handshakes of one context from a thread of its own.

    It ends when the context does: `Context.term()` makes its `recv` fail, it closes its
    socket, and `term` returns. Call `join` after that.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], security: Security) -> None:
        self._security = security
        self.denied = 0
        # Bound before the first handshake can ask; handed over to the thread by `start`.
        self._socket = context.socket(zmq.REP)
        self._socket.linger = 0
        self._socket.bind("inproc://zeromq.zap.01")
        self._thread = thread(self._run, "crdtpubsub-zap")
        self._thread.start()

    def join(self) -> None:
        """Wait for the thread; the context must be terminated, or about to be."""
        self._thread.join()

    def _run(self) -> None:
        try:
            while True:
                self._socket.send_multipart(self._answer(self._socket.recv_multipart()))
        except zmq.ZMQError:  # ContextTerminated; any other error ends all admissions
            pass
        finally:
            self._socket.close(linger=0)

    def _answer(self, frames: list[bytes]) -> list[bytes]:
        try:
            _version, _id, domain, address, _routing_id, mechanism, *credentials = frames
            request = ZapRequest(domain, address, mechanism, tuple(credentials))
            status = self._security.admit(request)
        except Exception:  # noqa: BLE001 - a bug must neither end the thread nor admit the peer
            status = LATER
        if status != ADMITTED:
            self.denied += 1
        request_id = frames[1] if len(frames) > 1 else b""
        return [_ZAP_VERSION, request_id, status, b"", b"", b""]
