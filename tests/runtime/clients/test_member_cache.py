"""Cached member lists are updated incrementally and stay correct."""

import random
import threading
from collections import defaultdict
from functools import partial
from typing import Any

import pytest

from crdtpubsub import Client, ClosedError, Member, Node, NodeId
from crdtpubsub._runtime.clients import member_cache as member_caches
from crdtpubsub._runtime.operations import views
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.coroutines import async_test
from tests.support.faults import hide, stalled
from tests.support.internals import core_of, views_of
from tests.support.nodes import WAIT_S, at_once, nodes, until

pytestmark = pytest.mark.net


def built(node: Node, channel: str) -> tuple[Member, ...]:
    with core_of(node).lock:
        return views_of(node)._build(channel)


def as_built(node: Node) -> bool:
    mended, anew = node.members("room"), built(node, "room")
    return mended == anew and [m.meta for m in mended] == [m.meta for m in anew]


@async_test
@pytest.mark.parametrize("under_lock", [0, 256])
async def test_cached_list_is_patched(monkeypatch: pytest.MonkeyPatch, under_lock: int) -> None:
    """Joins, leaves and updates here and there, many or few between two reads."""
    monkeypatch.setattr(views, "_BUILT_UNDER_LOCK", under_lock)
    monkeypatch.setattr(member_caches, "TOUCHED_MAX", 8)
    rng = random.Random(1)
    async with nodes(2) as (one, other):
        clients = [home.client(f"c{n:02}") for n in range(20) for home in (one, other)]
        for turn in range(60):
            for client in rng.sample(clients, rng.choice((1, 3, 12))):
                if "room" in client.channels and rng.random() < 0.6:
                    await client.leave("room")
                else:
                    await client.join("room", meta=rng.choice((None, turn)))
            for node in (one, other):  # a remote write may arrive between the two reads
                await until(partial(as_built, node))
        await one.converged(timeout=WAIT_S)
        await until(lambda: one.members("room") == other.members("room"))
        assert one.members("room") == built(one, "room")
        assert views_of(one)._cache.entries, "they are kept"
        seen = one.members("room")
        assert one.members("room") is seen, "what did not change is not made anew"
        theirs = {m for m in seen if m.node == other.id}
        assert theirs
        await other.close()
        await until(lambda: not theirs.intersection(one.members("room")))


@async_test
async def test_channel_that_is_not_read_has_no_cached_members() -> None:
    async with nodes(2) as (one, other):
        assert one.members("read") == ()
        for n in range(20):
            client = other.client(f"c{n}")
            await client.join("read")
            await client.join("unread")
        await until(lambda: one.count("unread") == 20)
        await until(lambda: len(one.members("read")) == 20)
        assert list(views_of(one)._cache.entries) == ["read"]
        assert one.members("unread") == built(one, "unread")


@async_test
@pytest.mark.parametrize("is_read_when_empty", [False, True])
async def test_ended_rooms_free_their_member_lists(
    monkeypatch: pytest.MonkeyPatch, is_read_when_empty: bool
) -> None:
    monkeypatch.setattr(member_caches, "EMPTY_CHANNELS_MAX", 2)
    async with Node() as node:
        clients = [node.client("ann"), node.client("bob")]
        for n in range(10):
            for client in clients:
                await client.join(f"room{n}")
            assert len(node.members(f"room{n}")) == 2
            for client in clients:
                await client.leave(f"room{n}")
            assert not is_read_when_empty or node.members(f"room{n}") == ()
        assert list(views_of(node)._cache.entries) == ["room8", "room9"] * is_read_when_empty


@async_test
async def test_channels_beyond_the_cache_limit_can_be_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_caches, "CACHED_CHANNELS_MAX", 3)
    async with Node() as node:
        client = node.client("ann")
        for n in range(8):
            await client.join(f"room{n}")
            assert [m.id for m in node.members(f"room{n}")] == ["ann"]
            assert len(views_of(node)._cache.entries) <= 3
        for n in range(8):
            assert [m.id for m in node.members(f"room{n}")] == ["ann"]


@async_test
async def test_cached_members_cannot_be_read_after_close() -> None:
    """Cached lists are read without a check whether the node runs."""
    async with Node() as node:
        client = node.client("ann")
        await client.join("room")
        stop = threading.Event()

        def read() -> None:
            while not stop.is_set():
                try:
                    node.members("room")
                except ClosedError:
                    return

        readers = [threading.Thread(target=read) for _ in range(3)]
        for reader in readers:
            reader.start()
        try:
            await node.close()
            with pytest.raises(ClosedError):
                node.members("room")
        finally:
            for reader in readers:
                reader.join(WAIT_S)
            stop.set()
        assert not any(reader.is_alive() for reader in readers)
        with pytest.raises(ClosedError):
            node.members("room")


@async_test
async def test_members_of_a_dead_node_are_in_no_long_list(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(views, "_BUILT_UNDER_LOCK", 0)
    async with nodes(2) as (here, there):
        await there.client("ann").join("room")
        await here.client("bob").join("room")
        await until(lambda: here.count("room") == 2)
        async with stalled(there):
            hide(here, there)
            await until(lambda: [m.id for m in here.members("room")] == ["bob"])
        assert len(await here.wait_for("room", 2, timeout=WAIT_S)) == 2


@async_test
async def test_slower_thread_does_not_restore_an_older_member_list(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Long lists are built without the lock, so the first thread may finish last."""
    monkeypatch.setattr(views, "_BUILT_UNDER_LOCK", 0)
    async with Node() as node:
        for name in ("ann", "bob"):
            await node.client(name).join("room")
        copied, go_on = threading.Event(), threading.Event()
        slow = threading.Thread(target=node.members, args=("room",))

        def member(*fields: Any) -> Member:
            if threading.current_thread() is slow and not copied.is_set():
                copied.set()
                go_on.wait(WAIT_S)
            return Member(*fields)

        monkeypatch.setattr(views_of(node), "_member", member)
        slow.start()
        assert copied.wait(WAIT_S)
        await node.client("cid").join("room")
        assert len(node.members("room")) == 3
        go_on.set()
        slow.join(WAIT_S)
        assert [m.id for m in node.members("room")] == ["ann", "bob", "cid"]
        assert node.count("room") == 3


@async_test
async def test_wait_for_never_returns_fewer_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """A member may leave between the count and the list."""
    async with Node() as node:
        ann = node.client("ann")
        await ann.join("room")
        count = views_of(node).count

        def overtaken(channel: str) -> int:
            seen = count(channel)
            at_once(ann.leave(channel))
            return seen

        monkeypatch.setattr(views_of(node), "count", overtaken)
        with pytest.raises(TimeoutError):
            await node.wait_for("room", timeout=0.05)


def fresh(node: Node, channel: str) -> tuple[Member, ...]:
    """Check that cached results equal freshly built ones."""
    core, views = core_of(node), views_of(node)
    while True:
        node.members(channel)
        with core.lock:
            kept = views.listed.get(channel)
            built = views._build(channel)
            count = core.engine.count(DEFAULT_SCOPE, channel)
        if kept is not None:  # else something came in between
            assert kept == built
            assert [(m.meta, m.ref) for m in kept] == [(m.meta, m.ref) for m in built]
            assert count == len(built)
            return kept


@async_test
async def test_cached_members_are_never_stale() -> None:
    """A walk through every kind of change, both nodes checked against what was done."""
    rng = random.Random(5)
    rooms = [f"room-{n}" for n in range(4)]
    async with nodes(2) as both:
        clients: dict[tuple[NodeId, str], Client] = {}
        for node in both:
            for n in range(3):
                clients[node.id, f"c{n}"] = node.client(f"c{n}")
        model: dict[str, dict[tuple[NodeId, str], object]] = defaultdict(dict)
        for step in range(300):
            node, room = rng.choice(both), rng.choice(rooms)
            key = (node.id, f"c{rng.randrange(3)}")
            match rng.randrange(5):
                case 0 | 1:
                    await clients[key].join(room, meta=step)
                    model[room][key] = step
                case 2:
                    assert await clients[key].leave(room) == (key in model[room])
                    model[room].pop(key, None)
                case 3:
                    if key in model[room]:
                        await clients[key].update(room, meta=[step])
                        model[room][key] = [step]
                case 4 if rng.random() < 0.3:
                    await node.converged(timeout=WAIT_S)
                    assert await node.del_channel(room) == len(model[room])
                    model[room].clear()
                    await node.converged(timeout=WAIT_S)
            mine = {(m.node, m.id): m.meta for m in fresh(node, room) if m.node == node.id}
            assert mine == {k: meta for k, meta in model[room].items() if k[0] == node.id}
        for node in both:
            await node.converged(timeout=WAIT_S)
            for room in rooms:
                assert {(m.node, m.id): m.meta for m in fresh(node, room)} == model[room]
                assert list(node.members(room)) == sorted(
                    node.members(room), key=lambda m: (m.node, m.id)
                )
