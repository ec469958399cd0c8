"""`close` waits for a peer behind a slow link for as long as that peer makes progress."""

import asyncio
import sys
from typing import Final

import pytest

from crdtpubsub import Node
from crdtpubsub.cli.demo.proxy import ProxiedConnection
from tests.support.coroutines import async_test
from tests.support.lines import Line
from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT, WAIT_S

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]

BYTES_PER_S: Final = 100_000

PUBLISHER: Final = """
import os, sys
from crdtpubsub import SyncNode
from crdtpubsub._runtime import runtime, status

seed, queue, count, size, limit_s = sys.argv[1:]
if limit_s:
    status.CLOSE_MAX_S = runtime.CLOSE_WAIT_MAX_S = float(limit_s)
with SyncNode(seeds=[seed], state_dir=None) as node:
    node.wait_for("rows", timeout=30)
    for _ in range(int(count)):
        node.publish_nowait("rows" if not queue else "jobs", bytes(int(size)), queue=queue or None)
os._exit(0)  # no exit hook goes on waiting
"""


@pytest.mark.parametrize(
    ("queue", "count", "size", "limit_s"),
    [
        pytest.param("", 40, 10_000, 2, id="messages"),
        pytest.param("", 1, 700_000, 4, id="one long message", marks=pytest.mark.nightly),
        pytest.param("workers", 700, 1000, 2, id="jobs"),
        pytest.param("workers", 1, 700_000, 4, id="one long job", marks=pytest.mark.nightly),
        pytest.param("", 160, 10_000, "", id="default limits", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_blocking_close_outlasts_its_limit(queue, count, size, limit_s) -> None:
    port = free_port()
    async with (
        Line(port, BYTES_PER_S) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint) as node,
        node.subscribe("rows") as rows,
    ):
        arguments = map(str, (line.endpoint, queue, count, size, limit_s))
        publisher = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PUBLISHER, *arguments, cwd=ROOT
        )
        assert await publisher.wait() == 0
        async with node.subscribe("jobs", queue="workers") as jobs:
            for _ in range(count):
                assert len((await (jobs if queue else rows).get(timeout=WAIT_S)).data) == size


class BreakingLine(Line):
    """Breaks a connection after each second of traffic."""

    passed_bytes = 0

    async def pass_on(self, link: ProxiedConnection, data: bytes, *, inward: bool) -> bytes:
        self.passed_bytes += len(data)
        if self.passed_bytes > BYTES_PER_S:
            self.passed_bytes = 0
            raise ConnectionResetError
        return await super().pass_on(link, data, inward=inward)


@pytest.mark.nightly
@async_test
async def test_close_ends_if_each_link_breaks_within_a_long_message() -> None:
    port = free_port()
    async with (
        BreakingLine(port, BYTES_PER_S) as line,
        Node(f"tcp://127.0.0.1:{port}", advertise=line.endpoint) as node,
        node.subscribe("rows"),
    ):
        arguments = line.endpoint, "", "1", "10000000", "2"
        publisher = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PUBLISHER, *arguments, cwd=ROOT, stderr=asyncio.subprocess.PIPE
        )
        try:
            _, errors = await asyncio.wait_for(publisher.communicate(), WAIT_S)
        except TimeoutError:
            publisher.kill()
            raise
        assert b"closed, and dropped messages" in errors
