"""Runs one workload, written as coroutines, on the asyncio API or on the blocking one."""

import asyncio
import threading
import time
from contextlib import asynccontextmanager, suppress

from crdtpubsub import Node, SyncNode
from crdtpubsub.coordination import Election, SyncElection
from crdtpubsub.streams import Streams, SyncStreams


class AsyncioStyle:
    is_asyncio = True
    node_class, election_class, streams_class = Node, Election, Streams

    def __init__(self):
        self._tasks = set()

    def run(self, coroutine):
        asyncio.run(coroutine)

    def spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def join(self, task):
        await asyncio.wait([task])

    async def result(self, returned):
        """Return the result of an API call, as in `await style.result(node.flush())`."""
        return await returned

    async def block_on(self, function):
        return await asyncio.to_thread(function)

    async def sleep(self, seconds):
        await asyncio.sleep(seconds)

    def iterate(self, source):
        return source

    def enter(self, manager):
        return manager


class BlockingStyle:
    """Each coroutine has a thread, which it blocks. It never suspends, so it needs no loop."""

    is_asyncio = False
    node_class, election_class, streams_class = SyncNode, SyncElection, SyncStreams

    def run(self, coroutine):
        with suppress(StopIteration):
            coroutine.send(None)
            raise AssertionError(f"{coroutine} suspended")

    def spawn(self, coroutine):
        thread = threading.Thread(target=self.run, args=(coroutine,), daemon=True)
        thread.start()
        return thread

    async def join(self, thread):
        thread.join()

    async def result(self, returned):
        return returned

    async def block_on(self, function):
        return function()

    async def sleep(self, seconds):
        time.sleep(seconds)  # noqa: ASYNC251

    async def iterate(self, source):
        for item in source:
            yield item

    @asynccontextmanager
    async def enter(self, manager):
        with manager as value:
            yield value
