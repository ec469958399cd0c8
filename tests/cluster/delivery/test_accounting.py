"""Unconfirmed publications of real processes through resets: each is received and counted once."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from tests.support.coroutines import async_test
from tests.support.processes.cluster import Cluster, equals, until

RESETS = 8
BURST = 400


@pytest.mark.nightly
@async_test
async def test_sent_is_received_and_counted_once_through_link_resets() -> None:
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await b.join("room", "ann")
        await a.ask("wait_for", channel="room", count=1, timeout=20)
        outcomes: dict[str, int] = {}

        async def received() -> int:
            count: int = (await b.ask("stats")).get("publications_received", 0)
            return count

        resets = 0  # a reset may come between two frames, and need no resend
        while resets < RESETS or not (await a.ask("stats"))["publications_resent"]:
            resets += 1
            before = await received()
            flood = asyncio.create_task(
                a.ask("flood", channel="room", size_bytes=20_000, count=BURST)
            )
            await until(partial(more_than, received, before + BURST // 10))
            await b.proxy.drop(["a"])
            for outcome, count in (await flood)["outcomes"].items():
                outcomes[outcome] = outcomes.get(outcome, 0) + count
            await equals(received, resets * BURST)

        total = resets * BURST
        assert outcomes == {"queued": total}

        async def acknowledged() -> int:
            count: int = (await a.ask("stats"))["publications_acknowledged"]
            return count

        await equals(acknowledged, total)
        sent, heard = await a.ask("stats"), await b.ask("stats")
        assert sent["publications_sent"] == heard["publications_received"] == total
        assert sent["publications_unsent"] == sent["publications_unacknowledged"] == 0
        assert not heard.get("publications_lost")


async def more_than(count: Callable[[], Awaitable[int]], least: int) -> bool:
    return await count() > least
