"""What `flush` and `drain` wait for."""

from __future__ import annotations

import asyncio

from tests.support.coroutines import async_test
from tests.support.internals import (
    open_questions,
    runtime_of,
    stalled,
)
from tests.support.nodes import WAIT_S, joined, nodes, until


@async_test
async def test_flush_and_drain_do_not_wait_for_an_unanswered_request() -> None:
    async with nodes(2) as (here, there):
        await joined(there, "ann", "room")
        await here.wait_for("room", timeout=WAIT_S)
        async with stalled(there):
            asking = asyncio.create_task(here.request("room", 1, timeout=WAIT_S))
            await until(lambda: open_questions(here))
            backlog = runtime_of(here).begin_flush()
            assert backlog.done()
            assert backlog.close() == {}
            assert runtime_of(here).drain.is_flushed()
            asking.cancel()
