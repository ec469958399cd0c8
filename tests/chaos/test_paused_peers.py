"""`Cluster.is_paused` between real processes, each on a host of its own."""

import asyncio
import signal
from contextlib import asynccontextmanager
from functools import partial

import pytest

from crdtpubsub._transport.options import HANDSHAKE_S
from tests.chaos.helpers import QUICK, streaming_arena
from tests.chaos.netns import missing
from tests.chaos.schedule import Rules, between
from tests.support.coroutines import async_test
from tests.support.processes.cluster import equals, suspend, without_slowness

pytestmark = [
    pytest.mark.net,
    pytest.mark.timeout(120),
    pytest.mark.skipif(bool(missing()), reason=str(missing())),
    pytest.mark.slow,
]


@asynccontextmanager
async def observed(**options):
    async with streaming_arena("ab") as arena:
        a, b = await arena.start_all("a", "b", config=QUICK, **options)
        await a.ask("record_pauses", node=b.id)
        yield arena, b, partial(a.ask, "recorded_pauses")


async def lose(arena, process, how):
    await (process.kill() if how == "killed" else arena.impose(Rules(drop=between("a", "b"))))


@pytest.mark.parametrize("how", ["killed", "cut off"])
@pytest.mark.parametrize("paused_first", [False, True])
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_lost_peer_is_not_paused(how, paused_first):
    async with observed() as (arena, b, states):
        before = ["visible"]
        if paused_first:
            suspend(b.pid)
            await equals(states, before := ["visible", "paused"])
        await lose(arena, b, how)
        await equals(states, [*before, "lost"], timeout=8)
        if b.running:
            await b.kill()


@pytest.mark.parametrize(
    ("how", "secret"),
    [
        ("C call", "k" * 40),
        pytest.param("C call", None, marks=pytest.mark.nightly),
        pytest.param("stopped", "k" * 40, marks=pytest.mark.nightly),
        pytest.param("stopped", None, marks=pytest.mark.nightly),
    ],
)
@pytest.mark.usefixtures("fixed_timeouts")
@async_test
async def test_pause_outlasts_the_handshake_timeout_and_causes_no_warning(how, secret):
    seconds = round(HANDSHAKE_S) + 3
    async with observed(secret=secret) as (_, b, states):
        if how == "stopped":
            suspend(b.pid)
            await asyncio.sleep(seconds)
            b.signal(signal.SIGCONT)
        else:
            await b.ask("sleep_in_c", seconds=seconds)
        await equals(states, ["visible", "paused", "visible"])
        assert not (await b.ask("stats")).get("transport_strangers_refused")
        await b.close()
        assert not without_slowness(b.complaints())
