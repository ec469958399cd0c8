"""An event loop for the brokers' client libraries, which runs inside `Transport.poll`.

A thread of its own would cost a second wake-up for each frame. The loop registers its sockets with
the selector of the I/O thread instead, and runs until there are events for the engine. So the loop
is the *guest* of that *host* selector:

    BrokerTransport.poll > GuestLoop.run_once > _GuestSelector.select > wait > the host's select

The loop also replaces asyncio's methods that open connections. So a library gets a
`BrokerConnection` as its transport, which other threads can write and read too.
"""

import asyncio
import selectors
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from ipaddress import ip_address
from math import inf
from typing import Any, Final

from crdtpubsub._transport import fork
from crdtpubsub._transport.broker.connection import BrokerConnection
from crdtpubsub._transport.broker.loop_errors import log_loop_error
from crdtpubsub._transport.broker.urls import Server
from crdtpubsub._util import system
from crdtpubsub._util.concurrency.native import RLock, Thread, get_ident, socket, thread

Ready = list[tuple[selectors.SelectorKey, int]]

LOOKUP_S: Final = 0.5
"""The longest wait for the resolver, if an earlier answer is known."""

_opened: Final = ContextVar[list[BrokerConnection]]("opened")
"""Collects the connections that a library opens during `GuestLoop.connection_of`."""


class GuestLoop(asyncio.SelectorEventLoop):
    def __init__(self, host: selectors.BaseSelector) -> None:
        """Register the loop's sockets in `host`, whose owner must call `key.data` of ready keys."""
        self._guest = _GuestSelector(host, self.stop)
        self.lock = RLock()
        """Guards the connections. A thread that holds the node's lock must not wait for it."""
        self.tls: ssl.SSLContext | None = None
        """If set, each TCP connection uses TLS, also if its library does not ask for that."""
        self.newest: BrokerConnection | None = None
        """The connection of the latest dial, if that has succeeded."""
        self._thread = get_ident()
        self._connections: list[BrokerConnection] = []
        self._lookups: dict[Server, asyncio.Future[str]] = {}  # a result is an error text, or ''
        self._addresses: dict[Server, list[Any]] = {}  # the last answers of the resolver
        self._file_reader: Thread | None = None
        self._timeouts = 0  # attempts to connect that were cancelled, as a timeout does
        super().__init__(self._guest)
        self.set_debug(False)  # debug mode would log each pause of the process as a slow callback
        self.set_exception_handler(log_loop_error)

    @property
    def io_events(self) -> int:
        """How often a socket has been ready."""
        return self._guest.io_events

    def run_once(
        self, wait: Callable[[float], None], is_over: Callable[[], bool] = lambda: True
    ) -> None:
        """Run the loop. Whenever no task is ready, call `wait` with the time to the next timer.

        `wait` must poll the host's selector. After the first `wait`, return instead of waiting
        again if `is_over()` is true. `_GuestSelector.select` does both.
        """
        self._guest.wait = wait
        self._guest.is_over = is_over
        self._guest.has_waited = False
        self._thread = get_ident()
        self.run_forever()

    def call_in_thread(self, function: Callable[..., object], *arguments: object) -> None:
        """Call `function` now if this is the loop's thread, and else soon in that thread."""
        if get_ident() == self._thread:
            function(*arguments)
        else:
            self.call_soon_threadsafe(function, *arguments)

    async def read_files[T](self, read: Callable[[], T]) -> T:
        """Call `read` in a native thread, so that a stalled disk does not stop the I/O thread."""
        outcome: asyncio.Future[T | Exception] = self.create_future()

        def run() -> None:
            result: T | Exception
            try:
                result = read()
            except Exception as error:  # noqa: BLE001  (the caller raises it)
                result = error
            self.call_soon_threadsafe(outcome.set_result, result)

        reader = thread(run, "broker-files")
        try:
            reader.start()
        except RuntimeError:  # out of threads, or the interpreter is exiting
            return read()
        self._file_reader = reader
        result = await asyncio.shield(outcome)
        if isinstance(result, Exception):
            raise result
        return result

    def close(self) -> None:
        if self._file_reader is not None:
            self._file_reader.join()  # it may have to delete a temporary copy of a key
        super().close()

    # ---------------------------------------------------------------- connections

    async def connection_of(self, connecting: Awaitable[object]) -> BrokerConnection:
        """Let a library connect and log in, and return the connection that it has opened."""
        opened: list[BrokerConnection] = []
        token = _opened.set(opened)
        try:
            await connecting
        finally:
            _opened.reset(token)
        return opened[-1]

    def abort_connections(self) -> None:
        while self._connections:
            self._connections.pop().close()

    async def create_connection(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int, **options: Any
    ) -> Any:
        try:
            connection = await self._dial_any(host, port)
            context = options.get("ssl") or self.tls
            if context is not None:
                await connection.start_tls(context, host)
        except asyncio.CancelledError:
            self._timeouts += 1
            raise
        return _attach(connection, factory())

    async def create_unix_connection(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], path: str, **_options: Any
    ) -> Any:
        return _attach(await self._dial(system.AF_UNIX, path), factory())

    async def start_tls(  # type: ignore[override]
        self, connection: BrokerConnection, protocol: Any, context: ssl.SSLContext, **options: Any
    ) -> BrokerConnection:
        """Begin TLS on an open connection, for nats-py.

        The server may already have sent its greeting in plain text, which `connection.start_tls`
        expects to find unread. It is unread, because nats-py calls this method right after it has
        connected, and the loop polls no socket while a task is ready.
        """
        await connection.start_tls(context, options.get("server_hostname"))
        connection.attach(protocol)
        return connection

    async def _dial_any(self, host: str, port: int) -> BrokerConnection:
        """Dial each address of `host` in turn, until one accepts."""
        # An IP address needs no resolver. For a name, `ip_address` raises `ValueError`.
        with suppress(ValueError):
            if "%" not in host:  # an IPv6 zone, as in fe80::1%eth0, needs the resolver
                family = socket.AF_INET if ip_address(host).version == 4 else socket.AF_INET6
                return await self._dial(family, (host, port))
        errors: dict[str, None] = {}  # an ordered set
        for family, *_, address in await self.getaddrinfo(host, port, type=socket.SOCK_STREAM):
            try:
                return await self._dial(family, address)
            except OSError as error:
                errors[str(error)] = None
        raise OSError("; ".join(errors))

    async def _dial(self, family: int, address: Any) -> BrokerConnection:
        self.newest = None
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            if not isinstance(address, str):  # a str is the path of a Unix socket
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self.sock_connect(sock, address)
        except BaseException:
            sock.close()
            raise
        self.newest = connection = BrokerConnection(self, sock, self.lock)
        # Forget closed connections, or the list would grow while a Redis Sentinel does not answer:
        # the node keeps redialling that Sentinel, and stays connected to the primary.
        self._connections = [x for x in self._connections if not x.is_closed] + [connection]
        _opened.get([]).append(connection)
        return connection

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Return the addresses of a server; the last known ones if the resolver is slow or fails.

        An attempt to connect may time out before its lookup ends. The lookup then continues, and
        the next attempt waits for the same one.

        An address that never answers uses up a whole attempt, so the addresses behind it would
        never be tried. The list is therefore rotated by one after each timeout.
        """
        server = host, port
        lookup = self._lookups.get(server)
        if lookup is None or lookup.done():
            lookup = self._lookups[server] = self._look_up(server, options)
        await asyncio.wait([lookup], timeout=LOOKUP_S if server in self._addresses else None)
        addresses = self._addresses.get(server)
        if not addresses:
            raise OSError(f"cannot resolve {host}: {lookup.result()}")
        first = self._timeouts % len(addresses)
        return addresses[first:] + addresses[:first]

    def _look_up(self, server: Server, options: Mapping[str, Any]) -> asyncio.Future[str]:
        """Resolve in a native thread. An executor would delay the exit, and hang under gevent."""
        host, port = server
        lookup = self.create_future()

        def resolve() -> None:
            problem = ""
            try:
                self._addresses[server] = socket.getaddrinfo(host, port, **options)
            except (OSError, UnicodeError) as error:
                problem = str(error)
            with suppress(RuntimeError):  # the loop is closed
                self.call_soon_threadsafe(lookup.set_result, problem)

        thread(resolve, f"lookup-{host:.40}").start()
        return lookup


def _attach(
    connection: BrokerConnection, protocol: asyncio.Protocol
) -> tuple[BrokerConnection, Any]:
    protocol.connection_made(connection)
    connection.attach(protocol)
    return connection, protocol


class _GuestSelector(selectors.BaseSelector):
    """The loop's selector. It waits in the host's selector, whose handlers fill `_ready`."""

    def __init__(self, host: selectors.BaseSelector, stop: Callable[[], None]) -> None:
        self.wait: Callable[[float], None]
        self.is_over: Callable[[], bool]
        self.has_waited = False
        self.io_events = 0
        self._host = host
        self._stop = stop
        self._keys: dict[Any, selectors.SelectorKey] = {}
        self._ready: Ready = []

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = selectors.SelectorKey(fileobj, fileobj, events, data)  # asyncio passes numbers
        # The host does not tell its handler which event is ready, so the handler reports all that
        # are registered. That is harmless: a read or write that is not ready fails with EAGAIN.
        self._host.register(fileobj, events, lambda _out: self._ready.append((key, events)))
        self._keys[fileobj] = key
        fork.owned_by_python(fileobj)  # a forked child will release this socket
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        self._host.unregister(fileobj)
        return self._keys.pop(fileobj)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys

    def select(self, timeout: float | None = None) -> Ready:
        if timeout is not None and timeout <= 0:  # a task is ready, so poll no socket yet
            return []
        if self.has_waited and self.is_over():
            self._stop()
            return []
        self.has_waited = True
        self._ready = []
        self.wait(inf if timeout is None else timeout)
        self.io_events += len(self._ready)
        return self._ready
