"""Requests and replies: one member answers, or a timely error gives the reason."""

import asyncio
from collections import Counter
from collections.abc import Callable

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
    PayloadTooLargeError,
    UnreachableError,
)
from tests.contract.helpers import answering
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, at_once, in_a_child, message, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_requests_are_round_robin_across_nodes() -> None:
    async with nodes(3) as made:
        here = made[0]
        workers = []
        for node in made:
            for n in range(2):
                client = node.client(f"{node.name}-{n}")
                await client.join("work")
                workers.append(asyncio.create_task(answering(client)))
        await here.wait_for("work", 6, timeout=WAIT_S)
        asked = [await here.request("work", n, timeout=WAIT_S) for n in range(30)]
        by = Counter(answer.headers["by"] for answer in asked)
        assert sorted(by.values()) == [5] * 6
        assert [answer.data for answer in asked] == [
            [n, a.headers["by"]] for n, a in enumerate(asked)
        ]
        together = await asyncio.gather(
            *(here.request("work", n, timeout=WAIT_S) for n in range(60))
        )
        assert [answer.data[0] for answer in together if isinstance(answer.data, list)] == list(
            range(60)
        )
        assert {a.headers["by"]: 0 for a in together}.keys() == by.keys()
        for worker in workers:
            worker.cancel()


@async_test
async def test_excluded_member_is_not_asked() -> None:
    async with nodes(2) as (here, there):
        ann, bob = here.client("ann"), there.client("bob")
        await ann.join("work", queue="workers")
        with pytest.raises(NoMembersError, match="'work' has no other member"):
            at_once(here.request("work", 1, timeout=600, exclude=ann))
        await bob.join("work", queue="workers")
        workers = [asyncio.create_task(answering(client)) for client in (ann, bob)]
        members = {m.id: m for m in await here.wait_for("work", 2, timeout=WAIT_S)}
        for n in range(4):
            asking = here.request("work", n, timeout=WAIT_S, exclude=ann)
            assert (await asking).data == [n, "bob"]
            asking = here.request("work", n, timeout=WAIT_S, exclude=members["bob"])
            assert (await asking).data == [n, "ann"]
        with pytest.raises(ConfigError, match="exclude requires a channel"):
            await here.request(ann.address, 1, timeout=WAIT_S, exclude=bob)
        with pytest.raises(ConfigError, match="exclude must be"):
            await here.request("work", 1, timeout=WAIT_S, exclude="bob")  # type: ignore[arg-type]
        for worker in workers:
            worker.cancel()


@async_test
async def test_expired_request_is_not_sent() -> None:
    async with nodes(1) as (node,):
        ann = node.client("ann")
        await ann.join("work")
        with pytest.raises(TimeoutError, match="no member was asked"):
            await node.request("work", 1, timeout=1e-9)
        assert not ann.pending


@async_test
async def test_request_to_a_member_or_address_reaches_only_that_client() -> None:
    async with nodes(2) as (here, there):
        ann, bob = there.client("ann"), there.client("bob")
        await ann.join("work")
        await bob.join("work")
        workers = [asyncio.create_task(answering(client)) for client in (ann, bob)]
        members = {m.id: m for m in await here.wait_for("work", 2, timeout=WAIT_S)}
        for _ in range(3):
            assert (await here.request(members["bob"], 1, timeout=WAIT_S)).data == [1, "bob"]
            assert (await here.request(ann.address, 1, timeout=WAIT_S)).data == [1, "ann"]
            assert (await there.request(ann.address, 1, timeout=WAIT_S)).data == [1, "ann"]
        await bob.leave("work")
        await here.converged(timeout=WAIT_S)
        with pytest.raises(UnreachableError, match="'bob' on node 'n1': no such member"):
            await here.request(members["bob"], 1, timeout=WAIT_S)
        for worker in workers:
            worker.cancel()


@async_test
async def test_arguments() -> None:
    async with nodes(1) as (node,):
        await node.client("c").join("work")
        for timeout in (0, -1, float("inf"), float("nan"), True, None, "5", [5]):
            with pytest.raises(ConfigError, match="timeout"):
                await node.request("work", 1, timeout=timeout)  # type: ignore[arg-type]
        with pytest.raises(ConfigError, match="to must be a Member"):
            await node.request(5, 1, timeout=1)  # type: ignore[arg-type]
        with pytest.raises(PayloadError):
            await node.request("work", object(), timeout=1)
        with pytest.raises(ConfigError, match="headers"):
            await node.request("work", 1, timeout=1, headers={"a": 1})  # type: ignore[dict-item]


@async_test
async def test_request_skips_a_full_queue_unless_it_is_the_only_one() -> None:
    async with nodes(2) as (here, there):
        full = there.client("full", max_pending=1)
        await full.join("work")
        (member,) = await here.wait_for("work", 1, timeout=WAIT_S)
        await here.send(member, "fills it", confirm=WAIT_S)
        with pytest.raises(UnreachableError, match="'full' on node 'n1': full queue"):
            await here.request("work", 1, timeout=600)
        free = there.client("free")
        await free.join("work")
        worker = asyncio.create_task(answering(free))
        await here.wait_for("work", 2, timeout=WAIT_S)
        for n in range(4):
            assert (await here.request("work", n, timeout=WAIT_S)).data == [n, "free"]
        worker.cancel()
        assert (await message(full)).data == "fills it"
        assert full.pending == 0


@async_test
async def test_request_fails_when_its_peer_leaves() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=600))
        _unanswered = await message(ann)
        await there.close()
        with pytest.raises(
            UnreachableError, match=r"'ann' on node .* went down or left before it answered"
        ):
            await asking


@async_test
async def test_close_fails_open_requests_and_refuses_new_ones() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=600))
        question = await message(ann)
        await here.close()
        with pytest.raises(ClosedError, match="may have been carried out"):
            await asking
        with pytest.raises(ClosedError):
            await here.request("work", 1, timeout=1)
        await until(lambda: not there.peers())
        assert not question.reply(1)
        await there.close()
        with pytest.raises(ClosedError):
            question.reply(1)


@async_test
async def test_reply_that_cannot_be_sent_may_be_tried_again() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        with pytest.raises(PayloadError):
            question.reply(object())
        with pytest.raises(PayloadTooLargeError):
            question.reply(bytes(16 * 1024 * 1024))
        assert question.wants_reply
        assert question.reply(bytes(300_000))  # in chunks
        assert (await asking).data == bytes(300_000)


@async_test
async def test_drain_delivers_the_replies_to_requests_taken_before() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        asking = [asyncio.create_task(here.request("work", n, timeout=WAIT_S)) for n in range(20)]
        got = [await message(ann) for _ in asking]
        for question in got:
            assert question.reply(question.data)
        await there.drain(timeout=WAIT_S)
        assert [answer.data for answer in await asyncio.gather(*asking)] == list(range(20))


@async_test
async def test_requests_stay_within_their_scope() -> None:
    async with nodes(2) as (here, there):
        east, far_east = here.scope("east"), there.scope("east")
        ann = far_east.client("ann")
        await ann.join("work")
        await east.wait_for("work", 1, timeout=WAIT_S)
        worker = asyncio.create_task(answering(ann))
        assert (await east.request("work", 1, timeout=WAIT_S)).data == [1, "ann"]
        assert (await here.request(ann.address, 1, timeout=WAIT_S)).data == [1, "ann"]
        with pytest.raises(NoMembersError):
            await here.request("work", 1, timeout=WAIT_S)
        await east.close()
        with pytest.raises(ClosedError):
            await east.request("work", 1, timeout=WAIT_S)
        worker.cancel()


@async_test
async def test_reply_arrives_after_the_joins_made_before_it() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        await here.wait_for("work", 1, timeout=WAIT_S)
        for n in range(20):
            asking = asyncio.create_task(here.request("work", n, timeout=WAIT_S))
            question = await message(ann)
            await ann.join(f"made-{n}")
            await question.reply(n)
            await asking
            assert here.count(f"made-{n}") == 1


def test_request_of_a_node_that_was_not_started_raises() -> None:
    with pytest.raises(ClosedError):
        at_once(Node().request("work", 1, timeout=1))
    with pytest.raises(ClosedError):
        at_once(Node().request(Address(NodeId("ab" * 16), "c"), 1, timeout=1))
    with pytest.raises(ClosedError):
        at_once(Node().join("work", Member("work", "c", NodeId("ab" * 16))))


@async_test
async def test_requests_and_replies_raise_in_a_forked_child() -> None:
    async with nodes(2) as (here, there):
        ann = there.client("ann")
        await ann.join("work")
        (member,) = await here.wait_for("work", 1, timeout=WAIT_S)
        asking = asyncio.create_task(here.request("work", 1, timeout=WAIT_S))
        question = await message(ann)
        calls: list[Callable[[], object]] = [
            lambda: at_once(here.request("work", 1, timeout=1)),
            lambda: at_once(here.request(member, 1, timeout=1)),
            lambda: at_once(here.join("room", member)),
            lambda: at_once(there.join("room", member)),
            lambda: question.reply(1),
        ]
        assert in_a_child(calls) == [ForkedError.__name__] * len(calls)
        question.reply(2)
        assert (await asking).data == 2
