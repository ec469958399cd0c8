"""Single faults of a real kernel. The simulator has their timing, but no TCP."""

import asyncio
import time
from itertools import cycle

import pytest

from tests.chaos.helpers import (
    NEEDS_NAMESPACES,
    assert_all_list,
    assert_nobody_was_hidden,
    record_hidden_peers,
)
from tests.chaos.netns import Namespaces
from tests.chaos.schedule import Rules, Shape, between
from tests.conftest import scaled
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Process, equals

pytestmark = [
    pytest.mark.net,
    pytest.mark.nightly,
    pytest.mark.timeout(210 + scaled(10)),
    *NEEDS_NAMESPACES,
]

BEYOND_DETECTION_S = 6
"""A node that does not answer would be hidden within this time."""


@pytest.mark.parametrize(
    "firewall",
    [
        pytest.param(Rules(reject=between("a", "c")), id="rejects"),
        pytest.param(Rules(drop=frozenset([("a", "c")])), id="drops one direction"),
    ],
)
@async_test
async def test_members_stay_listed_around_a_firewall(firewall: Rules) -> None:
    """A rejected connection looks like the end of the process, but b still reaches both nodes."""
    async with Namespaces("abc", wiring="veth") as arena:
        a, b, _ = processes = await arena.start_all("a", "b", "c")
        await record_hidden_peers(processes)
        await arena.impose(firewall)
        await equals(a.linked, {b.id})
        for process in processes:
            await process.join("room", process.name)
        await assert_all_list(processes, {"a", "b", "c"})
        await asyncio.sleep(BEYOND_DETECTION_S)
        await arena.calm()
        await arena.meshed(*processes)
        await arena.settle(*processes)
        await assert_nobody_was_hidden(processes)


@async_test
async def test_ten_percent_packet_loss_causes_no_false_failure() -> None:
    """Ten percent lost, some swapped and doubled, 20 to 30 ms each way."""
    names = "abcde"
    async with Namespaces(names, seed=5) as arena:
        processes = await arena.start_all(*names)
        await record_hidden_peers(processes)
        bad = Shape(loss=0.1, delay_s=0.02, jitter_s=0.01, duplicate=0.05, reorder=0.05)
        await arena.impose(Rules(shape=bad, ways=between(names, names)))
        ends_at = time.monotonic() + max(BEYOND_DETECTION_S, scaled(10))
        clients = set()
        for process in cycle(processes):
            clients.add(client := f"c{len(clients)}")
            await process.join("room", client)
            await asyncio.sleep(0.02)
            if time.monotonic() > ends_at:
                break
        await assert_all_list(processes, clients)
        await arena.calm()
        await assert_nobody_was_hidden(processes)
    lost = sum(counts["lost"] for counts in arena.routed.values())
    sent = sum(counts["sent"] for counts in arena.routed.values())
    assert 0.03 < lost / (lost + sent) < 0.14


async def longest_call_during_a_failure(a: Process, b: Process, owner: Process) -> float:
    """How long a join or leave at `a` took at most while an owner of 50,000 members died."""
    await owner.ask("crowd", channel="room", count=50_000, patience_s=60.0)
    for process in (a, b):
        await process.ask("wait_for", channel="room", count=50_000, timeout=60.0, patience_s=70.0)
    frames = (await a.ask("stats"))["transport_frames_out"]
    probing = asyncio.create_task(a.ask("stalls", seconds=3.0))
    await asyncio.sleep(0.5)
    await owner.kill()
    longest_s = float(await probing)
    await assert_all_list([a, b], set())
    said = (await a.ask("stats"))["transport_frames_out"] - frames
    print(f"longest call {1000 * longest_s:.1f} ms, {said} frames")
    assert said < 6000  # mostly the prober's own joins and leaves
    return longest_s


@async_test
async def test_fifty_thousand_members_of_a_dying_node() -> None:
    """What its end costs by itself, it costs each time; a busy machine may hold one up once."""
    async with Namespaces("abcde", wiring="veth") as arena:
        a, b = await arena.start_all("a", "b")
        longest_s: list[float] = []
        for name in "cde":
            (owner,) = await arena.start_all(name)
            longest_s.append(await longest_call_during_a_failure(a, b, owner))
            if longest_s[-1] < 0.05:
                break
        assert min(longest_s) < 0.05
