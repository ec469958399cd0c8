"""Checks whether a process still listens at an endpoint after its link broke.

ZeroMQ redials with back-off and does not report why a dial failed, so this module calls `connect()`
itself. ECONNREFUSED shows within a round trip that the host is up and the process is gone, where
suspicion would take seconds. A check that times out proves nothing, and reports no refusal.

The same check has a second use. If the other side closes the connection in each handshake, it may
be a node with another secret, or a proxy with no node behind it. Only a node sends ZeroMQ's
*greeting*, the first bytes of its protocol. The caller passes the two possible events as
`Verdicts`. So a check reports:

    what happens                           without verdicts   with verdicts
    the connection is refused              `DialRefused`      nothing
    this host cannot dial the address      `Undialable`       nothing
    a greeting arrives, or time runs out   nothing            `otherwise`
    `TRIES_MAX` connections are closed     nothing            `closed`
"""

import errno
import selectors
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

import msgspec

from crdtpubsub._transport.base import DialRefused, TransportEvent, Undialable
from crdtpubsub._transport.ipc import is_backlog_full
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import socket
from crdtpubsub._util.system import monotonic

CHECKS_MAX: Final = 256
"""The most pending checks. Further checks are skipped and left to the failure detector."""

CHECK_TIMEOUT_S: Final = 1.0 + system.REFUSAL_DELAY_S
"""A lost host or a stopped process sends no greeting, and the check then ends without a refusal.
`REFUSAL_DELAY_S` is 0 except on Windows, which retries a refused connection by itself."""

STALLED_S: Final = 0.02
"""A check that is pending for this long is *stalled*, and the transport starts it again when
ZeroMQ's own dial fails. While Linux closes a listener, it can drop a TCP handshake without a reset,
and the check would only time out. That hit 3 of 5,000 killed processes on a busy machine."""

TRIES_MAX: Final = 4
"""A check ends after this many connections that were closed without a greeting."""

_NO_ROUTE: Final = frozenset(
    {
        errno.EADDRNOTAVAIL,  # IPv6 is disabled, so there is no source address
        errno.ENETUNREACH,
        errno.EHOSTUNREACH,  # a route of the type `unreachable`
        errno.EACCES,  # `prohibit`
        errno.EINVAL,  # `blackhole`, or a link-local address without its interface
    }
)

Address = tuple[socket.AddressFamily, tuple[str | int | bytes, ...] | str]
"""The arguments for `socket.socket` and `connect`."""


class Verdicts(NamedTuple):
    """The events of a check that explains a failed handshake, in place of `DialRefused`."""

    closed: TransportEvent  # every connection was closed without a greeting
    otherwise: TransportEvent  # a greeting arrived, or the check timed out


def address_of(endpoint: str) -> Address | None:
    """Return the socket address of `endpoint`, or None if it needs resolving. Never blocks.

    `ipc://@name` is an abstract name of Linux, whose address begins with NUL.
    """
    scheme, _, rest = endpoint.partition("://")
    if scheme == "ipc":
        path = "\0" + rest[1:] if rest.startswith("@") else rest
        return (system.AF_UNIX, path) if system.HAS_IPC else None
    host, _, port = rest.rpartition(":")
    try:
        found = socket.getaddrinfo(
            host.strip("[]").encode(),  # a str needs the codec "idna", which may be missing
            port,
            type=socket.SOCK_STREAM,
            flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
        )
    except OSError:
        return None
    family, _type, _proto, _name, address = found[0]
    return family, address


def is_undialable(address: Address) -> bool:
    """Return whether this host lacks the family of `address`, or a route to it. Sends nothing.

    The error of a TCP dial cannot tell: a router reports a lost host with the same codes, and
    EADDRNOTAVAIL also means that no local port is free.
    """
    family, target = address
    if isinstance(target, str):  # an ipc path
        return False
    try:
        probe = socket.socket(family, socket.SOCK_DGRAM)
    except OSError as error:
        return error.errno == errno.EAFNOSUPPORT
    with probe:
        return probe.connect_ex(target) in _NO_ROUTE  # this only looks up the route


class RefusalChecks:
    """The pending checks, at most one per endpoint.

    A check waits for ZeroMQ's greeting and then closes, which the peer tolerates. Connecting alone
    proves nothing: a dying listener still completes TCP handshakes in its backlog, and resets them
    a moment later.
    """

    def __init__(self, selector: selectors.BaseSelector, stats: dict[str, int]) -> None:
        self._selector = selector
        self._stats = stats
        self.running: dict[str, _RefusalCheck] = {}

    def start(
        self,
        endpoint: str,
        address: Address,
        out: list[TransportEvent],
        verdicts: Verdicts | None = None,
    ) -> None:
        """Start a check of `endpoint`. Its result may be appended to `out` at once."""
        self.cancel(endpoint)
        if len(self.running) >= CHECKS_MAX:
            self._stats["checks_skipped"] += 1
            return
        check = _RefusalCheck(endpoint, address, verdicts, deadline_s=monotonic() + CHECK_TIMEOUT_S)
        self.running[endpoint] = check
        self._dial(check, out)

    def is_stalled(self, endpoint: str) -> bool:
        """Return whether a check of `endpoint` has been pending for `STALLED_S`."""
        check = self.running.get(endpoint)
        if check is None:
            return False
        remaining_s = check.deadline_s - monotonic()
        return remaining_s < CHECK_TIMEOUT_S - STALLED_S

    def cancel(self, endpoint: str) -> None:
        """Cancel the check of `endpoint`. Idempotent."""
        if (check := self.running.pop(endpoint, None)) is not None:
            self._hang_up(check)

    def close(self) -> None:
        for endpoint in list(self.running):
            self.cancel(endpoint)

    def next_at(self) -> float:
        """Return the next deadline, or infinity."""
        # All checks have the same timeout, so the oldest expires first.
        return next(iter(self.running.values())).deadline_s if self.running else inf

    def expire(self, out: list[TransportEvent]) -> None:
        """End the checks that have timed out."""
        if not self.running:
            return
        now_s = monotonic()
        for check in list(self.running.values()):
            if check.deadline_s > now_s:
                return
            self._end(check, out)

    def _end(self, check: _RefusalCheck, out: list[TransportEvent]) -> None:
        self.cancel(check.endpoint)
        if (verdicts := check.verdicts) is not None:
            out.append(verdicts.closed if check.tries >= TRIES_MAX else verdicts.otherwise)

    def _dial(self, check: _RefusalCheck, out: list[TransportEvent]) -> None:
        family, address = check.address
        try:
            check.connection = socket.socket(family, socket.SOCK_STREAM)
            check.connection.setblocking(False)
            system.skip_refusal_delay(check.connection)
            code = check.connection.connect_ex(address)
        except OSError, ValueError:  # no IPv6, no descriptors, or a path that cannot be encoded
            self._on_failed(check, out)
            return
        if code == system.CONNECT_PENDING:
            self._watch(check, selectors.EVENT_WRITE, self._on_writable)
        else:
            self._on_connect_result(check, code, out)

    def _on_writable(self, check: _RefusalCheck, out: list[TransportEvent]) -> None:
        assert check.connection is not None
        code = check.connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        self._selector.unregister(check.connection)
        self._on_connect_result(check, code, out)

    def _on_connect_result(
        self, check: _RefusalCheck, code: int, out: list[TransportEvent]
    ) -> None:
        assert check.connection is not None
        if code == 0 and is_self_connected(check.connection):
            code = errno.ECONNREFUSED
        if code == 0:
            self._watch(check, selectors.EVENT_READ, self._on_readable)
            return
        if code == errno.ECONNRESET:
            self._retry(check, out)
            return
        _family, address = check.address
        reports_refusal = check.verdicts is None
        if reports_refusal and is_backlog_full(address, code):
            # A node listens at this Unix socket, but accepts nothing. It may be exiting, so the
            # check stays pending: it becomes stalled, and the transport can start it again.
            self._hang_up(check)
            return
        # ENOENT means that the path of an ipc endpoint is gone.
        if reports_refusal and code in (errno.ECONNREFUSED, errno.ENOENT):
            self.cancel(check.endpoint)
            self._stats["refused"] += 1
            out.append(DialRefused(check.endpoint))
        else:
            self._on_failed(check, out)

    def _on_failed(self, check: _RefusalCheck, out: list[TransportEvent]) -> None:
        """End a check whose dial has failed without a refusal."""
        self.cancel(check.endpoint)
        if check.verdicts is None and is_undialable(check.address):
            out.append(Undialable(check.endpoint))

    def _on_readable(self, check: _RefusalCheck, out: list[TransportEvent]) -> None:
        assert check.connection is not None
        try:
            has_greeted = check.connection.recv(64) != b""
        except BlockingIOError:
            return
        except OSError:
            has_greeted = False
        if has_greeted:
            self._end(check, out)
        else:
            self._retry(check, out)

    def _retry(self, check: _RefusalCheck, out: list[TransportEvent]) -> None:
        """Redial after a connection was closed without a greeting.

        If the peer's process was exiting, the next connection is refused.
        """
        check.tries += 1
        if check.tries >= TRIES_MAX:
            self._end(check, out)
            return
        self._hang_up(check)
        self._dial(check, out)

    def _watch(
        self,
        check: _RefusalCheck,
        events: int,
        then: Callable[[_RefusalCheck, list[TransportEvent]], None],
    ) -> None:
        """Register the connection. The transport's `poll` calls `handle` whenever it is ready."""
        assert check.connection is not None
        watched = check.connection

        def handle(out: list[TransportEvent]) -> None:
            if check.connection is not watched:  # the check was cancelled earlier in this poll
                return
            try:
                then(check, out)
            except Exception:
                self.cancel(check.endpoint)  # otherwise the next poll would fail again
                raise

        self._selector.register(watched, events, handle)

    def _hang_up(self, check: _RefusalCheck) -> None:
        if check.connection is None:
            return
        if check.connection in self._selector.get_map():
            self._selector.unregister(check.connection)
        check.connection.close()
        check.connection = None


class _RefusalCheck(msgspec.Struct):
    """One pending check."""

    endpoint: str
    address: Address
    verdicts: Verdicts | None  # None if the check looks for a refusal
    deadline_s: float
    connection: socket.socket | None = None
    tries: int = 0  # connections that were closed without a greeting


def is_self_connected(connection: socket.socket) -> bool:
    """Return whether the socket connected to itself by TCP's simultaneous open.

    If no process listens, the kernel may pick the dialled port as the source port.
    """
    if connection.family not in (socket.AF_INET, socket.AF_INET6):
        return False
    try:
        return bool(connection.getsockname() == connection.getpeername())
    except OSError:  # reset already; reading will tell
        return False
