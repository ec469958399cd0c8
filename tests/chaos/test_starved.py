"""A control group gives a node a tenth of a core, while all others send to it."""

import asyncio
import time
from itertools import cycle

import pytest

from tests.chaos.helpers import (
    assert_all_list,
    assert_nobody_was_hidden,
    assert_read_all,
    record_hidden_peers,
)
from tests.chaos.mesh import Mesh
from tests.chaos.starving import CpuLimit, missing
from tests.conftest import scaled
from tests.support.coroutines import async_test

WHY_NOT = missing()
SHARE = 0.1

pytestmark = [
    pytest.mark.net,
    pytest.mark.nightly,
    pytest.mark.root,
    pytest.mark.timeout(220 + scaled(8)),
    pytest.mark.skipif(WHY_NOT is not None, reason=f"no limit of CPU time: {WHY_NOT}"),
]


@async_test
async def test_node_with_a_tenth_of_a_core_stays_visible() -> None:
    """Four nodes join members and publish to it: it is late, and that is all."""
    async with Mesh("abcde") as arena:
        *others, starved = processes = await arena.start_all(*"abcde")
        await starved.ask("listen", channels=["news"])
        await record_hidden_peers(processes)
        clients, published = set(), dict.fromkeys((process.id for process in others), 0)
        with CpuLimit(starved.pid, SHARE) as limit:
            ends_at = time.monotonic() + max(5, scaled(8))
            for process in cycle(others):
                clients.add(client := f"c{len(clients)}")
                await process.join("room", client)
                await process.ask("publish_next", channel="news")
                published[process.id] += 1
                await asyncio.sleep(0.005)
                if time.monotonic() > ends_at:
                    break
            await assert_all_list(processes, clients)
            await assert_read_all(starved, published)
            print(f"{len(clients)} joins, throttled {limit.throttled()} times")
        await assert_nobody_was_hidden(processes)
