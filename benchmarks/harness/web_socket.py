"""A lightweight WebSocket client, so that one process can simulate a hundred browsers."""

import asyncio
import json
import struct
import zlib
from collections.abc import Callable
from typing import Final, Self, cast

TEXT, BINARY, CLOSE, PING, PONG = 1, 2, 8, 9, 10
WAIT_S: Final = 60.0
REQUEST: Final = (
    "GET /websocket?{query} HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\n"
    "Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\n{extensions}"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


def _frame(first_bits: int, data: bytes) -> bytes:
    """Return a frame, masked with zeros."""
    length = bytes([len(data) | 128]) if len(data) < 126 else struct.pack(">BH", 254, len(data))
    return bytes([128 | first_bits]) + length + bytes(4) + data


class WebSocket(asyncio.Protocol):
    """A connection to a server on loopback. It can compress what it sends, and inflates nothing."""

    transport: asyncio.Transport

    def __init__(self, on_frame: Callable[[bytes], object]) -> None:
        self.on_frame = on_frame
        self.close_code: int | None = None
        self.closed = asyncio.Event()
        self.writable = asyncio.Event()
        self._compressed = False
        self._opened = asyncio.Event()
        self._listed = asyncio.Event()
        self._buffer = b""

    @classmethod
    async def open(
        cls,
        port: int,
        on_frame: Callable[[bytes], object],
        query: str = "",
        *,
        compress: bool = False,
    ) -> Self:
        loop = asyncio.get_running_loop()
        transport, made = await loop.create_connection(lambda: cls(on_frame), "127.0.0.1", port)
        offer = "Sec-WebSocket-Extensions: permessage-deflate\r\n" if compress else ""
        transport.write(REQUEST.format(query=query, extensions=offer).encode())
        await asyncio.wait_for(made._opened.wait(), WAIT_S)  # noqa: SLF001
        return made

    def encode(self, text: str) -> bytes:
        """Encode a WebSocket text frame for `write`."""
        if not self._compressed:
            return _frame(TEXT, text.encode())
        deflate = zlib.compressobj(wbits=-12)
        data = deflate.compress(text.encode()) + deflate.flush(zlib.Z_SYNC_FLUSH)
        return _frame(64 | TEXT, data[:-4])

    def write(self, frames: bytes) -> None:
        if self.close_code is None:
            self.transport.write(frames)

    def push(self, topic: str, event: str, payload: object) -> None:
        self.write(self.encode(json.dumps(["1", "1", topic, event, payload])))

    async def join(self, topic: str) -> None:
        self._listed.clear()
        self.push(topic, "phx_join", {})
        await asyncio.wait_for(self._listed.wait(), WAIT_S)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.close_code = self.close_code or 1006
        self.closed.set()
        self.writable.set()

    def pause_writing(self) -> None:
        self.writable.clear()

    def resume_writing(self) -> None:
        self.writable.set()

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        if not self._opened.is_set() and b"\r\n\r\n" in data:
            head, data = data.split(b"\r\n\r\n", 1)
            self._compressed = b"permessage-deflate" in head
            self._opened.set()
        while self._opened.is_set() and len(data) >= 2:
            begin = {126: 4, 127: 10}.get(data[1], 2)
            end = begin + (data[1] if begin == 2 else int.from_bytes(data[2:begin]))
            if len(data) < end:
                break
            self._take(data[0] & 15, data[begin:end])
            data = data[end:]
        self._buffer = data

    def _take(self, kind: int, data: bytes) -> None:
        if kind == PING:
            self.write(_frame(PONG, data))
        elif kind == CLOSE:
            self.write(_frame(CLOSE, data[:2]))
            self.close_code = int.from_bytes(data[:2])
            self.closed.set()
        elif b'"presence_state"' in data[:64]:
            self._listed.set()
        else:
            self.on_frame(data)
