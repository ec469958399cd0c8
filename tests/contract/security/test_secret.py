"""Only nodes with the same cluster name and secret connect, also while the secret is rotated."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import zmq

from crdtpubsub import Change, ConfigError, Node, Rejected, Unanswered
from tests.contract.helpers import OTHER, SECRET
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, until
from tests.support.ports import free_port

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"


@async_test
async def test_nodes_with_the_same_secret_are_a_cluster(setup):
    async with setup.scopes(3, secret=SECRET) as [here, there, third]:
        ann = there.client("ann")
        await ann.join("room")
        await third.wait_for("room", timeout=WAIT_S)
        assert (await here.publish("room", "hello")).members == 1
        assert (await message(ann)).data == "hello"


def test_libzmq_without_curve_is_rejected(monkeypatch):
    monkeypatch.setattr(zmq, "has", lambda feature: feature != "curve")
    with pytest.raises(ConfigError, match="libzmq with CURVE"):
        Node(secret=SECRET)


def test_with_a_secret_a_node_may_listen_beyond_this_host():
    Node("tcp://192.0.2.1:7400", secret=SECRET)
    with pytest.raises(ConfigError, match="advertise"):
        Node("tcp://0.0.0.0:7400", secret=SECRET)
    with pytest.raises(ConfigError, match=r"secret=.*insecure=True"):
        Node("tcp://192.0.2.1:7400")


@asynccontextmanager
async def strangers(ours, theirs):
    """Yield a listening node, one that dials it, and their events. They must never meet."""
    inside = Node(BIND, name="inside", **ours)
    events = [inside.events()]
    async with inside:
        outside = Node(name="outside", seeds=[inside.endpoint], wait_for_peers=False, **theirs)
        events.append(outside.events())
        async with outside:
            for node in (inside, outside):
                await node.client(node.name).join("room", wait=False)
            yield inside, outside, events
            for node in (inside, outside):
                assert node.peers() == ()
                assert [member.id for member in node.members("room")] == [node.name]


async def next_of(kind, events):
    async with asyncio.timeout(WAIT_S):
        return await anext(notice async for notice in events if isinstance(notice, kind))


@pytest.mark.parametrize(
    ("ours", "theirs", "words"),
    [
        ({}, {"cluster": "another"}, "another cluster"),
        ({"secret": SECRET}, {"secret": OTHER}, "secret"),
        ({"secret": SECRET}, {}, "secret"),
    ],
    ids=["cluster", "secret", "no secret"],
)
@async_test
async def test_listener_reports_a_rejected_connection_with_its_reason(ours, theirs, words):
    async with strangers(ours, theirs) as (_, outside, [events, _]):
        notice = await next_of(Rejected, events)
        assert words in notice.reason
        assert notice.endpoint == (outside.endpoint if "cluster" in theirs else "")
        assert notice.times


@pytest.mark.parametrize(
    ("ours", "words"),
    [(OTHER, "the secret differs or the other side uses none"), (None, "the other side uses no")],
)
@async_test
async def test_dialler_with_another_secret_reports_and_logs_why(ours, words, caplog):
    async with strangers({"secret": ours}, {"secret": SECRET}) as (inside, outside, [_, events]):
        notice = await next_of(Unanswered, events)
        assert (notice.endpoint, "secret" in notice.about) == (inside.endpoint, True)
        await until(lambda: "outside: handshake_failed" in caplog.text)
        counters = outside.stats().counters
        assert counters["transport_handshakes_failed"] >= 1
        assert counters["noted_handshake_failed"] >= 1
        refusals = ("transport_strangers_refused", "transport_strangers_broke_off")
        await until(lambda: any(inside.stats().counters[name] for name in refusals))
    line = next(text for text in caplog.messages if "outside: handshake_failed" in text)
    assert inside.endpoint in line
    assert words in line


@pytest.mark.slow
@async_test
async def test_rolling_rotation_is_silent_and_hides_no_running_member(caplog):
    binds = {name: f"tcp://127.0.0.1:{free_port()}" for name in "abc"}
    running, watches, restarts_seen = {}, {}, {}

    async def start(name, secret):
        node = Node(binds[name], seeds=[*binds.values()], secret=secret, wait_for_peers=False)
        running[name] = await stack.enter_async_context(node)
        await node.client(name).join("room")
        await until(lambda: all(x.count("room") == len(running) for x in running.values()))
        await until(lambda: all(peer.linked for x in running.values() for peer in x.peers()))
        watches[name], restarts_seen[name] = node.watch("room"), Counter()
        await anext(watches[name])

    async def stop(name):
        """A watch shows even the shortest absence."""
        watch = watches.pop(name)
        watch.close()
        left = [x.id async for item in watch if isinstance(item, Change) for x in item.left]
        assert Counter(left) == restarts_seen.pop(name)
        await running.pop(name).close()
        await until(lambda: all(x.count("room") == len(running) for x in running.values()))
        for seen in restarts_seen.values():
            seen[name] += 1

    async with AsyncExitStack() as stack:
        for name in binds:
            await start(name, OTHER)
        for secrets in ([OTHER, SECRET], [SECRET, OTHER], [SECRET]):
            for name in binds:
                await stop(name)
                await start(name, secrets)
        assert caplog.messages == []

        async with Node(seeds=[*binds.values()], secret=OTHER, wait_for_peers=False) as late:
            await until(lambda: late.stats().counters["transport_handshakes_failed"] >= len(binds))
            assert late.peers() == ()
        for name in binds:
            await stop(name)
