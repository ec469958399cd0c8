"""One process of a site, which runs the commands of the benchmark."""

import gc
import logging
from importlib import import_module
from time import monotonic, process_time
from typing import Final

from benchmarks.harness.processes import Pipe, cpu_seconds
from benchmarks.sites.holds import LockMeter, LoopMeter
from benchmarks.sites.kinds import SITES, WAIT_S, Site
from crdtpubsub import Node

CALLS: Final = 60
CALLS_S: Final = 1.0
"""A call is repeated in `CALLS` rooms, or for this long."""


class Worker:
    """Each public method is a command."""

    _site: Site

    def __init__(self) -> None:
        self._node = Node()
        self._lock = LockMeter(self._node)
        self._loop = LoopMeter()
        self._collector = import_module("crdtpubsub.metrics").NodeCollector(self._node)

    async def start(self, site: str, rooms: int) -> None:
        await self._node.start()
        self._site = SITES[site](self._node, rooms, sharded=site.endswith("-sharded"))
        await self._site.start()

    async def occupy(self) -> None:
        await self._site.in_all_rooms(self._site.occupy)

    async def observe(self) -> None:
        await self._site.in_all_rooms(self._site.observe)

    async def wait_for_members(self, count: int) -> None:
        await self._site.wait_for_members(count)

    async def meet(self) -> None:
        await self._site.scope.met(2)

    async def list_calls(self) -> list[str]:
        return [*self._site.calls()]

    async def time_call(self, name: str, peer_pid: int) -> float:
        """Return the CPU seconds of a call, in this process and in the peer.

        The best repeat counts. Others may include periodic work, such as renewals of member lists.
        """
        call = self._site.calls()[name]
        until = monotonic() + CALLS_S
        costs_s = []
        for room in self._site.rooms[:CALLS]:
            before_s = cpu_seconds(peer_pid) + process_time()
            await call(room)
            costs_s.append(process_time() + cpu_seconds(peer_pid) - before_s)
            if monotonic() > until:
                break
        return min(costs_s)

    async def scrape(self) -> None:
        assert [*self._collector.collect()]

    async def drain(self) -> None:
        await self._node.drain(timeout=WAIT_S)

    async def close(self) -> None:
        await self._node.close()

    async def take_holds_s(self) -> tuple[float, float]:
        return self._lock.take_longest_s(), self._loop.take_longest_s()

    async def count_suspicions(self) -> int:
        return self._node.stats().counters.get("refuted", 0)


async def serve(pipe: Pipe) -> None:
    logging.disable()  # the faults cause warnings
    gc.disable()
    worker = Worker()
    while (command := await pipe.receive_async(WAIT_S)) is not None:
        name, *arguments = command
        pipe.send(await getattr(worker, name)(*arguments))
