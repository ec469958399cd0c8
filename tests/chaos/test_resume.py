"""Plain publications of real processes survive resets, partitions and pauses, or `on_gap` runs."""

import asyncio
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import combinations, permutations
from typing import Final

import pytest

from tests.chaos.arena import Arena
from tests.chaos.helpers import QUICK, assert_read_all, best_arena, heard, subscribed
from tests.chaos.schedule import Rules, between
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Process, suspend, until, until_down

pytestmark = [pytest.mark.net, pytest.mark.timeout(240), pytest.mark.slow]

RATE_HZ: Final = 500

PARTITION_S: Final = 13
"""TCP then waits for seconds between two retransmissions."""


async def until_reads_more(reader: Process, publisher: Process) -> None:
    before = (await heard(reader, "next")).get(publisher.id, 0)

    async def more() -> bool:
        return bool((await heard(reader, "next")).get(publisher.id, 0) > before)

    await until(more)


@asynccontextmanager
async def steady_streams(arena: Arena, config: Mapping[str, float]) -> AsyncIterator[list[Process]]:
    """Let all nodes publish to all during the block; then check what each has read."""
    processes = await arena.start_all(*arena.names, config=config)
    await subscribed(processes)
    for process in processes:
        await process.ask("stream", channel="room", rate_hz=RATE_HZ)
    await until_reads_more(processes[0], processes[-1])
    yield processes
    await until_reads_more(processes[0], processes[-1])
    published = {process.id: await process.ask("stop_stream") for process in processes}
    for process in processes:
        await assert_read_all(process, published)
        counters = await process.ask("stats")
        assert not counters.get("publications_lost")
        print(f"{process.name}: {await process.ask('heard')}", counters["publications_resent"])


# -------------------------------------------------------------------- nothing is lost


@async_test
async def test_every_connection_is_reset_twice() -> None:
    async with best_arena("abc") as arena:
        async with steady_streams(arena, {}) as processes:
            for _ in range(2):
                for reader, publisher in permutations(processes, 2):
                    await until_reads_more(reader, publisher)
                await asyncio.gather(*(arena.reset(x, y) for x, y in combinations("abc", 2)))
        for process in processes:
            assert (await process.ask("stats"))["publications_resent"] > 0


@pytest.mark.nightly
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_partition_that_drops_packets() -> None:
    async with best_arena("abc") as arena, steady_streams(arena, {}) as (a, b, c):
        await arena.impose(Rules(drop=between("ab", "c")))
        await asyncio.gather(until_down(a, c.id), until_down(b, c.id), asyncio.sleep(PARTITION_S))
        await arena.calm()


@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_stopped_process() -> None:
    async with best_arena("abc") as arena, steady_streams(arena, QUICK) as (a, b, c):
        suspend(c.pid)
        await asyncio.gather(until_down(a, c.id), until_down(b, c.id))
        c.signal(signal.SIGCONT)


# -------------------------------------------------------------------- no needless gap


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["close", "kill"])
@async_test
async def test_rolling_restart_never_calls_on_gap(how: str) -> None:
    """`a` publishes and reads throughout, while the others end and start again in turn."""
    async with best_arena("abc") as arena:
        a, *others = processes = await arena.start_all("a", "b", "c")
        await subscribed(processes)
        for process in processes:
            await process.ask("stream", channel="room", rate_hz=RATE_HZ)
        for process in others:
            await until_reads_more(a, process)
            assert await heard(process, "gaps") == 0
            old = process.id
            await (process.close() if how == "close" else process.kill())
            await until_down(a, old)
            await process.start([a.endpoint])
            await process.ask("listen", channels=["room"])
            await process.ask("stream", channel="room", rate_hz=RATE_HZ)
            await arena.meshed(*processes)
            await until_reads_more(process, a)
        await arena.settle(*processes)
        assert [await heard(process, "gaps") for process in processes] == [0, 0, 0]
        assert await heard(a, "jumps") == []


# -------------------------------------------------------------------- a gap is signalled


@pytest.mark.parametrize(
    ("fault", "names", "config"),
    [
        pytest.param("paused", ("reader",), QUICK, id="paused alone"),
        pytest.param("cut from the script", ("peer", "reader"), QUICK, id="cut from the script"),
        pytest.param("paused", ("peer", "reader"), {}, id="paused", marks=pytest.mark.nightly),
        pytest.param("cut off", ("peer", "reader"), {}, id="cut off", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_script_that_gives_a_subscriber_up_causes_a_gap(
    fault: str, names: tuple[str, ...], config: dict[str, float]
) -> None:
    """The script starts, publishes and ends during the fault, so the subscriber never meets it."""
    async with best_arena((*names, "script")) as arena:
        processes = await arena.start_all(*names, config=config)
        await subscribed(processes)
        *peers, reader = processes
        before = await heard(reader, "gaps")
        if fault == "paused":
            suspend(reader.pid)
        else:
            others = ["script", "peer"] if fault == "cut off" else ["script"]
            await arena.impose(Rules(drop=between(["reader"], others)))
        script = await arena.start("script", seeds=[processes[0].endpoint], config=config)
        await script.ask("publish_next", channel="room")
        await script.close()
        reader.signal(signal.SIGCONT)
        await arena.calm()

        async def signalled() -> bool:
            return bool(await heard(reader, "gaps") > before)

        await until(signalled)
        for peer in peers:
            await assert_read_all(peer, {script.id: 1})
