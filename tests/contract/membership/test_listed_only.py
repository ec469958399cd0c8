"""A client with `max_pending=0` is listed as a member, and receives only exits."""

import asyncio
import gc
import tracemalloc

import pytest

from crdtpubsub import ConfigError, Outcome, UnreachableError
from tests.contract.membership.helpers import REMOVED
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_client_without_a_queue_is_listed_and_gets_exits_only(setup):
    async with setup.scopes(2) as (here, there):
        tab = here.client("tab", max_pending=0)
        await tab.join("room", meta={"name": "Ann"})
        reader = await here.subscribe("room", id="reader")
        members = await there.wait_for("room", 2, timeout=WAIT_S)
        assert {member.id: member.meta for member in members}["tab"] == {"name": "Ann"}
        waiting = asyncio.create_task(tab.get())
        for publisher in (here, there):
            assert (await publisher.publish("room", "hello")).members == 2
            receipt = await publisher.publish("room", "hello", confirm=WAIT_S)
            assert receipt.check().clients == {here.node.id: 2}
            for _ in range(2):
                assert (await reader.get(timeout=WAIT_S)).data == "hello"
        assert tab.pending == tab.pending_bytes == tab.dropped == 0
        assert not waiting.done()
        [ann] = [member for member in members if member.id == "tab"]
        for sender in (here, there):
            receipt = await sender.send(ann, "to her alone", confirm=WAIT_S)
            assert receipt.owners == {here.node.id: Outcome.REFUSED_NOBODY}
        assert (await here.send(ann, "to her alone")).members == 0

        await there.leave("room", ann)
        assert await asyncio.wait_for(waiting, WAIT_S) == REMOVED
        assert tab.channels == ()


@async_test
async def test_client_without_a_queue_gets_no_jobs_and_requests():
    async with nodes(2) as (here, there):
        tab, worker = here.client("a tab", max_pending=0), here.client("worker")
        for refused in (
            tab.join("jobs", queue="workers"),
            here.join_many([("jobs", tab)], queue="w"),
        ):
            with pytest.raises(ConfigError, match="'a tab' has max_pending=0"):
                await refused
        with pytest.raises(ConfigError, match="must be at least 1"):
            here.subscribe("jobs", max_pending=0)
        await tab.join("jobs")
        await worker.join("jobs")
        await there.wait_for("jobs", 2, timeout=WAIT_S)
        for asker in (here, there):
            for _ in range(3):
                answer = asyncio.create_task(asker.request("jobs", "?", timeout=WAIT_S))
                (await message(worker)).reply("!")
                assert (await answer).data == "!"


@async_test
async def test_requests_skip_clients_without_a_queue():
    async with nodes(3) as (here, there, far):
        for node in (here, there, far):
            await node.join_many(("room", node.client(max_pending=0)) for _ in range(50))
        workers = [await there.subscribe("room"), await far.subscribe("room")]
        await here.wait_for("room", 152, timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)

        async def serve(worker):
            async for request in worker:
                request.reply(worker.client.id)

        serving = [asyncio.create_task(serve(worker)) for worker in workers]
        replies = [await here.request("room", "?", timeout=WAIT_S) for _ in range(20)]
        assert {reply.data for reply in replies} == {worker.client.id for worker in workers}
        assert here.stats().counters["requests"] == 20
        for worker in workers:
            await worker.close()
        await asyncio.gather(*serving)
        await until(lambda: here.count("room") == 150)
        with pytest.raises(UnreachableError, match="no member accepted"):
            await here.request("room", "?", timeout=WAIT_S)
        late = await far.subscribe("room")
        asking = asyncio.create_task(here.request("room", "?", timeout=WAIT_S))
        (await late.get(timeout=WAIT_S)).reply("!")
        assert (await asking).data == "!"


@pytest.mark.parametrize(("max_pending", "each_bytes_max"), [(0, 300), (None, 600)])
@async_test
async def test_thousands_of_idle_clients_take_little_memory(max_pending, each_bytes_max):
    """The entries in the set are not counted."""
    async with nodes(1) as (node,):
        names = [f"tab {n}" for n in range(2000)]
        gc.collect()
        tracemalloc.start()
        try:
            before = tracemalloc.get_traced_memory()[0]
            tabs = [node.client(name, max_pending=max_pending) for name in names]
            gc.collect()
            each_bytes = (tracemalloc.get_traced_memory()[0] - before) / len(tabs)
        finally:
            tracemalloc.stop()
        assert node.stats().clients == len(tabs)
        assert each_bytes < each_bytes_max
