"""Cached member lists are patched, limited, and never stale."""

import asyncio
import random
import threading
from functools import partial

import pytest

from crdtpubsub import Member, Node
from crdtpubsub._runtime.clients import member_cache
from tests.contract.watching import ids
from tests.support.coroutines import async_test
from tests.support.faults import paused_and_hidden
from tests.support.internals import core_of, views_of
from tests.support.nodes import WAIT_S, at_once, joined, nodes, until

pytestmark = pytest.mark.net


def is_cached(node, channel):
    return channel in core_of(node).member_caches


def equals_a_new_list(node):
    cached, new = node.members("room"), node.members("room", include_down=True)
    return cached == new and [(m.meta, m.ref) for m in cached] == [(m.meta, m.ref) for m in new]


@pytest.mark.parametrize("size", [10, 200], ids=["under the lock", "outside the lock"])
@async_test
async def test_cached_list_is_patched(monkeypatch, size):
    """Joins, leaves and updates here and there, many or few between two reads."""
    monkeypatch.setattr(member_cache, "TOUCHED_MAX", 8)
    rng = random.Random(1)
    async with nodes(2) as (one, other):
        clients = [node.client() for _ in range(size) for node in (one, other)]
        for node in (one, other):
            await node.join_many(("room", client) for client in clients if client.node is node)
        for turn in range(30):
            for client in rng.sample(clients, rng.choice((1, 3, 12))):
                if "room" in client.channels and rng.random() < 0.6:
                    await client.leave("room")
                else:
                    await client.join("room", meta=rng.choice((None, turn)), wait=False)
            for node in (one, other):  # a remote write may arrive between the two reads
                await until(partial(equals_a_new_list, node))
        await one.converged(timeout=WAIT_S)
        listed = one.members("room")
        assert (
            listed == other.members("room") == tuple(sorted(listed, key=lambda m: (m.node, m.id)))
        )
        assert one.members("room") is listed
        with paused_and_hidden(one, other):
            assert one.members("room") == one.local_members("room") != listed
        await until(lambda: one.members("room") == listed)


@async_test
async def test_only_channels_that_are_read_are_cached_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(member_cache, "CACHED_CHANNELS_MAX", 3)
    rooms = [f"room{n}" for n in range(8)]
    async with Node() as node:
        await joined(node, "ann", *rooms)
        assert not any(node.count(room) and is_cached(node, room) for room in rooms)
        for room in rooms * 2:
            assert ids(node.members(room)) == ["ann"]
            assert 1 <= sum(is_cached(node, room) for room in rooms) <= 3


@async_test
@pytest.mark.parametrize("is_read_when_empty", [False, True])
async def test_ended_rooms_free_their_member_lists(monkeypatch, is_read_when_empty):
    monkeypatch.setattr(member_cache, "EMPTY_CHANNELS_MAX", 2)
    async with Node() as node:
        clients = [node.client("ann"), node.client("bob")]
        for n in range(10):
            for client in clients:
                await client.join(f"room{n}")
            assert len(node.members(f"room{n}")) == 2
            for client in clients:
                await client.leave(f"room{n}")
            assert not is_read_when_empty or node.members(f"room{n}") == ()
        cached = [n for n in range(10) if is_cached(node, f"room{n}")]
        assert cached == ([8, 9] if is_read_when_empty else [])


@async_test
async def test_slower_thread_does_not_restore_an_older_member_list(monkeypatch):
    """Long lists are built without the lock, so the first thread may finish last."""
    is_building, may_continue = threading.Event(), threading.Event()

    def make_member(*fields):
        if threading.current_thread() is not threading.main_thread():
            is_building.set()
            may_continue.wait(WAIT_S)
        return Member(*fields)

    monkeypatch.setattr("crdtpubsub._api.node.member_maker", lambda _codec: make_member)
    async with Node() as node:
        await node.join_many(("room", node.client()) for _ in range(300))
        slow = asyncio.create_task(asyncio.to_thread(node.members, "room"))
        await until(is_building.is_set)
        await node.client().join("room")
        assert len(node.members("room")) == 301
        may_continue.set()
        await slow
        assert len(node.members("room")) == node.count("room") == 301


@async_test
async def test_wait_for_never_returns_fewer_members(monkeypatch):
    """A member may leave between the count and the list."""
    async with Node() as node:
        ann = node.client("ann")
        await ann.join("room")
        count = views_of(node).count

        def overtaken(channel):
            seen = count(channel)
            at_once(ann.leave(channel))
            return seen

        monkeypatch.setattr(views_of(node), "count", overtaken)
        with pytest.raises(TimeoutError):
            await node.wait_for("room", timeout=0.05)


@async_test
async def test_members_of_a_hidden_node_are_in_no_long_list(monkeypatch):
    monkeypatch.setattr("crdtpubsub._runtime.operations.views._BUILT_UNDER_LOCK", 0)
    async with nodes(2) as (here, there):
        await there.client("ann").join("room")
        await here.client("bob").join("room")
        await until(lambda: here.count("room") == 2)
        with paused_and_hidden(here, there):
            assert ids(here.members("room")) == ["bob"]
        assert len(await here.wait_for("room", 2, timeout=WAIT_S)) == 2
