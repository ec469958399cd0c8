"""How a process with a node begins, idles and ends."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import pytest

from tests.support.coroutines import async_test
from tests.support.processes.cluster import (
    NO_SUSPICION,
    ROOT,
    WAIT_S,
    Cluster,
    assert_fast,
    cpu_s,
    equals,
)
from tests.support.processes.scripts import ended, script, without_interrupt

pytestmark = [pytest.mark.net, pytest.mark.timeout(90), pytest.mark.slow]

IDLE_S: Final = 5.0

LISTENS: Final = """
import asyncio, signal
from crdtpubsub import Node

async def main():
    # A loop without any handler misses a signal that arrives just as it begins to wait.
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
    async with Node(name="listener") as node:
        async with node.subscribe("room") as messages:
            print("ready", node.endpoint, flush=True)
            async for message in messages:
                print(message.data, flush=True)

{run}
"""

POLITE: Final = """
try:
    asyncio.run(main())
except KeyboardInterrupt:
    pass
"""

NEVER_CLOSES: Final = """
import asyncio
from crdtpubsub import Node

async def main():
    node = await Node(name="forgotten", wait_for_peers=False).start()
    client = node.client("c")
    await client.join("room")
    print("ready", node.endpoint, flush=True)
    {wait}
    return node, client

node, client = asyncio.run(main())
print("done", flush=True)
"""


@pytest.mark.parametrize(
    ("run", "code"), [(POLITE, 0), ("asyncio.run(main())", -signal.SIGINT)], ids=["caught", "not"]
)
def test_ctrl_c_exits_silently_within_a_second(run: str, code: int) -> None:
    def interrupt() -> float:
        with script(LISTENS.format(run=run)) as process:
            process.send_signal(signal.SIGINT)
            took_s, complaints = ended(process)
            assert (without_interrupt(complaints) if code else complaints) == ""
            assert process.returncode == code
        return took_s

    assert_fast(interrupt, 1.0)


def test_interpreter_exit_without_close_is_silent_and_fast() -> None:
    def end_main() -> float:
        with script(NEVER_CLOSES.format(wait="await asyncio.to_thread(input)")) as process:
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()
            took_s, complaints = ended(process)
            assert complaints == ""
            assert process.returncode == 0
        return took_s

    assert_fast(end_main, 2.0)


def test_application_exception_is_the_only_error_output() -> None:
    run = "async def fails():\n    raise LookupError('mine')\n"
    text = LISTENS.format(run=f"{run}asyncio.run(main())").replace(
        "async for message in messages:", "for message in [await fails()]:"
    )
    with script(text) as process:
        _, complaints = ended(process)
        assert complaints.count("Traceback") == 1
        assert complaints.endswith("LookupError: mine\n")


@async_test
async def test_members_of_a_process_that_exits_disappear_at_once() -> None:
    async with Cluster() as cluster:
        (a,) = await cluster.start_all("a", config=NO_SUSPICION)
        text = NEVER_CLOSES.replace(
            '"forgotten"', f'"forgotten", seeds=["{a.endpoint}"], insecure=True'
        )
        with script(text.format(wait="await asyncio.to_thread(input)")) as process:
            await a.ask("wait_for", channel="room", count=1, timeout=WAIT_S)
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()
            await equals(lambda: a.sees("room"), set())
            _, complaints = ended(process)
            assert complaints == ""
        assert await a.ask("peers") == []  # a goodbye, not a death


@pytest.mark.nightly
@async_test
async def test_an_idle_cluster_uses_under_a_percent_of_a_core_per_node() -> None:
    async with Cluster(flags=()) as cluster:
        processes = await cluster.start_all("a", "b", "c", "d", "e")
        for process in processes:
            await process.join("room", *(f"c{n}" for n in range(20)))
        await cluster.settle(*processes)
        shares: list[float] = []
        for _ in range(4):  # a noisy machine gets more than one chance
            before = [cpu_s(process.pid) for process in processes]
            began_s = time.monotonic()
            await asyncio.sleep(IDLE_S)
            took_s = time.monotonic() - began_s
            used = [cpu_s(p.pid) - b for p, b in zip(processes, before, strict=True)]
            shares = [100 * cpu / took_s for cpu in used]
            print("idle, % of a core:", ", ".join(f"{share:.2f}" for share in shares))
            if sum(shares) / len(shares) < 1.0:
                break
        assert sum(shares) / len(shares) < 1.0


@async_test
async def test_no_process_is_left_behind() -> None:
    async with Cluster() as cluster:
        processes = await cluster.start_all("a", "b")
        pids = [process.pid for process in processes]
        for pid in pids:
            os.kill(pid, 0)
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


def test_a_child_ends_with_its_parent() -> None:
    """A parent that was killed cannot clean up: its children see their stdin end."""
    text = """
import asyncio, sys
from tests.support.processes.cluster import Cluster

async def main():
    async with Cluster() as cluster:
        a = await cluster.start("a")
        print("ready", a.pid, flush=True)
        await asyncio.sleep(60)

asyncio.run(main())
"""
    parent = subprocess.Popen(
        [sys.executable, "-c", text], stdout=subprocess.PIPE, text=True, cwd=ROOT
    )
    with parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline().split()[1])
        parent.kill()
    began_s = time.monotonic()
    while Path(f"/proc/{pid}/cmdline").exists() and Path(f"/proc/{pid}/cmdline").read_bytes():
        assert time.monotonic() - began_s < WAIT_S, f"{pid} is an orphan"
        time.sleep(0.02)
