"""Runs a script while the process of a receiver is paused."""

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from subprocess import PIPE
from typing import Final

from tests.support.forking import python
from tests.support.processes.cluster import ROOT, suspend

PAUSE_S: Final = 1.5
"""Too short for the other nodes to declare the process down."""
WAIT_S: Final = 60.0


@contextmanager
def paused(pid: int) -> Iterator[None]:
    suspend(pid)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


async def run_during_pause(pid: int, setup: str, story: str) -> None:
    """Run `setup` and then `story` in a new process, and wait for its end.

    The process `pid` is paused from the start of `story` until its end, for at most `PAUSE_S`.
    """
    program = f"{setup}\ninput('ready\\n')\n{story}\nprint('done', flush=True)"
    script = await asyncio.create_subprocess_exec(
        *python(), "-c", program, cwd=ROOT, stdin=PIPE, stdout=PIPE
    )
    assert script.stdin is not None
    assert script.stdout is not None
    try:
        async with asyncio.timeout(WAIT_S):
            assert await script.stdout.readline() == b"ready\n"
            with paused(pid), suppress(TimeoutError):
                script.stdin.write(b"\n")
                await asyncio.wait_for(script.stdout.readline(), PAUSE_S)
            assert await script.wait() == 0
    finally:
        with suppress(ProcessLookupError):
            script.kill()
        await script.communicate()
