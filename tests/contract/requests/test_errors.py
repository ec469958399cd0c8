"""A request that gets no reply raises, and the error says whether a member may have handled it."""

import asyncio

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    ConfigError,
    ForkedError,
    Member,
    Node,
    NodeId,
    NoMembersError,
    PayloadError,
    UnreachableError,
)
from tests.support.coroutines import async_test
from tests.support.nodes import (
    WAIT_S,
    at_once,
    in_a_child,
    joined,
    message,
    nodes,
    until,
)
from tests.support.pairs import pair_of
from tests.support.processes.cluster import Cluster, Refused, equals

pytestmark = pytest.mark.net


@async_test
async def test_invalid_arguments_are_rejected():
    async with nodes(1) as [node]:
        ann = await joined(node, "ann", "work")
        for timeout in (0, -1, float("inf"), float("nan"), True, None, "5", [5]):
            with pytest.raises(ConfigError, match="timeout"):
                await node.request("work", 1, timeout=timeout)
        with pytest.raises(ConfigError, match="to must be a Member"):
            await node.request(5, 1, timeout=1)
        with pytest.raises(PayloadError):
            await node.request("work", object(), timeout=1)
        with pytest.raises(ConfigError, match="headers"):
            await node.request("work", 1, timeout=1, headers={"a": 1})
        with pytest.raises(ConfigError, match="exclude requires a channel"):
            await node.request(ann.address, 1, timeout=1, exclude=ann)
        with pytest.raises(ConfigError, match="exclude must be"):
            await node.request("work", 1, timeout=1, exclude="bob")


def test_request_of_a_node_that_was_not_started_raises():
    with pytest.raises(ClosedError):
        at_once(Node().request("work", 1, timeout=1))
    with pytest.raises(ClosedError):
        at_once(Node().request(Address(NodeId("ab" * 16), "c"), 1, timeout=1))
    with pytest.raises(ClosedError):
        at_once(Node().join("work", Member("work", "c", NodeId("ab" * 16))))


@async_test
async def test_request_without_a_member_fails_at_once():
    async with nodes(2) as [here, there]:
        with pytest.raises(NoMembersError, match="'work' has no member"):
            at_once(here.request("work", 1, timeout=600))
        await there.add_channel("work")
        await here.converged(timeout=WAIT_S)
        with pytest.raises(NoMembersError):
            at_once(here.request("work", 1, timeout=600))
        gone = Address(NodeId("ab" * 16), "c")
        with pytest.raises(UnreachableError, match="no link"):
            at_once(here.request(gone, 1, timeout=600))
        with pytest.raises(UnreachableError, match="no such member"):
            await here.request(Address(there.id, "nobody"), 1, timeout=600)
        with pytest.raises(UnreachableError, match="no such member"):
            at_once(here.request(Address(here.id, "nobody"), 1, timeout=600))


@async_test
async def test_request_fails_when_its_peer_leaves(setup):
    async with setup.scopes(2) as [here, there]:
        ann = await joined(there, "ann", "work")
        asking = asyncio.ensure_future(here.request("work", 1, timeout=600))
        _unanswered = await message(ann)
        await there.node.close()
        with pytest.raises(
            UnreachableError, match=r"'ann' on node .* went down or left before it answered"
        ):
            await asking


@async_test
async def test_request_ends_when_its_process_is_killed():
    async with Cluster() as cluster:
        a, b = await cluster.start_all("a", "b")
        await b.join("work", "bob")  # takes it, and never answers
        await equals(lambda: a.clients("work"), {"bob"})
        asking = asyncio.create_task(
            a.ask("request", channel="work", data=1, timeout=600.0, patience_s=60.0)
        )

        async def taken() -> bool:
            return bool((await b.ask("got")).get("bob"))

        await until(taken)
        await b.kill()
        with pytest.raises(
            Refused, match=r"^UnreachableError.*went down or left before it answered"
        ):
            await asking


@async_test
async def test_request_fails_if_a_broken_connection_does_not_recover(monkeypatch):
    monkeypatch.setattr("crdtpubsub._protocol.delivery.responses.requests.RECONNECT_S", 0.3)
    async with pair_of("node") as pair:
        await pair.cut()
        with pytest.raises(UnreachableError, match=r"no link|no connection"):
            await pair.here.request("room", 1, timeout=600)
        with pytest.raises(UnreachableError, match="no connection to the node of the only member"):
            at_once(pair.here.request("room", 2, timeout=600))
        with pytest.raises(UnreachableError, match="the member of 'room' that owns this key"):
            at_once(pair.here.request("room", 2, key="ann", timeout=600))
        pair.line.mend()
        await pair.here.publish("room", 3)
        assert await pair.read_until(3) == [3]


@async_test
async def test_close_fails_open_requests_and_refuses_new_ones(setup):
    async with setup.scopes(2) as [here, there]:
        ann = await joined(there, "ann", "work")
        asking = asyncio.ensure_future(here.request("work", 1, timeout=600))
        question = await message(ann)
        await here.node.close()
        with pytest.raises(ClosedError, match="may have been carried out"):
            await asking
        with pytest.raises(ClosedError):
            await here.request("work", 1, timeout=1)
        await until(lambda: not there.node.peers())
        assert not question.reply(1)
        await there.node.close()
        with pytest.raises(ClosedError):
            question.reply(1)


@async_test
async def test_requests_and_replies_raise_in_a_forked_child():
    async with nodes(2) as [here, there]:
        ann = there.client("ann")
        await ann.join("work")
        (member,) = await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        calls = [
            lambda: at_once(here.request("work", 1, timeout=1)),
            lambda: at_once(here.request(member, 1, timeout=1)),
            lambda: at_once(here.join("room", member)),
            lambda: at_once(there.join("room", member)),
            lambda: question.reply(1),
        ]
        assert in_a_child(calls) == [ForkedError.__name__] * len(calls)
        question.reply(2)
        assert (await asking).data == 2
