"""A distant node announces its reconnect time in a CHECK, which earlier releases receive too."""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack

import pytest

from tests.cluster.remote import Remote
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S
from tests.support.releases import RELEASES_WITH_BROKERS, unpack_release
from tests.transport.broker.helpers import daily, distant_node

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture
def releases(tmp_path_factory):
    with ExitStack() as stack:
        yield [
            stack.enter_context(Remote(commit, unpack_release(commit, tmp_path_factory)))
            for commit in RELEASES_WITH_BROKERS
        ]


async def ask_all(processes, expression):
    """Return the answers. The event loop keeps running, for the line of the distant node."""
    return await asyncio.gather(*[asyncio.to_thread(x.ask, expression) for x in processes])


@daily("nats")
@pytest.mark.parametrize(
    "far_is_first",
    [
        pytest.param(False, id="to all"),
        pytest.param(True, id="to a caller", marks=pytest.mark.nightly),
    ],
)
@async_test
async def test_releases_accept_the_reconnect_time_of_a_distant_node(
    broker, releases, far_is_first, caplog
):
    count = len(releases)
    start = f"start(broker={broker.url!r}) or join('room')"
    if not far_is_first:
        assert await ask_all(releases, start) == [None] * count
    async with distant_node(broker) as (far, _), far.subscribe("replies") as replies:
        assert core_of(far).engine.cluster.discovery.reconnect_times.longest_s > 0
        if far_is_first:
            assert await ask_all(releases, start) == [None] * count
        await far.wait_for("room", count, timeout=3 * WAIT_S)
        assert (await far.publish("room", "hello")).members == count
        assert await ask_all(releases, "get('room').data") == ["hello"] * count
        reply = "node.wait_for('replies', timeout=30) and node.publish('replies', name).members"
        assert await ask_all(releases, reply) == [1] * count
        names = {(await replies.get(timeout=WAIT_S)).data for _ in releases}
        assert names == {*RELEASES_WITH_BROKERS}
        unknown = "node.stats().counters['transport_broker_foreign']"
        assert await ask_all(releases, unknown) == [0] * count
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
