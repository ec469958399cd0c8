"""A Django project in real processes."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from subprocess import PIPE
from typing import Any, Final

from websockets.asyncio.client import ClientConnection

from tests.integrations.django.running import DJANGO, WAIT_S, next_text
from tests.support.forking import python
from tests.support.releases import ROOT

APPLICATION: Final = "tests.integrations.django.server:application"
SETUP: Final = """
import django
django.setup()
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
layer = get_channel_layer()
def say(text):
    async_to_sync(layer.group_send)("room", {"type": "said", "text": text})
"""


def uvicorn(port: int, *options: str) -> tuple[str, ...]:
    """Return the arguments that start uvicorn."""
    return ("-m", "uvicorn", "--log-level", "error", "--port", str(port), *options, APPLICATION)


async def receive_until_text(socket: ClientConnection, last: object) -> list[Any]:
    """Return the messages to the browser, up to and including `last`."""
    told = [await next_text(socket)]
    while told[-1] != last:
        told.append(await next_text(socket))
    return told


CALLS: Final = """
import json, sys
for line in sys.stdin:
    method, *arguments = json.loads(line)
    print(json.dumps(async_to_sync(getattr(layer, method))(*arguments)), flush=True)
"""


class Remote:
    """The layer of another process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    def __getattr__(self, method: str) -> Any:
        async def call(*arguments: object) -> Any:
            assert self.process.stdin is not None
            assert self.process.stdout is not None
            self.process.stdin.write(f"{json.dumps([method, *arguments])}\n".encode())
            return json.loads(await asyncio.wait_for(self.process.stdout.readline(), WAIT_S))

        return call


@asynccontextmanager
async def remote() -> AsyncIterator[Any]:
    """Yield the layer of another process."""
    process = await asyncio.create_subprocess_exec(
        *python(imports=DJANGO),
        *("-c", SETUP + CALLS),
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdin=PIPE,
        stdout=PIPE,
    )
    try:
        yield Remote(process)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
