"""A process that exits sends a goodbye, prints nothing, and waits for no timeout."""

import random
import re
import signal
import time

import pytest

from crdtpubsub import SyncNode
from tests.conftest import scaled
from tests.support.nodes import WAIT_S, wait_until
from tests.support.processes.scripts import ended, script, without_interrupt
from tests.support.systems import needs_unix

pytestmark = [pytest.mark.net, pytest.mark.slow]

NO_LIMIT = """
from crdtpubsub._runtime import runtime, status
status.CLOSE_MAX_S = runtime.CLOSE_WAIT_MAX_S = 3600  # a close that waits for its limit hangs
"""

MEMBER = """
import asyncio, signal, sys
from threading import Thread
from crdtpubsub import Node, SyncNode

async def main(on_sigterm=None):
    async with Node() as node, node.subscribe("room"):
        # A loop without any handler misses a signal that arrives just as it begins to wait.
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, on_sigterm or stop.set)
        print("ready", flush=True)
        await stop.wait()

async def forget_to_close():
    node = await Node().start()
    client = node.client()
    await client.join("room")
    print("ready", flush=True)
    return node, client

def leave_a_thread_reading():
    client = SyncNode().start().client()
    client.join("room")
    Thread(target=list, args=[client], daemon=True).start()
    print("ready", flush=True)

async def stay():
    kept = await forget_to_close()
    await asyncio.Event().wait()
"""

ENDINGS = {
    "handler of SIGTERM": ("asyncio.run(main())", "SIGTERM", 0),
    "sys.exit": ("asyncio.run(main(lambda: sys.exit(4)))", "SIGTERM", 4),
    "Ctrl-C": ("asyncio.run(main())", "SIGINT", -signal.SIGINT),
    "caught Ctrl-C": ("try: asyncio.run(main())\nexcept KeyboardInterrupt: pass", "SIGINT", 0),
    "no close": ("kept = asyncio.run(forget_to_close()); sys.stdin.read()", None, 0),
    "reader in a daemon thread": ("leave_a_thread_reading(); sys.stdin.read()", None, 0),
    "loop in a daemon thread": (
        "Thread(target=asyncio.run, args=[stay()], daemon=True).start(); sys.stdin.read()",
        None,
        0,
    ),
}


@needs_unix("signal handlers in asyncio")
@pytest.mark.parametrize(("program", "signal_name", "code"), ENDINGS.values(), ids=ENDINGS)
def test_exit_sends_a_goodbye_and_prints_nothing(program, signal_name, code):
    with SyncNode() as witness, script(NO_LIMIT + MEMBER + program) as process:
        witness.wait_for("room", timeout=WAIT_S)
        if signal_name:
            process.send_signal(signal.Signals[signal_name])
        _, errors = ended(process)
        assert (without_interrupt(errors) if code < 0 else errors) == ""
        assert process.returncode == code
        wait_until(lambda: not witness.peers())  # a killed node would stay listed as down
        assert witness.count("room") == 0


STOPPED = """
import asyncio, os, signal, sys
from crdtpubsub import Node

signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores it
parent = os.getppid()

print("ready", flush=True)

async def main():
    while os.getppid() == parent:  # a test that was killed leaves nobody behind
        async with (
            Node(name="a") as a,
            Node(name="b", seeds=[a.endpoint], wait_for_peers=False) as b,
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


def stopped_at(after_s, number):
    with script(NO_LIMIT + STOPPED) as process:
        time.sleep(after_s)  # the moment is the point
        process.send_signal(number)
        _, complaints = ended(process)
        code = process.wait()
    # The signal may close the second node before its seed has answered.
    complaints = re.sub(r"crdtpubsub: b: closed without reaching .* seen none .*\n", "", complaints)
    assert without_interrupt(complaints) == "", after_s
    assert code in ((0,) if number is signal.SIGINT else (-number,)), after_s


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(scaled(3)))
def test_signal_at_a_random_moment_ends_the_process_cleanly(seed):
    rng = random.Random(seed)
    for number in (signal.SIGINT, signal.SIGTERM) * 6:
        stopped_at(rng.uniform(0.05, 0.6), number)
