"""The node of a drill. It publishes numbered messages, and checks the sequences that it reads."""

import asyncio
import ctypes
import time
from collections import Counter
from itertools import cycle
from typing import Any

from crdtpubsub import Client, Config, CrdtPubSubError, Message, Node, PeerDown
from tests.support.processes.child import Child, main

TICK_S = 0.01
SHOWN_MAX = 10


class DrillChild(Child):
    def __init__(self, options: dict[str, Any]) -> None:
        super().__init__(options)
        self.next: Counter[str] = Counter()  # by the node id of the publisher
        self.jumps: list[str] = []
        self.gaps = 0
        self.hidden: list[str] = []
        self.request: asyncio.Task[Message] | None = None
        self.responder: Client | None = None
        self.held_request: Message | None = None
        self.published = 0
        self.waits = 0
        self.publishing: asyncio.Task[None] | None = None
        self.stopping = False
        self.queued_bytes_peak = 0
        self.others: list[Node] = []

    # ---------------------------------------------------------------- messages

    async def listen(self, channels: list[str]) -> None:
        client = self.node.client("reader", on_gap=self.note_gap, max_pending=10**7)
        self.readers.append(asyncio.create_task(self.check(client)))
        for channel in channels:
            await client.join(channel)

    def note_gap(self) -> None:
        self.gaps += 1

    async def check(self, client: Client) -> None:
        async for item in client:
            assert isinstance(item, Message)
            publisher, number, _padding = item.data
            if number != self.next[publisher] and len(self.jumps) < SHOWN_MAX:
                self.jumps.append(f"{publisher}: {number} instead of {self.next[publisher]}")
            self.next[publisher] = number + 1

    async def heard(self) -> dict[str, Any]:
        """Return the next number of each publisher, and the messages that were not the next."""
        return {"next": self.next, "jumps": self.jumps, "gaps": self.gaps}

    async def publish_next(self, channel: str, size_bytes: int = 0) -> None:
        began_s = time.monotonic()
        await self.node.publish(channel, [self.node.id, self.published, b"x" * size_bytes])
        self.waits += time.monotonic() - began_s >= Config().publish_stall_s
        self.published += 1

    async def stream(self, channel: str, rate_hz: int, size_bytes: int = 100) -> None:
        """Publish at about this rate until `stop_stream`."""

        async def run() -> None:
            while not self.stopping:
                for _ in range(round(rate_hz * TICK_S)):
                    await self.publish_next(channel, size_bytes)
                await asyncio.sleep(TICK_S)

        self.publishing = asyncio.create_task(run())

    async def stop_stream(self) -> int:
        assert self.publishing is not None
        self.stopping = True
        await self.publishing
        return self.published

    async def burst(self, channels: list[str], count: int, size_bytes: int) -> dict[str, int]:
        """Publish to the channels in turn at full speed, and count the calls that waited."""
        self.waits = 0
        for number, channel in zip(range(count), cycle(channels)):
            await self.publish_next(channel, size_bytes)
            if number % (count // 200 + 1) == 0:
                queued = self.node.stats().counters["outboxes_bytes"]
                self.queued_bytes_peak = max(self.queued_bytes_peak, queued)
        return {"published": self.published, "waits": self.waits, "peak": self.queued_bytes_peak}

    # ---------------------------------------------------------------- one request

    async def join_as_responder(self) -> None:
        self.responder = self.node.client("responder")
        await self.responder.join("rpc")

    async def begin_request(self) -> None:
        await self.node.wait_for("rpc", 1)
        self.request = asyncio.create_task(self.node.request("rpc", "question", timeout=100))

    async def receive_request(self) -> None:
        self.held_request = await self.responder.get()

    async def answer_request(self) -> None:
        await self.held_request.reply("answer")

    async def request_outcome(self) -> str:
        """Return `open`, the reply, or the name of the error."""
        if not self.request.done():
            return "open"
        try:
            return self.request.result().data
        except CrdtPubSubError as error:
            return type(error).__name__

    # ---------------------------------------------------------------- members

    async def record_hidden_peers(self) -> None:
        events = self.node.events()

        async def record() -> None:
            async for event in events:
                if isinstance(event, PeerDown):
                    self.hidden.append(event.name)

        self.readers.append(asyncio.create_task(record()))

    async def hidden_peers(self) -> list[str]:
        return self.hidden

    async def crowd(self, channel: str, count: int) -> None:
        """Join `count` clients."""
        for number in range(count):
            await self.node.client(f"m{number}").join(channel, wait=False)
            if number % 500 == 0:
                await asyncio.sleep(0)

    async def stalls(self, seconds: float) -> float:
        """Join and leave continuously; return the duration of the slowest call.

        That is the CPU time of all threads: it counts a wait for the I/O thread's work, and no wait
        for a core.
        """
        client, longest_s, ends_s = self.node.client("prober"), 0.0, time.monotonic() + seconds
        while time.monotonic() < ends_s:
            began_s = time.process_time()
            await client.join("elsewhere", wait=False)
            await client.leave("elsewhere")
            longest_s = max(longest_s, time.process_time() - began_s)
            await asyncio.sleep(0.002)
        await client.close()
        return longest_s

    # ---------------------------------------------------------------- the process

    async def wall_clock(self) -> float:
        return time.time()

    async def sleep_in_c(self, seconds: int) -> None:
        ctypes.PyDLL(None).sleep(seconds)  # holds the GIL

    async def add_nodes(self, channels: list[str]) -> None:
        """Start one more node in this process for each channel, with a member of it."""
        for channel in channels:
            node = Node("tcp://127.0.0.1:*", seeds=[self.node.endpoint])
            self.others.append(await node.start())
            await node.client("reader").join(channel)

    async def close(self) -> None:
        if self.publishing is not None:
            await self.stop_stream()
        await asyncio.gather(*(node.close() for node in self.others))
        await super().close()


if __name__ == "__main__":
    asyncio.run(main(DrillChild))
