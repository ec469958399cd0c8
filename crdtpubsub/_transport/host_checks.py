"""Distinguishes a paused peer from a lost host, by an idle connection to each unresponsive peer.

The kernel accepts a connection for a stopped process, and answers its keepalive probes. The
connection breaks when the process ends, or a few seconds after its host is lost. Connecting again
and again would instead fill the listen backlog of a stopped process, which then looks lost.

A *check* is one such connection. A check whose connection has failed or broken is dialled again in
a *cycle* of retries, and there is at most one cycle per `RETRY_S`.
"""

import selectors
from collections.abc import Callable, Mapping
from contextlib import suppress
from heapq import nsmallest
from math import inf
from typing import Final

import msgspec

from crdtpubsub._transport.base import TransportEvent
from crdtpubsub._transport.ipc import is_backlog_full
from crdtpubsub._transport.refusal import address_of, is_self_connected
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import socket
from crdtpubsub._util.system import monotonic

CONNECT_S: Final = 2.5
"""The time for a host to accept: TCP repeats a lost SYN after 1 s."""

RETRY_S: Final = 1.0
RETRIES_MAX: Final = 16
"""At most this many failed checks are repeated per `RETRY_S`, however large a partition is."""

_KEEPALIVE: Final = (
    ("TCP_KEEPIDLE", 1),  # s
    ("TCP_KEEPALIVE", 1),  # the same on macOS
    ("TCP_KEEPINTVL", 1),  # s
    ("TCP_KEEPCNT", 3),
)


class _HostCheck(msgspec.Struct):
    at: str  # the numeric endpoint
    connection: socket.socket | None = None
    dialled_at: float = -inf
    connecting: bool = False
    # The peer has sent ZeroMQ's greeting. So its ZeroMQ thread runs, although its Python threads
    # may not, as during a long C call.
    greeted: bool = False
    listening: bool = False  # the verdict: a process listens at `at`


class HostChecks:
    """The checks by endpoint. A check sends no data, and does not affect the peer's link."""

    def __init__(self, selector: selectors.BaseSelector) -> None:
        self._selector = selector
        self._checks: dict[str, _HostCheck] = {}
        self._retry_at = -inf

    def listening(self) -> list[str]:
        return [endpoint for endpoint, check in self._checks.items() if check.listening]

    def update(self, wanted: Mapping[str, str]) -> None:
        """Check exactly the `wanted` endpoints, and repeat failed checks.

        `wanted` maps each endpoint to the form to dial, in which its host name is resolved.
        """
        checks = self._checks
        now = monotonic()
        for endpoint in checks.keys() - wanted.keys():
            self._hang_up(checks.pop(endpoint))
        for endpoint, at in wanted.items():
            if (check := checks.get(endpoint)) is None:
                checks[endpoint] = check = _HostCheck(at)
                self._dial(check)
            elif check.connecting and now - check.dialled_at >= CONNECT_S:
                self._hang_up(check)
            elif not check.listening:
                check.at = at  # the next dial uses the latest address of the name
        if checks and now >= self._retry_at:
            self._retry_at = now + RETRY_S
            # If the loop above has dialled a check for the first time and that has failed, the
            # check waits for the next cycle. One that it has hung up after `CONNECT_S` was dialled
            # before `now`, so it takes part in this cycle.
            failed = [c for c in checks.values() if c.connection is None and c.dialled_at < now]
            for check in nsmallest(RETRIES_MAX, failed, key=lambda check: check.dialled_at):
                self._dial(check)

    def close(self) -> None:
        self.update({})

    def _dial(self, check: _HostCheck) -> None:
        check.dialled_at = monotonic()
        if (found := address_of(check.at)) is None:  # the host name is not resolved
            return
        family, address = found
        try:
            check.connection = socket.socket(family, socket.SOCK_STREAM)
            check.connection.setblocking(False)
            code = check.connection.connect_ex(address)
        except OSError, ValueError:  # no descriptors left, or a path that cannot be encoded
            self._hang_up(check)
            return
        if code in (0, system.CONNECT_PENDING):
            check.connecting = True
            self._wait(check, selectors.EVENT_WRITE, self._on_writable)
        else:
            self._hang_up(check)
            # A Unix socket rejects the connection if a stopped process has a full backlog.
            check.listening = is_backlog_full(address, code)

    def _on_writable(self, check: _HostCheck, connection: socket.socket) -> None:
        failed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if failed or is_self_connected(connection):  # without a listener, TCP may connect to itself
            self._hang_up(check)
            return
        if connection.family != system.AF_UNIX:
            _keep_alive(connection)
        check.connecting = False
        check.listening = True
        self._selector.unregister(connection)
        self._wait(check, selectors.EVENT_READ, self._on_readable)

    def _on_readable(self, check: _HostCheck, connection: socket.socket) -> None:
        if connection.recv(4096):
            check.greeted = True
            return
        # The peer has closed the connection. Its process may have ended. But a check never answers
        # the greeting, so a running ZeroMQ closes it too, when its handshake times out. That is
        # assumed if the peer has greeted, and then kept the connection for a while.
        timed_out = check.greeted and monotonic() - check.dialled_at >= RETRY_S
        self._hang_up(check)
        if timed_out:
            check.listening = True  # until the next connection fails
            self._dial(check)

    def _wait(
        self, check: _HostCheck, events: int, then: Callable[[_HostCheck, socket.socket], None]
    ) -> None:
        """Register the connection. The selector's owner calls `handle` whenever it is ready."""
        connection = check.connection
        assert connection is not None

        def handle(_out: list[TransportEvent]) -> None:
            try:
                then(check, connection)
            except BlockingIOError:
                pass
            except OSError:  # a reset, or unanswered keepalive probes
                self._hang_up(check)

        self._selector.register(connection, events, handle)

    def _hang_up(self, check: _HostCheck) -> None:
        connection, check.connection = check.connection, None
        check.connecting = check.greeted = check.listening = False
        if connection is not None:
            with suppress(KeyError):
                self._selector.unregister(connection)
            connection.close()


def _keep_alive(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE:
        with suppress(AttributeError, OSError):  # this system lacks the option
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
