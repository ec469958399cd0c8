"""A child that publishes numbered messages steadily, and checks the sequences that it reads."""

import asyncio
import ctypes
import time
from collections import Counter
from itertools import cycle
from typing import Any

from crdtpubsub import Client, Config, Message, Node
from tests.support.processes.child import Child, main

MODULE = "tests.chaos.streaming"
TICK_S = 0.01
SHOWN_MAX = 10


class Streaming(Child):
    def __init__(self, options: dict[str, Any]) -> None:
        super().__init__(options)
        self.next: Counter[str] = Counter()  # by the node id of the publisher
        self.jumps: list[str] = []
        self.gaps = 0
        self.pauses = ["visible"]
        self.published = 0
        self.waits = 0
        self.publishing: asyncio.Task[None] | None = None
        self.stopping = False
        self.queued_bytes_peak = 0
        self.others: list[Node] = []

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

    async def flush(self, timeout: float) -> None:
        await self.node.flush(timeout=timeout)

    async def record_pauses(self, node: str) -> None:
        """Record the state of a peer after each event of the engine."""
        engine = self.node._runtime.core.engine
        take = engine.take

        def record() -> Any:
            hidden = "paused" if engine.cluster.is_paused(node) else "lost"
            if (state := "visible" if engine.is_visible(node) else hidden) != self.pauses[-1]:
                self.pauses.append(state)
            return take()

        engine.take = record

    async def recorded_pauses(self) -> list[str]:
        return self.pauses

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
    asyncio.run(main(Streaming))
