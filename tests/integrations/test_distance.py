"""The integrations wait for a healthy peer that is farther away than their limits on one host."""

import asyncio
import os
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

pytest.importorskip("channels", reason="channels is not installed: pip install -e '.[dev]'")


from crdtpubsub import Node, Outcome
from crdtpubsub._api.for_integrations import remove_members, survey_nodes
from crdtpubsub.asgi import Channels
from crdtpubsub.django import ChannelLayer
from crdtpubsub.django.addressing import GROUP_OF_DIRECT
from crdtpubsub.django.peers import Peers
from crdtpubsub.streams import Streams
from tests.contract.workers import key_of
from tests.integrations.asgi.direct import Raw, by_token
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.lines import Line
from tests.support.nodes import WAIT_S, joined, message, until
from tests.support.ports import free_port

pytestmark = [pytest.mark.net, pytest.mark.nightly]

ROUND_TRIP_S = 0.6
"""That of two nodes which are each 300 ms from their broker."""

BACKLOG = bytes(100_000)
"""More than the first send window, so that what follows leaves a round trip later."""

RQ_JOB = """
import os, sys
from crdtpubsub import SyncNode

bind, advertise, seed = sys.argv[1:]
node = SyncNode(bind, advertise=advertise, seeds=[seed]).start()
node.wait_for("events", timeout=30)
node.publish_nowait("events", "done")
os._exit(0)
"""


async def distant_address(stack):
    """Return an address to bind, and the one to advertise, which leads there with the delay."""
    port = free_port()
    line = await stack.enter_async_context(Line(port, round_trip_s=ROUND_TRIP_S))
    return f"tcp://127.0.0.1:{port}", line.endpoint


@asynccontextmanager
async def distant_nodes(count=2):
    async with AsyncExitStack() as stack:
        made: list[Node] = []
        for bind, advertise in [await distant_address(stack) for _ in range(count)]:
            node = Node(bind, advertise=advertise, seeds=[earlier.endpoint for earlier in made])
            made.append(await stack.enter_async_context(node))
        await asyncio.gather(*[node.met(count - 1, timeout=2 * WAIT_S) for node in made])
        yield made


@async_test
async def test_django_gets_its_confirmations(caplog):
    async with distant_nodes() as (here, there):
        ann = there.client("ann")
        await ann.join("room", wait="all")
        peers = Peers(here, 60.0)
        assert await peers.send(ann.address, b"") is Outcome.DELIVERED
        receipt = await peers.publish("room", b"")
        assert receipt is not None
        assert receipt.members == 1
        await here.publish("room", b"the removal waits for this")
        assert await remove_members(here, [("room", ann.address)]) == 1
        assert not ann.channels
        assert (peers.silent(), caplog.messages) == (set(), [])


@async_test
async def test_survey_adds_the_round_trip_to_its_timeout():
    async with distant_nodes() as (here, _):
        reports = await survey_nodes(here, ROUND_TRIP_S / 2, same_host=True, census=False)
        assert [report.reply is not None for report in reports] == [True, True]


@async_test
async def test_handler_answers_before_the_removal_that_it_has_requested():
    async with distant_nodes() as (here, there), there.subscribe("admin") as requests:
        sockets = Channels(by_token, node=here)

        @sockets.on("quit")
        async def ask_for_removal(_push):
            return (await here.request("admin", "remove eve", timeout=WAIT_S)).data

        async with Raw(sockets, "eve") as eve:
            await eve.join("room")
            eve.send("room", "quit")
            request = await requests.get(timeout=WAIT_S)
            await Channels(by_token, node=there).remove("room", "eve")
            await request.reply({"done": True})
            await eve.removed("room")
            assert eve.replies() == ["ok"]


@async_test
async def test_django_channel_with_a_second_reader_loses_its_direct_member_on_a_busy_site():
    async def add_consumers():
        while True:
            tasks.create_task(layer.group_add("hall", await layer.new_channel()))
            await asyncio.sleep(0.02)  # so that the peer always lacks the latest join

    async with distant_nodes() as (here, there), asyncio.TaskGroup() as tasks:
        scope = here.scope("site")
        layer = ChannelLayer(node=scope)
        await layer.group_add("room", "page")
        await layer.send("page", {"type": "hello"})
        await layer.receive("page")
        await until(lambda: scope.count(f"{GROUP_OF_DIRECT}room") == 1)
        adding = tasks.create_task(add_consumers())
        reading = tasks.create_task(ChannelLayer(node=there.scope("site")).receive("page"))
        await until(lambda: scope.count(f"{GROUP_OF_DIRECT}room") == 0)
        adding.cancel()
        reading.cancel()


@async_test
async def test_closed_topic_of_a_sharded_scope_loses_a_user_that_no_worker_serves():
    async with distant_nodes() as made:
        here, there = (node.scope("s", sharded=True) for node in made)
        eve = there.client("eve")
        await eve.join("web:room", meta={"key": "eve"})
        await eve.join("hall")
        await here.wait_for("hall", timeout=WAIT_S)  # `here` still lacks the list of the topic
        await Channels(by_token, node=here).close_topic("room")
        assert eve.channels == ("hall",)


@async_test
async def test_unread_request_follows_its_key_although_a_third_node_delays_the_goodbye():
    async with distant_nodes(3) as (caller, closing, third):
        old, new, guest = await asyncio.gather(
            joined(closing, "old", "jobs"),
            joined(caller, "new", "jobs"),
            joined(third, "guest", "room"),
        )
        key = key_of(caller, "old")
        asking = asyncio.create_task(caller.request("jobs", 1, key=key, timeout=WAIT_S))
        await until(lambda: old.pending)
        # The goodbye follows the removal, which waits two round trips for the backlog.
        await closing.publish("room", BACKLOG)
        await asyncio.gather(
            closing.leave("room", guest.address), closing.close(), return_exceptions=True
        )
        await until(lambda: new.pending or asking.done())
        assert new.pending, asking.exception()
        await (await message(new)).reply("new")
        assert ((await asking).data, guest.channels) == ("new", ())


@async_test
async def test_open_writer_is_known_to_all_although_its_node_had_a_backlog():
    async with (
        distant_nodes() as (here, there),
        Streams(here) as writing,
        Streams(there) as reading,
    ):
        _reader = await joined(there, "reader", "room")
        async with writing.writer("answer") as writer:
            await writer.append("old")
        await here.publish("room", BACKLOG)
        async with writing.writer("answer") as writer:
            await writer.append("new")
            entries = reading.read("answer")
            assert (await anext(entries)).data == "new"
            await entries.aclose()


@async_test
async def test_rq_job_that_ends_at_once_waits_for_its_acknowledgement():
    async with AsyncExitStack() as stack:
        (bind, line), (job_bind, job_line) = [await distant_address(stack) for _ in range(2)]
        node = await stack.enter_async_context(Node(bind, advertise=line, wait_for_peers=False))
        reader = await joined(node, "reader", "events")
        job = await asyncio.create_subprocess_exec(
            *(*python(), "-c", RQ_JOB, job_bind, job_line, line),
            env={**os.environ, "RQ_JOB_ID": "1"},
            stderr=PIPE,
        )
        _, errors = await job.communicate()
        assert (job.returncode, errors.decode()) == (0, "")
        assert (await message(reader)).data == "done"
