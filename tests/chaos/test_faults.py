"""Single faults on real processes in network namespaces, each with what must hold under it."""

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from tests.chaos.helpers import listed, visibility_changes
from tests.chaos.netns import Namespaces, missing
from tests.chaos.schedule import Rules, Shape, between
from tests.conftest import NIGHTLY, scaled
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.processes.cluster import Process, equals, until

WHY_NOT = missing()

pytestmark = [
    pytest.mark.net,
    pytest.mark.timeout(210 + scaled(30)),
    pytest.mark.skipif(WHY_NOT is not None, reason=f"no network namespaces: {WHY_NOT}"),
]


async def stable_for(seconds: float, processes: Sequence[Process]) -> bool:
    """Whether nobody was shown or hidden at anybody for so long."""
    await visibility_changes(processes)
    await asyncio.sleep(seconds)
    return not await visibility_changes(processes)


@pytest.mark.nightly
@async_test
async def test_two_halves_and_a_bridge_do_not_flap() -> None:
    """One of ten nodes reaches both halves, and all members stay visible through it: behind a
    firewall that rejects, and nightly behind one that drops.
    """
    names = "abcdefghij"
    async with Namespaces(names, wiring="veth") as arena:
        processes = await arena.start_all(*names)
        for number, process in enumerate(processes):
            await process.ask("enter", channel="room", client="c", number=number)
            await process.ask("watch")
        everybody = set(range(len(names)))
        ways = between(names[:5], names[6:])  # "f" is the bridge
        for rules in (Rules(reject=ways), Rules(drop=ways))[: 2 if NIGHTLY else 1]:
            number = await arena.impose(rules)
            began_s = time.monotonic()
            for process, across in ((processes[0], 4), (processes[-1], 5)):

                async def cut_off(process: Process = process, across: int = across) -> bool:
                    return len(await process.linked()) == len(names) - 1 - across

                await until(cut_off, timeout=30.0)
            for process in processes:
                await equals(partial(listed, process), everybody, timeout=40.0)
            await until(partial(stable_for, 1.0, processes), timeout=40.0)
            print(f"settled after {time.monotonic() - began_s:.1f} s")
            watched_s = scaled(15) if NIGHTLY else 4.0
            await asyncio.sleep(watched_s)
            moves = await visibility_changes(processes)
            print(f"{len(moves)} moves in {watched_s} s: {moves}")
            assert len(moves) <= 1
            for process in processes:
                await equals(partial(listed, process), everybody)
            await arena.lift(number)
            await arena.meshed(*processes)
            await visibility_changes(processes)


@pytest.mark.nightly
@async_test
async def test_ten_percent_packet_loss_causes_no_false_failure() -> None:
    """Ten percent lost, some swapped and doubled, 20 to 30 ms each way."""
    names = "abcde"
    async with Namespaces(names, seed=5) as arena:
        processes = await arena.start_all(*names)
        for process in processes:
            await process.ask("watch")
        bad = Shape(loss=0.1, delay_s=0.02, jitter_s=0.01, duplicate=0.05, reorder=0.05)
        number = await arena.impose(Rules(shape=bad, ways=between(names, names)))
        ends_s, joined = time.monotonic() + (max(7, scaled(20)) if NIGHTLY else 7.0), 0
        while time.monotonic() < ends_s:
            process = processes[joined % len(processes)]
            await process.ask("enter", channel="room", client=f"c{joined}", number=joined)
            joined += 1
            await asyncio.sleep(0.02)
        assert await visibility_changes(processes) == []
        for process in processes:
            await equals(partial(listed, process), set(range(joined)), timeout=30.0)
        await arena.lift(number)
        assert await visibility_changes(processes) == []
    lost = sum(counts["lost"] for counts in arena.routed.values())
    sent = sum(counts["sent"] for counts in arena.routed.values())
    print(f"{joined} joins, {lost} packets lost of {lost + sent}, nobody hidden")
    assert 0.03 < lost / (lost + sent) < 0.14


@pytest.mark.nightly
@async_test
async def test_changes_propagate_around_a_one_way_partition() -> None:
    async with Namespaces("abc", wiring="veth") as arena:
        a, b, c = processes = await arena.start_all("a", "b", "c")
        for process in processes:
            await process.ask("watch")
        number = await arena.impose(Rules(drop=frozenset([("a", "c")])))

        async def apart() -> bool:
            return c.id not in await a.linked()

        await until(apart)
        for number_, process in enumerate((a, b, c)):
            await process.ask("enter", channel="room", client="x", number=number_)
        for process in processes:
            await equals(partial(listed, process), {0, 1, 2})
        assert await stable_for(2.0, processes)
        await arena.lift(number)
        await arena.meshed(*processes)
        await arena.settle(*processes)
        assert await visibility_changes(processes) == []


@pytest.mark.nightly
@async_test
async def test_only_a_long_pause_hides_a_node_and_only_once() -> None:
    async with Namespaces("abcde", wiring="veth") as arena:
        processes = await arena.start_all(*"abcde")
        victim, others = processes[-1], processes[:-1]
        await victim.ask("enter", channel="room", client="x", number=1)
        for process in others:
            await equals(partial(listed, process), {1})
            await process.ask("watch")
        for pause_s in (0.5, 2.0):
            victim.signal(signal.SIGSTOP)
            await asyncio.sleep(pause_s)
            victim.signal(signal.SIGCONT)
            await arena.meshed(*processes)
            assert await visibility_changes(others) == [], f"after {pause_s} s"
        victim.signal(signal.SIGSTOP)
        began_s = time.monotonic()
        try:
            for process in others:
                await equals(partial(listed, process), set())
            hidden_s = time.monotonic() - began_s
            await asyncio.sleep(scaled(20) - hidden_s if NIGHTLY else 0.5)
        finally:
            victim.signal(signal.SIGCONT)
        for process in others:
            await equals(partial(listed, process), {1})
        moves: list[str] = []

        async def all_reported() -> bool:
            moves.extend(await visibility_changes(others))
            return len(moves) >= 2 * len(others)

        await until(all_reported)
        assert await stable_for(1.0, others)
        once = [f"{p.name} has e {what}" for p in others for what in ("hidden", "shown")]
        assert sorted(moves) == sorted(once)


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
    await equals(partial(listed, a), set())
    await equals(partial(listed, b), set())
    said = (await a.ask("stats"))["transport_frames_out"] - frames
    print(f"longest call {1000 * longest_s:.1f} ms, {said} frames")
    assert said < 6000  # mostly the prober's own joins and leaves
    return longest_s


@pytest.mark.nightly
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


@pytest.mark.nightly
@async_test
async def test_wall_clock_jump_has_no_effect(tmp_path: Path) -> None:
    """The wall clock of one process jumps an hour forward and two back."""
    if why_not := tools.missing("faketime"):
        pytest.skip(why_not)
    library = faketime_library()
    now = tmp_path / "now"
    now.write_text("+0")
    async with Namespaces("abc", wiring="veth") as arena:
        a, b = await arena.start_all("a", "b")
        c = arena.processes.setdefault("c", arena.make("c"))
        c.wrapper = (
            *c.wrapper,
            "env",
            f"LD_PRELOAD={library}",
            f"FAKETIME_TIMESTAMP_FILE={now}",
            "FAKETIME_NO_CACHE=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "DONT_FAKE_MONOTONIC=1",
        )
        await c.start([a.endpoint])
        processes = (a, b, c)
        await arena.meshed(*processes)
        for process in processes:
            await process.ask("watch")
        there_s = await c.ask("wall_clock")
        for jump_s in (3600, -3600):
            now.write_text(f"{jump_s:+d}")

            async def jumped(jump_s: int = jump_s) -> bool:
                return bool(abs(await c.ask("wall_clock") - there_s - jump_s) < 600)

            await until(jumped)
            await c.ask("enter", channel="room", client=f"c{jump_s}", number=jump_s)
            for process in processes:
                await equals(partial(in_room, process, jump_s), True)
            assert await stable_for(2.0, processes)


@pytest.mark.slow
def test_a_long_loop_of_publications_runs_under_faketime() -> None:
    """Such a loop pauses now and then, and libfaketime makes `time.sleep` raise EINVAL."""
    if why_not := tools.missing("faketime"):
        pytest.skip(why_not)
    program = (
        "from crdtpubsub import SyncNode\n"
        "with SyncNode() as node, node.subscribe('room'):\n"
        "    print(sum(node.publish('room', n).members for n in range(2000)))"
    )
    command = ["faketime", "-m", "--exclude-monotonic", "-f", "+1h", sys.executable, "-c", program]
    assert subprocess.check_output(command, text=True, timeout=60) == "2000\n"


def faketime_library() -> Path:
    return next(Path("/usr/lib").glob("**/faketime/libfaketimeMT.so.1"))


async def in_room(process: Process, number: int) -> bool:
    return number in await listed(process)
