"""Three distant hosts as network namespaces, and the real processes that run on them."""

import asyncio
import json
import os
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final

from tests.chaos.netns import PORT, Namespaces
from tests.chaos.schedule import Rules, Shape, between
from tests.support.processes.cluster import ROOT

WAIT_S: Final = 60.0
JITTER_S: Final = 0.003
BROKER: Final = "s"
MESH_ROUND_TRIPS_S: Final = {"ab": 0.04, "bc": 0.28, "ac": 0.3}
BROKER_ROUND_TRIPS_S: Final = {"as": 0.3, "bs": 0.3, "cs": 0.3}

Event = dict[str, Any]


class Program:
    """A process that prints JSON lines."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        assert process.stdin is not None
        assert process.stderr is not None
        self.name = name
        self.process = process
        self.stdin = process.stdin
        self.lines: list[Event] = []
        self._changed = asyncio.Event()
        self._reading = asyncio.create_task(self._read())
        self._errors = asyncio.create_task(process.stderr.read())

    async def _read(self) -> None:
        assert self.process.stdout is not None
        try:
            async for line in self.process.stdout:
                self.lines.append(json.loads(line))
                self._changed.set()
        finally:
            self._changed.set()

    def events(self, event: str, **fields: object) -> list[Event]:
        wanted = {"event": event, **fields}
        return [line for line in self.lines if wanted.items() <= line.items()]

    def received(self) -> list[Any]:
        return [line["what"] for line in self.events("got")]

    async def until(self, event: str, **fields: object) -> Event:
        """Return the first such event, once it was printed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while not (self.events(event, **fields) or self._reading.done()):
                    self._changed.clear()
                    await self._changed.wait()
        if not self.events(event, **fields):
            errors = await self.kill()
            raise AssertionError(f"{self.name}: no {event} {fields}: {self.lines[-9:]}\n{errors}")
        return self.events(event, **fields)[0]

    async def end(self) -> list[Event]:
        """Close stdin, and check that the process succeeds without a warning. Return its lines."""
        self.stdin.close()
        async with asyncio.timeout(WAIT_S):
            code = await self.process.wait()
        errors = await self.kill()
        assert (code, errors) == (0, ""), f"{self.name} ended with {code}: {errors}"
        return self.lines

    async def kill(self) -> str:
        """Return the output on stderr."""
        if self.process.returncode is None:
            self.process.kill()
        self.stdin.close()
        await self.process.wait()
        await self._reading
        return (await self._errors).decode()


class Hosts:
    def __init__(self, arena: Namespaces, transport: str) -> None:
        self.programs: list[Program] = []
        self._arena = arena
        self._transport = transport

    async def start(
        self, host: str, *arguments: str, is_seed: bool = False, seeds: str = "a"
    ) -> Program:
        """Start a program of `distant_child`. On a mesh, `seeds` are the hosts of its seeds."""
        module = ("-m", "tests.chaos.distant_child", *arguments)
        return await self._start(host, module, PORT if is_seed else "*", seeds)

    async def run(self, host: str, *arguments: str) -> list[Event]:
        """Run a script, and return its lines."""
        return await (await self.start(host, *arguments)).end()

    async def command(self, host: str, *arguments: str) -> list[Event]:
        """Run a command of the command line, and return its records."""
        module = ("-m", "crdtpubsub", *arguments, "--json")
        return await (await self._start(host, module, "*", "a")).end()

    async def _start(self, host: str, module: tuple[str, ...], port: object, seeds: str) -> Program:
        ip = self._arena.ip
        env = {key: value for key, value in os.environ.items() if not key.startswith("CRDTPUBSUB_")}
        env["CRDTPUBSUB_SECRET"] = "5e" * 32
        if self._transport == "mesh":
            env["CRDTPUBSUB_BIND"] = f"tcp://{ip(host)}:{port}"
            env["CRDTPUBSUB_SEEDS"] = ",".join(f"tcp://{ip(seed)}:{PORT}" for seed in seeds)
        else:
            env["CRDTPUBSUB_BROKER"] = f"{self._transport}://{ip(BROKER)}:{PORT}"
        process = await asyncio.create_subprocess_exec(
            *("ip", "netns", "exec", self._arena.namespace(host), sys.executable, *module),
            stdin=PIPE, stdout=PIPE, stderr=PIPE, cwd=ROOT, env=env,
        )  # fmt: skip
        self.programs.append(Program(f"{' '.join(module[2:])} on {host}", process))
        return self.programs[-1]


@asynccontextmanager
async def _broker(arena: Namespaces, kind: str) -> AsyncIterator[None]:
    if kind == "redis":
        options = ["--bind", arena.ip(BROKER), "--protected-mode", "no", "--save", ""]
        ready = b"Ready to accept"
    else:
        options = ["--addr", arena.ip(BROKER)]
        ready = b"Server is ready"
    server = await asyncio.create_subprocess_exec(
        *("ip", "netns", "exec", arena.namespace(BROKER), f"{kind}-server"),
        *("--port", str(PORT), *options),
        stdin=DEVNULL, stdout=PIPE, stderr=STDOUT,
    )  # fmt: skip
    try:
        assert server.stdout is not None
        async with asyncio.timeout(WAIT_S):
            while ready not in (line := await server.stdout.readline()):
                assert line, f"{kind}-server has ended"
        yield
    finally:
        server.kill()
        await server.communicate()


@asynccontextmanager
async def distant_hosts(transport: str) -> AsyncIterator[Hosts]:
    """Yield the hosts a, b and c. At the end, the programs must stop without a warning."""
    async with Namespaces("abc" + BROKER) as arena, AsyncExitStack() as stack:
        round_trips_s = MESH_ROUND_TRIPS_S if transport == "mesh" else BROKER_ROUND_TRIPS_S
        for (one, other), round_trip_s in round_trips_s.items():
            shape = Shape(delay_s=round_trip_s / 2 - JITTER_S, jitter_s=JITTER_S)
            await arena.impose(Rules(shape=shape, ways=between(one, other)))
        if transport != "mesh":
            await stack.enter_async_context(_broker(arena, transport))
        hosts = Hosts(arena, transport)
        try:
            yield hosts
            for program in reversed(hosts.programs):
                await program.end()
        finally:
            for program in hosts.programs:
                await program.kill()
