"""Resumable streams beside Redis Streams. Rank 1 is the other end."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from typing import Any

from benchmarks.wide_cases.clients import connect
from benchmarks.wide_cases.worker import Operation, Worker
from benchmarks.workload.buses import Handler, spawn


class _Ours:
    def __init__(self, store: Any, data: object) -> None:
        self._store = store
        self._data = data

    @asynccontextmanager
    async def appender(self, name: str) -> AsyncIterator[Any]:
        async with self._store.writer(name) as writer:
            yield partial(writer.append, self._data)

    async def read(self, name: str, handle: Handler, after: Any = None) -> list[Any]:
        ids = []
        async for entry in self._store.read(name, after=after):
            ids.append(entry.id)
            handle(entry.data)
        return ids


class _Redis:
    def __init__(self, bus: Any, data: object) -> None:
        self._bus = bus
        self._data = data

    @asynccontextmanager
    async def appender(self, name: str) -> AsyncIterator[Any]:
        client = self._bus.client
        yield lambda: client.xadd(name, {"d": self._bus.pack(self._data)})
        await client.pipeline(transaction=False).xadd(name, {"end": 1}).expire(name, 300).execute()

    async def read(self, name: str, handle: Handler, after: Any = "0") -> list[Any]:
        ids: list[Any] = []
        while True:
            ((_, entries),) = await self._bus.client.xread({name: after}, block=0)
            for entry_id, entry in entries:
                if b"end" in entry:
                    return ids
                ids.append(entry_id)
                handle(self._bus.unpack(entry[b"d"]))
            after = ids[-1]


async def _open(worker: Worker) -> Any:
    bus, data = await connect(worker)
    if worker.is_ours:
        store = import_module("crdtpubsub.streams").Streams(worker.node)
        return _Ours(await store.__aenter__(), data)
    return _Redis(bus, data)


async def _write(streams: Any, name: str, entries: int) -> None:
    async with streams.appender(name) as append:
        for _ in range(entries):
            await append()


def _ignore(data: object) -> None:
    pass


async def whole(worker: Worker, *, entries: int) -> Operation:
    """A short stream is written and read."""
    streams = await _open(worker)

    async def read(n: int) -> None:
        worker.count(await streams.read(f"s{n}", _ignore))

    async def call(n: int) -> None:
        await worker.bus.publish("read", n)
        await _write(streams, f"s{n}", entries)

    if worker.rank == 1:
        await worker.bus.listen(lambda n: spawn(read(n)), "read")
    return call


async def live(worker: Worker) -> Operation:
    """One entry reaches a reader that waits for it."""
    streams = await _open(worker)
    append: Any = None
    if worker.rank == 0:
        append = await worker.left_open.enter_async_context(streams.appender("long"))
    elif worker.rank == 1:
        spawn(streams.read("long", worker.count))
    return lambda n: append()


async def resume(worker: Worker) -> Operation:
    """A reader fetches the last 10 of 1,000 entries."""
    streams = await _open(worker)
    if worker.rank == 1:
        await _write(streams, "old", 1000)
    cursor = None if worker.rank else (await streams.read("old", _ignore))[-11]

    async def call(n: int) -> None:
        worker.count(await streams.read("old", _ignore, cursor))

    return call
