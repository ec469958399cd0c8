"""A proxy in front of one node or server, which a test can silence, slow down or move away."""

import asyncio
from collections import deque
from contextlib import suppress
from typing import Final, Self, cast

from crdtpubsub.cli.demo.proxy import ProxiedConnection, Proxy, ProxyNetwork

WINDOW_BYTES: Final = 4 * 1024 * 1024
"""The most that is in flight in one direction of a connection, as with Linux's largest buffer."""


class DistantProxy(Proxy):
    """Delays each direction by half of `round_trip_s`, and TCP's handshake by all of it.

    The dialler's `connect` still succeeds or fails at once.
    """

    round_trip_s = 0.0

    async def close(self) -> None:
        await self.refuse()
        if self.round_trip_s and self._links:  # what is in flight outlives its sender
            await asyncio.sleep(self.round_trip_s / 2)
        await super().close()

    async def _serve(self, link: ProxiedConnection, reader: asyncio.StreamReader) -> None:
        if self.round_trip_s:
            await asyncio.sleep(self.round_trip_s)
        await super()._serve(link, reader)

    async def _pump(
        self, link: ProxiedConnection, reader: asyncio.StreamReader, *, inward: bool
    ) -> None:
        if not self.round_trip_s:
            await super()._pump(link, reader, inward=inward)
            return
        delayed = _DelayedReader(self.round_trip_s / 2)
        async with asyncio.TaskGroup() as tasks:
            filling = tasks.create_task(delayed.fill_from(reader, self.chunk_bytes))
            await super()._pump(link, cast("asyncio.StreamReader", delayed), inward=inward)
            filling.cancel()
        if not delayed.has_ended:  # the receiver has closed, and its last bytes are still in flight
            await asyncio.sleep(self.round_trip_s / 2)


class _DelayedReader:
    """Returns the bytes of a stream, and its end, a fixed time after they have arrived."""

    def __init__(self, delay_s: float) -> None:
        self.has_ended = False
        self._delay_s = delay_s
        self._loop = asyncio.get_running_loop()
        self._in_flight = deque[bytes]()
        self._arrived = bytearray()  # joined, or a proxy that falls behind would never catch up
        self._unread_bytes = 0
        self._has_input = asyncio.Event()
        self._was_read = asyncio.Event()

    async def fill_from(self, reader: asyncio.StreamReader, chunk_bytes: int) -> None:
        with suppress(OSError):
            while data := await reader.read(chunk_bytes):
                self._send(data)
                while self._unread_bytes >= WINDOW_BYTES:
                    self._was_read.clear()
                    await self._was_read.wait()
        self._send(b"")

    def _send(self, data: bytes) -> None:
        self._in_flight.append(data)
        self._unread_bytes += len(data)
        self._loop.call_later(self._delay_s, self._arrive)

    def _arrive(self) -> None:
        data = self._in_flight.popleft()  # timers for the same time fire in any order
        self._arrived += data
        self.has_ended = not data
        self._has_input.set()

    async def read(self, bytes_max: int) -> bytes:
        while not (self._arrived or self.has_ended):
            self._has_input.clear()
            await self._has_input.wait()
        data = bytes(self._arrived[:bytes_max])
        del self._arrived[:bytes_max]
        self._unread_bytes -= len(data)
        self._was_read.set()
        return data


class Line(DistantProxy):
    """Forwards to `port`, at most `bytes_per_s` in each direction of a connection."""

    def __init__(
        self, port: int, bytes_per_s: int | None = None, *, round_trip_s: float = 0.0
    ) -> None:
        super().__init__(ProxyNetwork(), "")
        self.target_port = port
        self.round_trip_s = round_trip_s
        self.late_s = 0.0  # the longest stall of a slow line, on a busy machine
        self._bytes_per_s = bytes_per_s
        self._open = asyncio.Event()
        self._open.set()
        if bytes_per_s:
            self.chunk_bytes = 2048

    async def __aenter__(self) -> Self:
        await self.listen()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def silence(self) -> None:
        """Accept connections, but hold back all bytes for the node until `mend`."""
        self._open.clear()

    def mend(self) -> None:
        self._open.set()

    async def pass_on(self, link: ProxiedConnection, data: bytes, *, inward: bool) -> bytes:
        if inward:
            await self._open.wait()
        if self._bytes_per_s:
            now = asyncio.get_running_loop().time
            due_at = now() + len(data) / self._bytes_per_s
            await asyncio.sleep(due_at - now())
            self.late_s = max(self.late_s, now() - due_at)
        return data
