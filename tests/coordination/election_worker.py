"""A candidate in a process of its own. It imports no pytest, so that it starts in milliseconds."""

import asyncio
import ctypes
import logging
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from benchmarks.harness.processes import Pipe
from crdtpubsub import Node
from crdtpubsub.coordination import Election


def record(directory: str, pid: int, event: str) -> None:
    with Path(directory, "journal").open("a", encoding="ascii") as journal:
        journal.write(f"{monotonic()} {pid} {event}\n")


async def work(
    pipe: Pipe, directory: str, options: dict[str, Any], grace_s: float, sharded: bool | None
) -> None:
    """Start at the time that the test sends, and then answer its commands until None."""
    os.environ["CRDTPUBSUB_RUNTIME_DIR"] = directory
    logging.basicConfig(filename=Path(directory, f"{os.getpid()}.log"))
    resumed_at = 0.0

    async def job() -> None:
        nonlocal resumed_at
        record(directory, os.getpid(), "begin")
        try:
            while True:
                resumed_at = monotonic()
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.2):
                        await asyncio.sleep(0.1)
        finally:
            await asyncio.sleep(0.02)  # a successor must wait for this
            record(directory, os.getpid(), "end")

    node = Node(**options)
    pipe.send(node.id)
    if (start_at := pipe.receive()) is None:
        return
    sleep(max(0.0, start_at - monotonic()))  # noqa: ASYNC251
    async with node:
        scope = node if sharded is None else node.scope("jobs", sharded=sharded)
        async with Election(scope, "cron", grace_s=grace_s) as election:
            running = asyncio.create_task(election.run(job))
            while (command := await pipe.receive_async()) is not None:
                if command == "stop":
                    sys.setswitchinterval(100)  # no other thread runs before the next read
                    os.kill(os.getpid(), signal.SIGSTOP)
                    is_leader = election.is_leader
                    sys.setswitchinterval(0.005)
                    pipe.send(is_leader)
                elif isinstance(command, list):
                    for seconds in command:  # C calls that hold the GIL
                        await asyncio.to_thread(ctypes.PyDLL(None).usleep, int(seconds * 1e6))
                    pipe.send(election.is_leader)
                else:
                    leader = election.leader
                    pipe.send({"leader": leader and leader.node, "resumed_at": resumed_at})
        await running
