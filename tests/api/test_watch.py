"""`Node.watch` reports every change once and atomically, to fast and slow readers."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import AsyncIterator
from functools import partial

import pytest

from crdtpubsub import (
    Cause,
    Change,
    ClosedError,
    ConfigError,
    InvalidNameError,
    Member,
    Node,
    SlowWatcher,
    Snapshot,
    SyncNode,
    Watch,
)
from crdtpubsub.runtime.watch_feeds import CHANGES_MAX
from tests.api.helpers import WAIT_S, hide, joined, nodes, until
from tests.coroutines import async_test
from tests.internals import core_of, reader_of, runtime_of

Mirror = dict[tuple[str, str, str], object]


async def read(watch: Watch) -> Snapshot | Change:
    async with asyncio.timeout(WAIT_S):
        return await anext(watch)


async def change(watch: Watch) -> Change:
    item = await read(watch)
    assert isinstance(item, Change), item
    return item


def key(member: Member) -> tuple[str, str, str]:
    return member.channel, member.node, member.id


def replay(mirror: Mirror, item: Snapshot | Change) -> None:
    """Apply watch events, and fail on a duplicate join or an unmatched leave."""
    if isinstance(item, Snapshot):
        mirror.clear()
        mirror.update({key(m): m.meta for m in item.members})
        return
    for member in item.left:
        del mirror[key(member)]
    for member in item.joined:
        assert key(member) not in mirror
        mirror[key(member)] = member.meta
    for member in item.updated:
        assert key(member) in mirror
        mirror[key(member)] = member.meta


def ids(members: tuple[Member, ...]) -> list[str]:
    return [member.id for member in members]


@async_test
async def test_watch_starts_with_a_snapshot_and_continues_with_changes() -> None:
    async with nodes(2) as [here, there]:
        ann = here.client("ann")
        await ann.join("room", meta={"mood": "new"})
        await there.wait_for("room", 1, timeout=WAIT_S)
        watch = there.watch("room")
        first = await read(watch)
        assert isinstance(first, Snapshot)
        assert ids(first.members) == ["ann"]
        assert first.members == there.members("room")

        await here.client("bob").join("room")
        await here.client("bob2").join("elsewhere")
        came = await change(watch)
        assert (ids(came.joined), came.left, came.updated) == (["bob"], (), ())
        assert came.cause is Cause.OP
        assert f"{came.cause}" == "op"

        await ann.update("room", meta={"mood": "old"})
        other = await change(watch)
        assert (other.joined, other.left) == ((), ())
        assert [m.meta for m in other.updated] == [{"mood": "old"}]

        await ann.leave("room")
        gone = await change(watch)
        assert (ids(gone.left), gone.joined, gone.cause) == (["ann"], (), "op")
        assert not gone.left[0].down


@async_test
async def test_closed_node_has_left_and_a_lost_one_is_down() -> None:
    """Both the change and `members` tell the two apart."""
    async with nodes(2) as [here, there]:
        for client in ("bob", "ann"):
            await there.client(client).join("room")
        await here.wait_for("room", 2, timeout=WAIT_S)
        watch = here.watch("room")
        await read(watch)
        hide(here, there)
        hidden = await change(watch)
        assert (ids(hidden.left), hidden.cause) == (["ann", "bob"], "node_down")
        assert all(member.down for member in hidden.left)
        back = await change(watch)
        assert (ids(back.joined), back.cause) == (["ann", "bob"], "node_up")
        assert not any(member.down for member in here.members("room", include_down=True))
        await there.close()
        left = await change(watch)
        assert (ids(left.left), left.cause) == (["ann", "bob"], "op")
        assert not any(member.down for member in left.left)
        assert here.members("room", include_down=True) == ()


@async_test
async def test_by_prefix_everything_and_nothing_of_declarations() -> None:
    async with nodes(1) as [node]:
        await node.add_channel("a.declared")
        some, every = node.watch(prefix="a."), node.watch()
        for watch in (some, every):
            assert await read(watch) == Snapshot(())
        await node.add_channel("a.later")
        ann = node.client("ann")
        for channel in ("b", "a.1", "a.2"):
            await ann.join(channel)
        assert [(await change(some)).joined[0].channel for _ in range(2)] == ["a.1", "a.2"]
        assert [(await change(every)).joined[0].channel for _ in range(3)] == ["b", "a.1", "a.2"]
        again = await read(node.watch(prefix="a."))
        assert isinstance(again, Snapshot)
        assert [m.channel for m in again.members] == ["a.1", "a.2"]
        with pytest.raises(ConfigError, match="cannot be combined"):
            node.watch("a", prefix="a")
        with pytest.raises(InvalidNameError):
            node.watch("\x00")


@async_test
async def test_slow_watch_restarts_with_a_snapshot_and_is_reported() -> None:
    async with nodes(1) as [node]:
        events, watch, ann = node.events(), node.watch("room"), node.client("ann")
        assert await read(watch) == Snapshot(())
        for _ in range(CHANGES_MAX // 2 + 50):
            await ann.join("room")
            await ann.leave("room")
        await ann.join("room")
        # A lagging reader gets no more events, so one whose loop was closed costs nothing.
        assert len(core_of(node).watchers) == 0
        assert not core_of(node).watchers.any
        fresh = await read(watch)
        assert isinstance(fresh, Snapshot)
        assert ids(fresh.members) == ["ann"]
        assert node.stats().counters["watch_resyncs"] == 1
        async with asyncio.timeout(WAIT_S):
            assert await anext(events) == SlowWatcher("room", CHANGES_MAX + 1)
        await ann.leave("room")
        assert ids((await change(watch)).left) == ["ann"]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The time that watches see."""
    now = [1000.0]
    monkeypatch.setattr("crdtpubsub.api.watch.monotonic", lambda: now[0])
    return now


@async_test
async def test_changes_within_an_interval_are_merged(clock: list[float]) -> None:
    async with nodes(1) as [node]:
        clients = {name: node.client(name) for name in ("away", "back", "new", "old", "short")}
        for name in ("away", "back", "old"):
            await clients[name].join("room", meta=0)
        watch = node.watch("room", interval=60)
        assert ids((await read(watch)).members) == ["away", "back", "old"]

        await clients["away"].leave("room")
        await clients["back"].leave("room")
        await clients["back"].join("room", meta=1)
        await clients["new"].join("room")
        await clients["new"].update("room", meta=1)
        await clients["old"].update("room", meta=1)
        await clients["short"].join("room")
        await clients["short"].leave("room")
        waiting = asyncio.ensure_future(change(watch))
        await until(lambda: len(reader_of(watch).feed.bell))
        clock[0] += 59
        await clients["old"].update("room", meta=2)  # it rings, and nobody is woken
        assert not reader_of(watch).ready
        clock[0] += 1
        await clients["old"].update("room", meta=3)
        merged = await waiting
        assert (ids(merged.joined), ids(merged.left)) == (["new"], ["away"])
        assert {m.id: m.meta for m in merged.updated} == {"back": 1, "old": 3}
        assert [m.meta for m in merged.joined] == [1]

        await clients["short"].join("room")
        await clients["short"].leave("room")
        clock[0] += 60
        while reader_of(watch).ready:
            assert reader_of(watch).advance() is None  # nothing is different


@async_test
async def test_merged_changes_have_one_cause_each(clock: list[float]) -> None:
    async with nodes(2) as [here, there]:
        watch = here.watch("room", interval=60)
        await read(watch)
        for client in ("ann", "bob"):
            await there.client(client).join("room")
        await here.wait_for("room", 2, timeout=WAIT_S)
        hide(here, there)
        clock[0] += 60
        came, hidden = await change(watch), await change(watch)
        assert (sorted(ids(came.joined)), came.cause) == (["ann", "bob"], "op")
        assert (sorted(ids(hidden.left)), hidden.cause) == (["ann", "bob"], "node_down")


@async_test
async def test_closing_a_watch_ends_its_interval(clock: list[float]) -> None:
    async with nodes(1) as [node]:
        watch = node.watch("room", interval=60)
        await read(watch)
        await node.client().join("room")
        waiting = asyncio.ensure_future(anext(watch))
        await until(lambda: len(reader_of(watch).feed.bell))
        watch.close()
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(waiting, WAIT_S)
        for interval in (-1, float("nan"), float("inf"), True, "1"):
            with pytest.raises(ConfigError, match="interval must be a number of seconds"):
                node.watch("room", interval=interval)  # type: ignore[arg-type]


def test_a_thread_reads_merged_changes() -> None:
    with SyncNode() as node:
        watch = node.watch("room", interval=0.02)
        assert next(watch) == Snapshot(())
        joined: list[str] = []
        for n in range(50):
            node.client(f"{n}").join("room")
        while len(joined) < 50:
            item = next(watch)
            assert isinstance(item, Change)
            joined += ids(item.joined)
        assert joined == [f"{n}" for n in range(50)]


@async_test
async def test_many_changes_wait_for_an_interval(clock: list[float]) -> None:
    async with nodes(1) as [node]:
        watch = node.watch("room", interval=60)
        await read(watch)
        for _ in range(CHANGES_MAX + 1):
            await node.client().join("room")
        clock[0] += 60
        assert len((await change(watch)).joined) == CHANGES_MAX + 1


@async_test
async def test_closed_and_collected_watches_cost_nothing() -> None:
    async with nodes(1) as [node]:
        watchers = core_of(node).watchers
        kept, dropped, closed = node.watch("room"), node.watch("room"), node.watch()
        for watch in (kept, dropped, closed):
            await read(watch)
        assert len(watchers) == 3
        closed.close()
        assert len(watchers) == 2
        with pytest.raises(StopAsyncIteration):
            await anext(closed)
        del dropped, watch
        gc.collect()
        ann = node.client("ann")
        await ann.join("room")
        assert len(watchers) == 1
        del kept
        gc.collect()
        await ann.leave("room")
        assert len(watchers) == 0
        assert not watchers.any


@async_test
async def test_watch_starts_and_ends_with_its_node() -> None:
    node = Node()
    early = node.watch("room")
    with pytest.raises(ClosedError):
        await anext(early)
    async with node:
        assert await read(early) == Snapshot(())
        await node.client("ann").join("room")
        waiting = asyncio.ensure_future(anext(node.watch("nobody")))
        assert isinstance(await waiting, Snapshot)
        reads = [item async for item in _until_closed(early, node)]
    assert [ids(item.joined) for item in reads if isinstance(item, Change)] == [["ann"]]
    assert [item async for item in node.watch("room")] == []


async def _until_closed(watch: Watch, node: Node) -> AsyncIterator[Snapshot | Change]:
    async for item in watch:
        yield item
        asyncio.get_running_loop().call_soon(runtime_of(node).stop)


@async_test
async def test_a_cancelled_reader_loses_nothing_and_any_loop_may_go_on() -> None:
    async with nodes(1) as [node]:
        watch = node.watch()
        assert await read(watch) == Snapshot(())
        for _ in range(20):
            reader = asyncio.ensure_future(anext(watch))
            await asyncio.sleep(0)
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)
        await node.client("ann").join("room")
        item = await asyncio.to_thread(lambda: asyncio.run(read(watch)))
        assert isinstance(item, Change)
        assert ids(item.joined) == ["ann"]


@async_test
async def test_watch_equals_members_during_churn_from_several_threads() -> None:
    """Two of the three watches begin in the middle."""
    async with nodes(2) as [here, there]:

        def churn(node: Node, name: str) -> None:
            async def run() -> None:
                clients = [node.client(f"{name}{n}") for n in range(4)]
                for n in range(300):
                    client, channel = clients[n % 4], f"room{n % 3}"
                    await client.join(channel, meta=n)
                    if n % 5 == 0:
                        await node.del_channel(channel)
                    if n % 3 == 0:
                        await client.leave(channel)

            asyncio.run(run())

        async def mirror(watch: Watch, into: Mirror) -> None:
            async for item in watch:
                replay(into, item)

        mirrors: list[Mirror] = [{}, {}, {}]
        watches = [there.watch(), there.watch("room1"), there.watch(prefix="room")]
        readers = [asyncio.ensure_future(mirror(watches[0], mirrors[0]))]
        threads = [
            threading.Thread(target=churn, args=(node, name))
            for node, name in ((here, "a"), (here, "b"), (there, "c"))
        ]
        for thread in threads:
            thread.start()
        await asyncio.sleep(0)
        readers += [
            asyncio.ensure_future(mirror(w, m))
            for w, m in zip(watches[1:], mirrors[1:], strict=True)
        ]
        await asyncio.gather(*[asyncio.to_thread(thread.join) for thread in threads])
        await here.converged(timeout=WAIT_S)

        def truth(*channels: str) -> Mirror:
            return {key(m): m.meta for c in channels for m in there.members(c)}

        def agree(held: Mirror, channels: tuple[str, ...]) -> bool:
            return held == truth(*channels)

        every = ("room0", "room1", "room2")
        for held, expected in zip(mirrors, (every, every[1:2], every), strict=True):
            await until(partial(agree, held, expected))
        assert truth(*every)
        for watch in watches:
            watch.close()
        await asyncio.gather(*readers)


async def following(watch: Watch, shown: dict[str, object]) -> None:
    """Apply all that a watch yields to `shown`: client -> metadata."""
    async for item in watch:
        if isinstance(item, Snapshot):
            shown.clear()
            shown.update({m.id: m.meta for m in item.members})
            continue
        for member in item.left:
            shown.pop(member.id, None)
        shown.update({m.id: m.meta for m in (*item.joined, *item.updated)})


# N01 and N02 of delta_crdt_ex
@async_test
async def test_watchers_get_each_change_once() -> None:
    """A join or update that changes nothing is no event, on no node."""
    async with nodes(2) as (one, two):
        ann = one.client("ann")
        watches = [one.watch("room"), two.watch("room"), two.watch()]
        for watch in watches:
            async with asyncio.timeout(WAIT_S):
                assert isinstance(await anext(watch), Snapshot)
        await ann.join("room", meta=1, wait="all", timeout=WAIT_S)
        await ann.join("room", meta=1)  # again the same: no event
        await ann.join("room")
        await ann.update("room", meta=1)
        await ann.update("room", meta=2)
        await one.synced(timeout=WAIT_S)
        await ann.leave("room")
        assert not await ann.leave("room")
        await one.synced(timeout=WAIT_S)
        await joined(one, "the end", "room")
        for watch in watches:
            said: list[tuple[str, str, object]] = []
            while ("joined", "the end", None) not in said:
                item = await change(watch)
                for what in ("joined", "left", "updated"):
                    said += [(what, m.id, m.meta) for m in getattr(item, what)]
            assert said == [
                ("joined", "ann", 1),
                ("updated", "ann", 2),
                ("left", "ann", 2),
                ("joined", "the end", None),
            ]
        assert two.stats().counters.get("watch_resyncs", 0) == 0


# N03 of delta_crdt_ex
@async_test
async def test_existing_members_arrive_in_few_items() -> None:
    async with Node("tcp://127.0.0.1:*") as one:
        for name in ("a", "b", "c"):
            await joined(one, name, "room")
        async with Node(seeds=[one.endpoint]) as two:
            watch, seen, items = two.watch("room"), set[str](), 0
            while len(seen) < 3:
                async with asyncio.timeout(WAIT_S):
                    item = await anext(watch)
                items += 1
                seen |= {
                    m.id for m in (item.members if isinstance(item, Snapshot) else item.joined)
                }
            assert items <= 3  # bundled: at the least, a snapshot is no change for each


# N04 of delta_crdt_ex
@async_test
async def test_replayed_changes_equal_the_listed_members() -> None:
    async with nodes(2) as (one, two):
        shown: dict[str, object] = {}
        task = asyncio.create_task(following(two.watch("room"), shown))
        for n in range(100):
            client = one.client(f"c{n}")
            await client.join("room", meta=n)
            if n % 3 == 0:
                await client.update("room", meta=-n)
            if n % 5 == 0:
                await client.leave("room")
        await until(
            lambda: two.count("room") == 80 and shown == {m.id: m.meta for m in two.members("room")}
        )
        task.cancel()


@async_test
async def test_prefix_of_the_wrong_type_is_refused() -> None:
    """Otherwise the next join raises a `TypeError` in the I/O thread, which closes the node."""
    async with nodes(2) as [here, there]:
        for prefix in (b"room", 5, ["room"], ("room", "hall")):
            with pytest.raises(ConfigError, match="must be a str"):
                await read(here.watch(prefix=prefix))  # type: ignore[arg-type]
        await there.client("ann").join("room")
        assert ids(await here.wait_for("room", timeout=WAIT_S)) == ["ann"]
