"""A process with `Streams`, which runs one JSON command for each line, and its handle."""

import asyncio
import json
import random
import subprocess
import sys
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from crdtpubsub import DrainError
from crdtpubsub.streams import StreamError, Writer, directory, handover, reader, store
from tests.streams.helpers import WAIT_S, Inspected, held, new_node
from tests.streams.planted import lose_live_pages, plant
from tests.support.forking import python


class Child:
    def __init__(self, seed: int = 0, *, keeps: bool = True, bug: str = "", **options: Any) -> None:
        """Its node, which has these `options`, starts at the first command."""
        self.keeps = keeps
        self.process = subprocess.Popen(
            [*python(), "-m", "tests.streams.child", json.dumps([seed, keeps, bug, options])],
            cwd=Path(__file__).parents[2],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    @cached_property
    def node(self) -> str:
        return self.process.stdout.readline().strip()

    def __call__(self, *command: object) -> Any:
        assert self.node
        print(json.dumps(command), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def begin_stopping(self, *, drains: bool) -> None:
        print(json.dumps(["drain" if drains else "exit"]), file=self.process.stdin, flush=True)

    def wait(self) -> None:
        self.process.communicate()
        assert self.process.returncode == 0

    def kill(self) -> None:
        with self.process:
            self.process.kill()


class Commands:
    def __init__(self, streams: Inspected) -> None:
        self.streams, self.scope = streams, streams.scope
        self.writers: dict[str, Writer] = {}
        self.readers: list[dict[str, Any]] = []
        self.tasks: list[asyncio.Task[None]] = []

    async def keepers(self) -> list[str]:
        return [member.node for member in self.scope.members(directory.KEEPERS)]

    async def sees_writer(self, name: str) -> bool:
        found = directory.listings(self.scope, directory.channel_of(name))
        return any(x.holder == x.origin for x in found)

    async def held(self) -> dict[str, int]:
        return held(self.streams)

    async def open(self, name: str) -> str:
        try:
            self.writers[name] = await self.streams.writer(name).__aenter__()
        except StreamError as error:
            return error.reason
        return "open"

    async def append(self, name: str, start: int, stop: int) -> list[str]:
        return [await self.writers[name].append([name, n]) for n in range(start, stop)]

    async def flood(self, name: str, start: int) -> None:
        """Append until this process is killed."""

        async def append() -> None:
            for number in range(start, start + 2000):
                await self.writers[name].append([name, number])
                await asyncio.sleep(0)

        self.tasks.append(asyncio.create_task(append()))

    async def end(self, name: str, how: str) -> None:
        error = ValueError() if how == "failed" else None
        await self.writers.pop(name).__aexit__(None, error, None)

    async def read(
        self, name: str, after: str | None, timeout: float | None = None, step_s=None
    ) -> int:
        """With `step_s`, cancel the steps as a view does that sends heartbeats."""
        state = {"data": [], "cursor": after, "end": None}

        async def read() -> None:
            entries = self.streams.read(name, after=after, timeout=timeout or WAIT_S / 2)
            try:
                while True:
                    with suppress(TimeoutError):
                        entry = await asyncio.wait_for(anext(entries), step_s)
                        state["data"].append(entry.data)
                        state["cursor"] = entry.id
            except StopAsyncIteration:
                state["end"] = "finished"
            except StreamError as error:
                state["end"] = error.reason

        self.readers.append(state)
        self.tasks.append(asyncio.create_task(read()))
        return len(self.readers) - 1

    async def state(self, number: int) -> dict[str, Any]:
        return self.readers[number]


async def main(seed: int, keeps: bool, bug: str, options: dict[str, Any]) -> None:
    if bug:
        plant(bug)
    # Small pages and lost live messages make the rare paths common.
    store.PAGE_BYTES, reader.QUIET_S = 4096, 0.5
    lose_live_pages(random.Random(seed))
    handover.PATIENCE_S = 5 if bug else WAIT_S  # for a busy machine
    node = new_node(**options)
    print(node.id, flush=True)
    line = await asyncio.to_thread(sys.stdin.readline)
    async with node, Inspected(node, keep_copies=keeps, keep_s=3600) as streams:
        commands = Commands(streams)
        while (command := json.loads(line or '["exit"]'))[0] not in ("exit", "drain"):
            print(json.dumps(await getattr(commands, command[0])(*command[1:])), flush=True)
            line = await asyncio.to_thread(sys.stdin.readline)
        for task in commands.tasks:
            task.cancel()
        if command == ["drain"]:
            with suppress(DrainError):  # a peer stops too
                await node.drain(timeout=WAIT_S)


if __name__ == "__main__":
    asyncio.run(main(*json.loads(sys.argv[1])))
