"""How many source files does a join or a publication pass through between two nodes?

Setup     Two processes, one channel, all speed-ups off (`crdtpubsub/fast.py`).
Measures  The files of the package in which a function is called: on the near side from the call
          until the far node has it, on the far side until the membership is listed, or the message
          read. Only functions that every one of `--repeat` runs calls count, so probes and gossip
          that happen to come at the same time do not.
Excludes  Functions that the I/O thread calls on every wake-up; data classes, whose code is not in a
          file; on the far side of a join, the calls that list the members.
Run       python -m benchmarks.files_passed --names
Prints    One JSON line for each walk and side: the number of files, and with `--names` which.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from operator import le
from pathlib import Path
from types import FrameType

import crdtpubsub
from benchmarks.common import Children, Pipe, counted, emit, linked, parser
from crdtpubsub import Node, fast

PACKAGE = f"{Path(crdtpubsub.__file__).parent}/"
CHANNEL = "room"


Functions = set[tuple[str, int]]
"""File and first line of each."""


class Recorder:
    """The functions of the package that are called while it records."""

    def __init__(self) -> None:
        """Watch this thread, and those that start from now on."""
        self._called_now: Functions | None = None
        threading.settrace(self._called)
        sys.settrace(self._called)

    def _called(self, frame: FrameType, _event: str, _arg: object) -> None:
        if (functions := self._called_now) is not None:
            functions.add((frame.f_code.co_filename, frame.f_code.co_firstlineno))

    @contextmanager
    def record(self, into: list[Functions]) -> Iterator[None]:
        """Add to `into` what is called."""
        self._called_now = functions = Functions()
        try:
            yield
        finally:
            self._called_now = None
            into.append(functions)

    async def files(self, node: Node, runs: list[Functions]) -> set[str]:
        """Return the files that all runs pass, without what an idle node calls."""
        idle = list[Functions]()
        for _ in range(20):
            with self.record(idle):
                node._runtime.core.transport.wake()  # noqa: SLF001
                await asyncio.sleep(0.03)
        functions = set.intersection(*runs) - set.intersection(*[turn for turn in idle if turn])
        return {f.removeprefix(PACKAGE) for f, _ in functions if f.startswith(PACKAGE)}


async def far(pipe: Pipe, seed: str, repeat: int) -> None:
    """Own a client in the channel, and see the clients of the other node join."""
    fast.enabled = False
    recorder = Recorder()
    joins, publications = list[Functions](), list[Functions]()
    async with Node("tcp://127.0.0.1:*", seeds=[seed]) as node:
        messages = await node.subscribe(CHANNEL)
        await linked(node, 1)
        sys.settrace(None)  # for joins the I/O thread alone counts: this one only asks
        for number in range(repeat):
            with recorder.record(joins):
                pipe.send("ready")
                await counted(node, CHANNEL, partial(le, number + 2), 20)
            pipe.send("seen")
        sys.settrace(recorder._called)  # noqa: SLF001
        for _ in range(repeat):
            with recorder.record(publications):
                pipe.send("ready")
                await messages.get(timeout=20)
            pipe.send("seen")
        pipe.send((await recorder.files(node, joins), await recorder.files(node, publications)))
        await pipe.receive_async()


async def near(repeat: int) -> dict[str, set[str]]:
    """Join and publish; the files passed by walk and side."""
    fast.enabled = False
    recorder = Recorder()
    joins, publications = list[Functions](), list[Functions]()
    async with Node("tcp://127.0.0.1:*") as node:
        with Children() as children:
            child = children.start(far, node.endpoint, repeat)
            clients = [node.client(f"client-{number}") for number in range(repeat)]
            for client in clients:
                await child.receive_async()
                with recorder.record(joins):
                    await client.join(CHANNEL)
                    await child.receive_async()
            for number in range(repeat):
                await child.receive_async()
                with recorder.record(publications):
                    await node.publish(CHANNEL, number)
                    await child.receive_async()
            join_there, publication_there = await child.receive_async()
        return {
            "join, here": await recorder.files(node, joins),
            "join, there": join_there,
            "publication, here": await recorder.files(node, publications),
            "publication, there": publication_there,
        }


def main() -> None:
    cli = parser(__doc__)
    cli.add_argument("--repeat", type=int, default=20)
    cli.add_argument("--names", action="store_true", help="print the names of the files, too")
    args = cli.parse_args()
    for walk, files in asyncio.run(near(args.repeat)).items():
        names = {"names": sorted(files)} if args.names else {}
        emit("files_passed", walk, files=len(files), **names)


if __name__ == "__main__":
    main()
