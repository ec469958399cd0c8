"""Worker processes for the tests of `top` and of the metrics of a host."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.forking import python
from tests.support.releases import ROOT

STUCK: Final = """
import asyncio, sys
from crdtpubsub import Node

async def main():
    async with Node(name="stuck") as node:
        await node.client("slow", max_pending=1).join("jobs")
        print("ready", flush=True)
        sys.stdin.read()  # blocks the event loop, and the client reads nothing

asyncio.run(main())
"""


@contextmanager
def worker(script: Path, program: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Save and start a program, wait until it prints `ready`, and kill it at the end."""
    script.write_text(program)
    with subprocess.Popen(
        [*python(), str(script), *arguments],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().rstrip() == b"ready"
            yield process
        finally:
            process.kill()
