"""A connection to a broker: an asyncio transport that other threads can write and read too.

asyncio's own transports cannot serve: they belong to their loop's thread, and swallow an exception
that a signal handler raises during a write.

The *library* is the broker's client library, redis-py or nats-py. It uses this object like any
transport, and at first gets all input. After the login, the code for that broker replaces
`on_data`: it takes the messages out of the input, and passes only the rest to `to_library`.

                the loop's thread   an application's thread, which holds `lock`
    writes by   `write`             `send_now`
    reads by    `_on_readable`      `read`

The rule: bytes leave in the order in which they were written, whichever thread wrote them. An
interrupted read or write ends the connection, because the stream may have lost part of a command.
"""

import asyncio
import os
import re
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from crdtpubsub._util.concurrency.native import RLock, socket

READ_BYTES: Final = 256 * 1024
_TLS_RECORD_BYTES: Final = 16 * 1024
_TLS_ALERT: Final = b"\x15\x03"
"""The first bytes of a TLS alert, with which a TLS server may answer plain text."""
_NATS_OFFERS_TLS: Final = re.compile(rb'INFO .*"tls_(required|available)": *true')


class BrokerConnection(asyncio.Transport):
    """Other threads may call `send_now` and `read` while they hold `lock`.

    The buffer has no limit of its own: the send windows of the links limit the frames in it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, sock: socket.socket, lock: RLock) -> None:
        super().__init__({"socket": sock})
        self.fd = sock.fileno()
        self.on_data: Callable[[bytes], None] = self.to_library
        self.first_bytes = b""
        """The start of the server's plain text. It and `error` explain a failed login."""
        self.error: BaseException | None = None
        self._loop = loop
        self._socket = sock
        self._lock = lock
        self._pid = os.getpid()
        self._protocol: Any = asyncio.Protocol()
        self._unsent = bytearray()  # a `_flush` is due unless this is empty
        self._has_failed = False  # any thread sets this, and the loop's thread then closes
        self.is_closed = False
        self._is_reading = False
        self._greeting = b""  # what NATS has sent before the TLS handshake
        self._tls: ssl.SSLObject | None = None
        self._tls_in = ssl.MemoryBIO()  # encrypted bytes from the socket
        self._tls_out = ssl.MemoryBIO()  # encrypted bytes for the socket

    async def start_tls(self, context: ssl.SSLContext, hostname: str | None) -> None:
        self.pause_reading()
        try:
            await self._shake_hands(
                context.wrap_bio(self._tls_in, self._tls_out, server_hostname=hostname)
            )
        except BaseException:
            self.close()
            raise

    async def _shake_hands(self, tls: ssl.SSLObject) -> None:
        """Send and receive until the handshake is complete, which sets `_tls`."""
        receive = self._receive_first_record
        while self._tls is None:
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                self._tls = tls
            try:
                await self._loop.sock_sendall(self._socket, self._tls_out.read())
                if self._tls is None:
                    self._tls_in.write(await receive())
            except ConnectionError:
                raise ConnectionError("it closed the connection in the TLS handshake") from None
            receive = self._receive

    async def _receive(self) -> bytes:
        data = await self._loop.sock_recv(self._socket, READ_BYTES)
        if not data:
            raise ConnectionResetError
        return data

    async def _receive_first_record(self) -> bytes:
        """Return the first TLS bytes from the server. Keep a preceding INFO line for the library.

        NATS sends that line in plain text before the handshake, unless the server has the option
        `handshake_first`. Both kinds of server accept a client that begins the handshake at once.
        """
        data = await self._receive()
        while data.startswith((b"I", b"-")):  # INFO or an error; no TLS record begins like these
            while b"\n" not in data and len(data) < READ_BYTES:
                data += await self._receive()
            self.first_bytes, _, data = data.partition(b"\n")
            if not _NATS_OFFERS_TLS.match(self.first_bytes):
                raise ssl.SSLError(0, "it offers no secure connection")
            self._greeting = self.first_bytes + b"\n"
            data = data or await self._receive()
        return data

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        """Begin to read for a client library."""
        self._protocol = protocol
        self.resume_reading()
        if self._greeting:
            self.to_library(self._greeting)
        if self._tls_in.pending:  # data arrived with the end of the TLS handshake
            self._loop.call_soon(self._read_pending)

    def get_protocol(self) -> Any:
        return self._protocol

    def to_library(self, data: bytes) -> None:
        """Pass input to the client library: redis-py or nats-py."""
        self.first_bytes = self.first_bytes or data[:200]
        self._protocol.data_received(data)

    # ---------------------------------------------------------------- writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Queue `data`. All that is written in one iteration of the loop leaves together."""
        with self._lock:
            if self._has_failed:
                return
            if not self._unsent:
                self._loop.call_soon(self._flush)
            try:
                self._unsent += data if self._tls is None else self._encrypt(self._tls, data)
            except ssl.SSLError as error:
                self.fail(error)

    def send_now(self, data: bytes) -> None:
        """Write at once, behind what is queued. Pass any exception to `fail_in_caller`."""
        if not self._has_failed:
            self._send_wire(data if self._tls is None else self._encrypt(self._tls, data))

    def _send_wire(self, data: bytes) -> None:
        """Send what the socket takes, unless older bytes wait. Queue the rest."""
        if not self._unsent:
            try:
                sent_bytes = self._socket.send(data)
                data = data[sent_bytes:]
                if not data:
                    return
            except BlockingIOError:
                pass
            self._loop.call_soon_threadsafe(self._flush)
        self._unsent += data

    def _encrypt(self, tls: ssl.SSLObject, data: bytes | bytearray | memoryview) -> bytes:
        tls.write(data)
        return self._tls_out.read()

    def _flush(self) -> None:
        with self._lock:
            if self._has_failed:
                return
            try:
                sent_bytes = self._socket.send(self._unsent)
                del self._unsent[:sent_bytes]
            except BlockingIOError:
                pass
            except OSError as error:
                self._on_readable()  # the server may have sent its reason before the reset
                self.fail(error)
            if self._unsent:
                self._loop.add_writer(self.fd, self._flush)
            else:
                self._loop.remove_writer(self.fd)

    # ---------------------------------------------------------------- reading

    def pause_reading(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._loop.remove_reader(self.fd)

    def resume_reading(self) -> None:
        if not (self._is_reading or self.is_closed):
            self._is_reading = True
            self._loop.add_reader(self.fd, self._on_readable)

    def _on_readable(self) -> None:
        with self._lock:
            try:
                self.read(READ_BYTES)
            except Exception as error:  # noqa: BLE001  (the session reports it)
                self.fail(error)

    def _read_pending(self) -> None:
        with self._lock:
            try:
                self._take(b"")
            except ssl.SSLError as error:
                self.fail(error)

    def read(self, bytes_max: int) -> bool:
        """Pass input to `on_data`. Return False if more may wait, or the connection has failed.

        A caller in an application's thread must pass any exception to `fail_in_caller`.
        """
        if self._has_failed:
            return False
        try:
            data = self._socket.recv(bytes_max)
        except BlockingIOError:
            return True
        if not data:
            self.fail(None)
            return False
        self._take(data)
        return len(data) < bytes_max

    def _take(self, data: bytes) -> None:
        """Pass received bytes to `on_data`, decrypted if the connection uses TLS."""
        if self._tls is None:
            self.on_data(data)
            return
        self._tls_in.write(data)
        parts: list[bytes] = []
        try:
            if not self._decrypt(self._tls, parts):
                self.fail(None)
        except ssl.SSLWantReadError:
            pass
        finally:  # the server may have sent its reason just before a TLS alert
            self.on_data(b"".join(parts))
        if self._tls_out.pending:  # TLS itself may have to answer, as after an update of the keys
            self._send_wire(self._tls_out.read())

    def _decrypt(self, tls: ssl.SSLObject, out: list[bytes]) -> bool:
        """Append the decrypted input to `out`. Return False if the server has ended the session."""
        while self._tls_in.pending or tls.pending():
            part = tls.read(_TLS_RECORD_BYTES)
            if not part:
                return False
            out.append(part)
        return True

    def has_input(self) -> bool:
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    # ---------------------------------------------------------------- the end

    def is_closing(self) -> bool:
        return self._has_failed

    @property
    def was_closed_unanswered(self) -> bool:
        """Whether the server has closed the connection without a reply in plain text."""
        return self.error is not None and self.first_bytes[:2] in (b"", _TLS_ALERT)

    def fail(self, error: BaseException | None) -> None:
        """End the connection, from any thread. None stands for the end of the input."""
        self._has_failed = True
        self.error = self.error or error or EOFError()
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self.close, error)

    def fail_in_caller(self, error: BaseException) -> None:
        """End the connection after `send_now` or `read` has raised in an application's thread.

        An error of the socket or of TLS is not the application's concern. Any other exception, such
        as a signal handler's `KeyboardInterrupt` or `TimeoutError`, is raised again.
        """
        is_from_connection = isinstance(error, ConnectionError | ssl.SSLError)
        # A signal handler's `TimeoutError` is an `OSError` too, but it has no `errno`.
        if is_from_connection or (isinstance(error, OSError) and error.errno is not None):
            self.fail(error)
            return
        self.fail(ConnectionError(f"{error!r} interrupted a read or a write"))
        raise error

    def close(self, error: BaseException | None = None) -> None:
        """Close at once. A flush could wait for a dead server."""
        if self.is_closed or os.getpid() != self._pid:  # a forked child leaves it to the parent
            return
        with self._lock:
            self._has_failed = self.is_closed = True
            self.pause_reading()
            self._loop.remove_writer(self.fd)
            # An application's event loop may watch a duplicate of the descriptor, so `close` alone
            # would leave the connection open.
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket.close()
        self._loop.call_soon(self._protocol.connection_lost, error)

    def abort(self) -> None:
        self.close()
