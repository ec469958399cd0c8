"""What does `crdtpubsub.asgi.Channels` cost beside a bare ASGI web socket?

Setup     Two uvicorn processes with one worker each, the bare application and ours, without
          compression. This process plays the browsers, with raw sockets; both take turns.
Measures  Server CPU time, all threads: per round trip of 100 bytes with 100 concurrent browsers,
          and per delivery when one of 100 browsers sends to all. Memory per additional connection.
Excludes  The browsers. Handshakes and joins, except for their memory.
Compares  With an application that sends back what it reads, and one that loops over its sockets.
Run       python -m benchmarks.browsers --repeat 15
Prints    A JSON line for each question: ours, bare, and their ratio; the best of all runs.
"""

import asyncio
import json
import socket
import struct
import time
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

import uvicorn

from benchmarks.harness.command import Parser, run_command
from benchmarks.harness.output import emit
from benchmarks.harness.processes import Child, Children, Pipe, rss_bytes
from benchmarks.harness.progress import steps
from crdtpubsub.asgi import Channels, Join, Presence, Push
from crdtpubsub.testing import private_cluster

TEXT: Final = "x" * 100
Message = MutableMapping[str, Any]
Send = Callable[[Message], Awaitable[None]]


class Bare:
    """The least that an ASGI application can do: send back, or send to all."""

    def __init__(self) -> None:
        self.room: list[Send] = []

    async def __call__(
        self, _: Message, receive: Callable[[], Awaitable[Message]], send: Send
    ) -> None:
        await receive()
        await send({"type": "websocket.accept"})
        self.room.append(send)
        while (event := await receive())["type"] == "websocket.receive":
            text = event["text"]
            for one in self.room if text.startswith("all") else (send,):
                await one({"type": "websocket.send", "text": text})
        self.room.remove(send)


def ours() -> Channels:
    async def authorize(join: Join) -> Presence:
        return Presence(join.params["name"], {"name": join.params["name"]})

    channels = Channels(authorize, relay=["all"], events_per_s=1e9, bytes_per_s=1e12)

    @channels.on("echo")
    async def echo(push: Push) -> Any:
        return push.payload

    return channels


async def server(pipe: Pipe, *, bare: bool) -> None:
    """Serve one application, and report the memory of this process on request."""
    options: dict[str, Any] = {"port": 0, "lifespan": "off", "log_level": "warning"}
    app = Bare() if bare else ours()
    with private_cluster():
        config = uvicorn.Config(app, ws_per_message_deflate=False, ws_ping_interval=None, **options)
        site = uvicorn.Server(config)
        serving = asyncio.create_task(site.serve())
        while not site.started:  # noqa: ASYNC110  (it has no event to wait for)
            await asyncio.sleep(0.01)
        pipe.send(site.servers[0].sockets[0].getsockname()[1])
        while await pipe.receive_async() is not None:
            pipe.send(rss_bytes())
        site.should_exit = True
        await serving


async def our_server(pipe: Pipe) -> None:
    """Serve `Channels`."""
    await server(pipe, bare=False)


async def bare_server(pipe: Pipe) -> None:
    """Serve the bare application."""
    await server(pipe, bare=True)


SERVERS: Final = ((our_server, False), (bare_server, True))


class Browser:
    """A web socket without a library: what browsers cost is not measured, but takes time."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._read = self._socket.makefile("rb")
        self._socket.sendall(
            b"GET /websocket HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\n"
            b"Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )
        while self._read.readline() != b"\r\n":
            pass

    def send(self, text: str) -> None:
        """Send a frame, masked with zeros."""
        data = text.encode()
        length = bytes([len(data) | 128]) if len(data) < 126 else struct.pack(">BH", 254, len(data))
        self._socket.sendall(b"\x81" + length + bytes(4) + data)

    def read(self) -> str:
        """Return the text of the next frame."""
        length = self._read.read(2)[1]
        if length == 126:
            (length,) = struct.unpack(">H", self._read.read(2))
        elif length == 127:
            (length,) = struct.unpack(">Q", self._read.read(8))
        return self._read.read(length).decode()

    def until(self, part: str) -> None:
        """Read until a frame has that text in it."""
        while part not in self.read():
            pass

    def close(self) -> None:
        """Disconnect."""
        self._read.close()
        self._socket.close()


class Site:
    """One of the two servers, with its browsers."""

    def __init__(self, child: Child, *, bare: bool) -> None:
        self.child = child
        self.bare = bare
        self.port = child.receive()
        self.browsers: list[Browser] = []

    def connect(self, count: int) -> None:
        """Connect `count` more browsers, which join one topic."""
        for number in range(count):
            browser = Browser(self.port)
            self.browsers.append(browser)
            if not self.bare:
                browser.send(json.dumps(["1", "1", "room", "phx_join", {"name": f"u{number}"}]))
                browser.until("presence_state")

    def settle(self) -> None:
        """Read all pending presence frames."""
        if self.bare:
            return
        time.sleep(0.2)
        for browser in self.browsers:
            browser.send(json.dumps([None, "h", "phoenix", "heartbeat", {}]))
            browser.until('"h"')

    def cpu_s(self) -> float:
        """Return the processor time of the server, all threads, as the kernel's clock has it."""
        return time.clock_gettime((~self.child.pid << 3) | 2)

    def there_and_back(self, rounds: int) -> float:
        """Return the microseconds for a message from a browser, and the answer."""
        text = json.dumps(["1", "2", "room", "echo", {"text": TEXT}])
        before = self.cpu_s()
        for _ in range(rounds):
            for browser in self.browsers:
                browser.send(text)
            self.read_all()
        return (self.cpu_s() - before) / rounds / len(self.browsers) * 1e6

    def read_all(self) -> None:
        """Read a frame from each. The last one first: a reader that waits would cost its sender."""
        for browser in reversed(self.browsers):
            browser.read()

    def delivery(self, rounds: int) -> float:
        """Return the microseconds for each browser that gets a message."""
        frame = json.dumps(["1", None, "room", "all", {"text": TEXT}])
        text = f"all{frame}" if self.bare else frame
        before = self.cpu_s()
        for _ in range(rounds):
            self.browsers[0].send(text)
            self.read_all()
        return (self.cpu_s() - before) / rounds / len(self.browsers) * 1e6

    def connection_bytes(self, count: int) -> float:
        """Return the memory of a connection."""
        self.connect(10)  # exclude one-time allocations
        before: int = self.child.ask("memory")
        self.connect(count)
        after: int = self.child.ask("memory")
        self.close()
        return (after - before) / count

    def close(self) -> None:
        """Disconnect all browsers."""
        while self.browsers:
            self.browsers.pop().close()


def main() -> None:
    """Run all questions, both servers in turn."""
    cli = Parser(__name__)
    cli.add_argument("--repeat", type=int, default=15)
    cli.add_argument("--browsers", type=int, default=100)
    cli.add_argument("--rounds", type=int, default=10)
    cli.add_argument("--connections", type=int, default=500, help="for the memory")
    options = cli.parse_args()
    with Children() as children:
        sites = [Site(children.start(role), bare=bare) for role, bare in SERVERS]
        kilobytes = [
            site.connection_bytes(options.connections) / 1000 for site in steps(sites, "memory")
        ]
        show("memory of a connection", "kb", [kilobytes])
        for site in sites:
            site.connect(options.browsers)
            site.settle()
        for case, question in (
            ("a message there and back", Site.there_and_back),
            (f"a delivery in a room of {options.browsers}", Site.delivery),
        ):
            for site in sites:
                question(site, 1)
            repeats = steps(range(options.repeat), case)
            runs = [[question(site, options.rounds) for site in sites] for _ in repeats]
            show(case, "cpu_us", runs)
        for site in sites:
            site.close()


def show(case: str, unit: str, runs: list[list[float]]) -> None:
    """Print the best of both: other programs cause the time above the minimum."""
    ours, bare = (min(values) for values in zip(*runs, strict=True))
    values = {f"ours_{unit}": round(ours, 1), f"bare_{unit}": round(bare, 1)}
    emit("browsers", case, **values, ratio=round(ours / bare, 2))


if __name__ == "__main__":
    run_command(main)
