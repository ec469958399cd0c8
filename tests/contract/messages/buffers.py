"""A publisher with a small send buffer, and its peer behind a line that a test can silence."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

from crdtpubsub import Node
from tests.contract.messages.helpers import ANY_PORT, read
from tests.support.lines import Line
from tests.support.nodes import PATIENT, WAIT_S, joined, until
from tests.support.ports import free_port

SMALL = replace(
    PATIENT,
    outbox_bytes_max=2**18,
    outbox_high_water_bytes=2**16,
    link_credit_bytes=2**18,
    publish_stall_s=60,
)
"""A silenced peer counts as slow, not as stalled."""
COUNT = 30
PADDING = bytes(100_000)


@asynccontextmanager
async def behind_a_line(bytes_per_s=None):
    port = free_port()
    async with (
        Line(port, bytes_per_s) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint, config=PATIENT) as there,
    ):
        yield line, there


@asynccontextmanager
async def pair(bytes_per_s=None, **config):
    async with (
        behind_a_line(bytes_per_s) as (line, there),
        Node(ANY_PORT, seeds=[line.endpoint], config=replace(SMALL, **config)) as here,
    ):
        reader = await joined(there, "reader", "room")
        await reader.join("jobs", queue="workers")
        await here.wait_for("jobs", timeout=WAIT_S)
        await here.met(timeout=WAIT_S)
        await here.converged(timeout=WAIT_S)
        try:
            yield line, here, there, reader
        finally:
            line.mend()


def in_line(node):
    return node.stats().counters.get("waited_in_line", 0)


async def flood(node):
    calls = [asyncio.create_task(node.publish("room", [n, PADDING])) for n in range(COUNT)]
    await until(lambda: in_line(node))
    return calls


async def call_in_turn(call):
    for number in range(COUNT):
        await call([number, PADDING])


async def numbers(reader, count=COUNT):
    return [data[0] for data in await read(reader, count)]
