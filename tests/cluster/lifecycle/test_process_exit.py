"""A process with a node ends without hangs or warnings: signals, exits, threads and forks."""

import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from crdtpubsub._runtime.status import CLOSE_MAX_S
from tests.conftest import scaled
from tests.support.coroutines import async_test
from tests.support.processes.cluster import (
    NO_SUSPICION,
    ROOT,
    WAIT_S,
    Cluster,
    Process,
    equals,
    without_slowness,
)
from tests.support.processes.scripts import ended, script, without_interrupt

pytestmark = [pytest.mark.net, pytest.mark.timeout(90)]

MEMBER: Final = """
import asyncio, os, signal, sys, threading
from crdtpubsub import Node

async def main():
    async with Node(name="leaver", seeds=["{seed}"], insecure=True, wait_for_peers=False) as node:
        stop = asyncio.Event()
        {handler}
        await node.client("c").join("room")
        print("ready", node.endpoint, flush=True)
        await stop.wait()

{run}
"""

ON_SIGTERM: Final = "asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)"

IN_A_THREAD: Final = """
threading.Thread(target=asyncio.run, args=(main(),), daemon={daemon}).start()
input()
"""


async def end(
    witness: Process, *, number: int | None, handler: str = "", run: str = "asyncio.run(main())"
) -> tuple[int, str]:
    """Start a member, send it a signal or let its main thread run out; how it ended."""
    text = MEMBER.format(seed=witness.endpoint, handler=handler, run=run)
    with script(text) as process:
        await witness.ask("wait_for", channel="room", count=1, timeout=WAIT_S)
        if number is not None:
            process.send_signal(number)
        assert process.stdin is not None
        process.stdin.close()
        process.stdin = None
        await equals(lambda: witness.sees("room"), set())
        took_s, complaints = ended(process)
        assert took_s < CLOSE_MAX_S, "it waited for the timeout of a close"
        return process.wait(), complaints


@pytest.mark.slow
@async_test
async def test_handled_sigterm_sends_a_goodbye() -> None:
    async with Cluster() as cluster:
        (witness,) = await cluster.start_all("witness", config=NO_SUSPICION)
        assert await end(witness, number=signal.SIGTERM, handler=ON_SIGTERM) == (0, "")
        assert await witness.ask("peers") == []  # a goodbye, not a death


@pytest.mark.slow
@async_test
async def test_unhandled_sigterm_sends_a_goodbye() -> None:
    async with Cluster() as cluster:
        (witness,) = await cluster.start_all("witness", config=NO_SUSPICION)
        assert await end(witness, number=signal.SIGTERM) == (-signal.SIGTERM, "")
        assert await witness.ask("peers") == []


@pytest.mark.slow
@async_test
async def test_os_exit_is_detected_as_a_failure() -> None:
    async with Cluster() as cluster:
        (witness,) = await cluster.start_all("witness", config=NO_SUSPICION)
        handler = "asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, os._exit, 3)"
        assert await end(witness, number=signal.SIGTERM, handler=handler) == (3, "")


@pytest.mark.slow
@async_test
async def test_exit_with_the_loop_in_a_daemon_thread_sends_a_goodbye() -> None:
    async with Cluster() as cluster:
        (witness,) = await cluster.start_all("witness", config=NO_SUSPICION)
        run = IN_A_THREAD.format(daemon=True).replace("input()", "sys.stdin.read()")
        assert await end(witness, number=None, run=run) == (0, "")
        assert await witness.ask("peers") == []


@async_test
async def test_sys_exit_sends_a_goodbye() -> None:
    async with Cluster() as cluster:
        (witness,) = await cluster.start_all("witness", config=NO_SUSPICION)
        handler = "asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, sys.exit, 4)"
        assert await end(witness, number=signal.SIGTERM, handler=handler) == (4, "")
        assert await witness.ask("peers") == []


SPAWNS: Final = """
import asyncio, multiprocessing
from crdtpubsub import ForkedError, Node

def child(node, seed, results):
    if node is not None:
        try:
            node.members("room")
        except ForkedError:
            results.put("told")
        return

    async def joins():
        async with Node(seeds=[seed], wait_for_peers=False) as mine:
            await mine.wait_for("room", timeout=20)
            results.put("joined")

    asyncio.run(joins())

async def main():
    async with Node(name="parent") as node:
        client = node.client("c")
        await client.join("room")
        print("ready", node.endpoint, flush=True)
        for method in ("fork", "spawn", "forkserver"):
            context = multiprocessing.get_context(method)
            results = context.SimpleQueue()
            forked = node if method == "fork" else None
            process = context.Process(target=child, args=(forked, node.endpoint, results))
            process.start()
            print(method, await asyncio.to_thread(results.get), flush=True)
            await asyncio.to_thread(process.join)
            process.close()
            await node.publish("room", method)
            assert (await client.get(timeout=20)).data == method

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.mark.slow
def test_multiprocessing_by_every_method() -> None:
    """A forked child gets an error, and a spawned one has its own node."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "spawns.py"
        path.write_text(SPAWNS)
        flags = ("-X", "dev", "-W", "error", "-W", "ignore::DeprecationWarning")
        done = subprocess.run(
            [sys.executable, *flags, str(path)],
            capture_output=True,
            text=True,
            timeout=60,
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            check=False,
        )
    assert without_slowness(done.stderr) == ""
    assert done.stdout.split("\n")[1:-1] == ["fork told", "spawn joined", "forkserver joined"]


STOPPED: Final = """
import asyncio, os, signal, sys
from crdtpubsub import Node

signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
alone = f"stopped-{os.getpid()}"  # several of these run at a time, and shall not meet
parent = os.getppid()

print("ready", flush=True)

async def main():
    while os.getppid() == parent:  # a test that was killed leaves nobody behind
        async with (
            Node(name="a", cluster=alone) as a,
            Node(name="b", cluster=alone, seeds=[a.endpoint], wait_for_peers=False) as b,
        ):
            async with a.subscribe("room") as messages:
                await b.wait_for("room")
                for number in range(20):
                    await b.publish("room", number)
                async for message in messages:
                    if message.data == 19:
                        break

try:
    asyncio.run(main())
except KeyboardInterrupt:
    pass
"""


def stopped_at(after_s: float, number: signal.Signals) -> None:
    with script(STOPPED) as process:
        time.sleep(after_s)  # the moment is the point
        process.send_signal(number)
        took_s, complaints = ended(process)
        code = process.wait()
    assert took_s < CLOSE_MAX_S, after_s
    # The signal may close the second node before its seed has answered.
    complaints = re.sub(r"crdtpubsub: b: closed without reaching .* seen none .*\n", "", complaints)
    assert without_interrupt(complaints) == "", after_s
    assert code in ((0,) if number is signal.SIGINT else (-number,)), after_s


@pytest.mark.nightly
def test_signal_at_a_random_moment_exits_cleanly() -> None:
    rng = random.Random(8)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGINT, signal.SIGINT):
        stopped_at(rng.uniform(0.05, 0.5), number)


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize("block", range(scaled(4)))
def test_signal_at_many_random_moments(block: int) -> None:
    """In blocks of 25, so that a part can be run again: `-k 'random_moments and 3'`."""
    rng = random.Random(900 + block)
    moments = [
        (rng.uniform(0.05, 0.6), rng.choice((signal.SIGINT, signal.SIGTERM))) for _ in range(25)
    ]
    with ThreadPoolExecutor(2) as pool:
        stops = [pool.submit(stopped_at, *moment) for moment in moments]
        wrong = [str(error) for stop in stops if (error := stop.exception()) is not None]
    assert not wrong, wrong
