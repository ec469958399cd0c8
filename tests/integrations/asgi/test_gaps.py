"""A fault of another process makes only those pages rejoin that may have missed something."""

import asyncio
import json
import signal
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from crdtpubsub import ClosedError
from crdtpubsub._protocol.engine.effects import GapCause
from crdtpubsub.asgi import Channels, TestClient
from crdtpubsub.asgi.removals import REMOVALS
from tests.integrations.asgi.client import ConnectionClosed, connect
from tests.integrations.asgi.direct import by_token, site
from tests.integrations.asgi.workers import WAIT_S, workers
from tests.integrations.gaps import signal_gap
from tests.support.coroutines import async_test
from tests.support.faults import stalled
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, nodes, until

pytestmark = pytest.mark.net

TOPICS = 5000
TOPICS_PER_PAGE = 100
HEARTBEAT_S = 20


@pytest.mark.tcp("with pipes, a join does not skip a stalled peer")
@async_test
async def test_only_the_topic_that_skipped_a_peer_rejoins(caplog):
    async with nodes(2, config=PATIENT) as (here, there):
        sockets = Channels(by_token, node=here)
        async with TestClient(sockets, token="ann") as ann, TestClient(sockets, token="bob") as bob:
            await ann.join("old")
            async with stalled(there):
                await bob.join("new")
                await bob.join("old")
            with pytest.raises(ClosedError):
                await bob.receive("new")
            await sockets.publish("old", {"text": "hi"})
            assert await ann.receive("old") == await bob.receive("old") == {"text": "hi"}
    assert "pass on_gap" not in caplog.text


@async_test
async def test_all_topics_rejoin_if_the_gap_concerns_removals():
    async with site() as (sockets, node), TestClient(sockets, token="ann") as ann:
        await ann.join("room")
        (shared_client,) = core_of(node).clients.gap_mailboxes
        signal_gap(node, GapCause.SUBSCRIBE, {shared_client: [REMOVALS]})
        with pytest.raises(ClosedError):
            await ann.receive("room")


class Page:
    """A page in many topics, which rejoins a topic after `phx_error`."""

    def __init__(self, line, name, topics):
        self.line = line
        self.name = name
        self.topics = topics
        self.online = {}  # topic -> the `phx_ref` of each connection
        self.rejoins = 0
        self.messages = 0

    async def send(self, topic, event):
        await self.line.send(json.dumps(["1", "1", topic, event, {"name": self.name}]))

    async def send_heartbeats(self):
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            await self.send("phoenix", "heartbeat")

    async def run(self):
        for topic in self.topics:
            await self.send(topic, "phx_join")
        async for frame in self.line:
            _, _, topic, event, payload = json.loads(frame)
            if event == "presence_state":
                self.online[topic] = refs_of(payload)
            elif event == "presence_diff":
                self.online[topic] |= refs_of(payload["joins"])
                self.online[topic] -= refs_of(payload["leaves"])
            elif event == "message":
                self.messages += 1
            elif event == "phx_error":
                self.rejoins += 1
                self.online.pop(topic, None)
                await self.send(topic, "phx_join")

    async def until_listed(self, count):
        def is_listed():
            return all(len(self.online.get(topic, ())) == count for topic in self.topics)

        await until(is_listed, timeout=WAIT_S)


def refs_of(people):
    return {meta["phx_ref"] for person in people.values() for meta in person["metas"]}


@asynccontextmanager
async def open_page(worker, name, topics):
    async with connect(f"ws://127.0.0.1:{worker.port}/socket/websocket") as line:
        page = Page(line, name, topics)
        tasks = [asyncio.create_task(page.run()), asyncio.create_task(page.send_heartbeats())]
        try:
            yield page
        finally:
            for task in tasks:
                task.cancel()
                with suppress(asyncio.CancelledError, ConnectionClosed):
                    await task


@pytest.mark.nightly
@async_test
async def test_killing_a_worker_of_a_large_site_makes_no_other_page_rejoin():
    async with workers(3) as started, AsyncExitStack() as stack:
        pages = []
        for count, worker in enumerate(started, start=1):
            for first in range(0, TOPICS, TOPICS_PER_PAGE):
                topics = [f"room:{first + i}" for i in range(TOPICS_PER_PAGE)]
                page = await stack.enter_async_context(open_page(worker, f"user{count}", topics))
                await page.until_listed(count)
                pages.append(page)
        survivors = [page for page in pages if page.name != "user3"]
        for page in survivors:
            await page.until_listed(3)
        rejoins_before = sum(page.rejoins for page in survivors)  # a join can skip a busy peer

        await started[2].end(signal.SIGKILL)
        # The subscription of this new topic may skip the killed worker, or the busy survivor.
        visitor = await stack.enter_async_context(open_page(started[0], "visitor", ["new"]))
        await visitor.until_listed(1)
        for page in survivors:
            await page.until_listed(2)

        # A gap would precede these messages, which each page gets from both workers.
        for page in survivors:
            await page.send(page.topics[0], "message")
        await until(lambda: all(page.messages == 2 for page in survivors), timeout=WAIT_S)
        assert sum(page.rejoins for page in survivors) == rejoins_before
