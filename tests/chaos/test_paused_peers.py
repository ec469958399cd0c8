"""The kernel of a paused process still accepts connections. A node thus tells it from a lost one,
and keeps a request to it open.
"""

import asyncio
import signal
from contextlib import asynccontextmanager
from functools import partial

import pytest

from crdtpubsub._transport.options import HANDSHAKE_S
from tests.chaos.helpers import NEEDS_NAMESPACES, QUICK
from tests.chaos.netns import Namespaces
from tests.chaos.schedule import Rules, between
from tests.support.coroutines import async_test
from tests.support.processes.cluster import equals, suspend, until_down

pytestmark = [
    pytest.mark.net,
    pytest.mark.slow,
    pytest.mark.timeout(120),
    pytest.mark.usefixtures("fixed_timeouts"),
    *NEEDS_NAMESPACES,
]


@asynccontextmanager
async def open_request(**options):
    """Yield the arena, the caller and the responder, which has received the request."""
    async with Namespaces("ab", wiring="veth") as arena:
        caller, responder = await arena.start_all("a", "b", config=QUICK, **options)
        await responder.ask("join_as_responder")
        await caller.ask("begin_request")
        await responder.ask("receive_request")
        yield arena, caller, responder


@pytest.mark.parametrize(
    ("loss", "paused_first"), [("cut off", False), ("cut off", True), ("killed", True)]
)
@async_test
async def test_request_to_a_lost_peer_fails(loss, paused_first):
    async with open_request() as (arena, caller, responder):
        if paused_first:
            suspend(responder.pid)
            await until_down(caller, responder.id)
            assert await caller.ask("request_outcome") == "open"
        if loss == "killed":
            await responder.kill()
        else:
            await arena.impose(Rules(drop=between("a", "b")))
        await equals(partial(caller.ask, "request_outcome"), "UnreachableError")
        if responder.running:
            await responder.kill()


@pytest.mark.parametrize(
    ("pause", "secret"),
    [("C call", "k" * 40), pytest.param("stopped", None, marks=pytest.mark.nightly)],
    ids=["C call", "stopped"],
)
@async_test
async def test_pause_outlasts_the_handshake_timeout_and_causes_no_warning(pause, secret):
    seconds = round(HANDSHAKE_S) + 3
    async with open_request(secret=secret) as (_, caller, responder):
        await caller.ask("record_hidden_peers")
        if pause == "stopped":
            suspend(responder.pid)
            await asyncio.sleep(seconds)
            responder.signal(signal.SIGCONT)
        else:
            await responder.ask("sleep_in_c", seconds=seconds, patience_s=60)
        await responder.ask("answer_request")
        await equals(partial(caller.ask, "request_outcome"), "answer")
        assert await caller.ask("hidden_peers") == ["b"]
        assert not (await responder.ask("stats")).get("transport_strangers_refused")
