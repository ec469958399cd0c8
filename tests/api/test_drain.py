"""`drain` delivers or counts every published message, and then closes the node."""

from __future__ import annotations

import asyncio

import pytest

from crdtpubsub import ConfigError, Node
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_restart_of_workers_loses_no_message_of_a_queue_group() -> None:
    """Messages are on their way to a worker when it begins to drain; it still does these jobs."""
    done: list[int] = []

    async def work(node: Node) -> None:
        async with node.subscribe("jobs", queue="workers") as jobs:
            async for job in jobs:
                done.append(job.data)  # noqa: PERF401  (it is read meanwhile)

    async with Node() as boss, asyncio.TaskGroup() as tasks:
        workers = [await Node().start() for _ in range(4)]
        for worker in workers:
            tasks.create_task(work(worker))
        await boss.wait_for("jobs", 4, timeout=WAIT_S)
        sent = 0
        for worker in workers[1:]:
            draining = tasks.create_task(worker.drain())
            while not draining.done():
                for _ in range(50):
                    await boss.publish("jobs", sent)
                    sent += 1
                await asyncio.sleep(0)
        await until(lambda: len(done) >= sent)
        assert sorted(done) == list(range(sent))
        await workers[0].close()


@async_test
async def test_drain_ends_many_memberships_without_exits() -> None:
    async with nodes(2) as (node, other):
        clients = [node.client(f"c{number}") for number in range(300)]
        for client in clients:
            await client.join("room")
        await other.wait_for("room", 300, timeout=WAIT_S)
        watched = other.client("watches")
        await node.drain(timeout=WAIT_S)
        await until(lambda: not other.count("room"))
        assert not any(client.pending for client in clients)
        with pytest.raises(ConfigError):
            await node.start()
        assert not watched.pending


@async_test
async def test_drain_without_a_timeout_is_rejected_before_it_begins() -> None:
    """`timeout=None` must be rejected before the node stops accepting new work."""
    async with nodes(1) as [node]:
        client = node.client()
        await client.join("room")
        with pytest.raises(ConfigError, match="number of seconds"):
            await node.drain(timeout=None)  # type: ignore[arg-type]
        await node.publish("room", "still here")
        assert (await message(client)).data == "still here"
