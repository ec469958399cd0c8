"""A request that gets no reply raises, and the error says whether a member may have handled it."""

import asyncio

import pytest

from crdtpubsub import (
    Address,
    ClosedError,
    Config,
    ForkedError,
    NodeId,
    NoMembersError,
    QueueFullError,
    UnreachableError,
)
from tests.contract.helpers import ann_of
from tests.support.coroutines import async_test
from tests.support.faults import silence
from tests.support.nodes import WAIT_S, at_once, exits, in_a_child, joined, message, nodes, until
from tests.support.pairs import pair_of
from tests.support.processes.cluster import Cluster, Refused, equals

pytestmark = pytest.mark.net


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


# ---------------------------------------------------------------- invitations


@async_test
async def test_member_of_a_node_that_is_down_can_be_removed_but_not_invited():
    async with pair_of("node") as pair:
        (member,) = pair.here.members("room")
        await pair.cut()
        silence(pair.here, pair.peer)
        with pytest.raises(UnreachableError):
            await pair.here.join("hall", member)
        assert await pair.here.leave("room", member)
        assert not await pair.here.leave("room", member)
        pair.line.mend()
        exit_ = await exits(pair.ann)
        assert (exit_.channel, exit_.reason) == ("room", "removed")


@async_test
async def test_owner_with_its_maximum_of_members_refuses_invitations():
    async with nodes(2, config=Config(owner_members_max=2)) as [here, there]:
        ann, member = await ann_of(there, here)
        await here.join("hall", member)
        with pytest.raises(
            QueueFullError, match="accepts no more members now; nothing was changed"
        ):
            await here.join("room", member)
        assert there.stats().counters["invites_full"] == 1
        await ann.leave("hall")
        await here.join("room", member)
