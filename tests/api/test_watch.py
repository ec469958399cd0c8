"""`Node.watch` reports every change once and atomically, to fast and slow readers."""

import asyncio
import threading
from collections.abc import AsyncIterator
from functools import partial

import pytest

from crdtpubsub import (
    Change,
    ClosedError,
    ConfigError,
    InvalidNameError,
    Member,
    Node,
    Snapshot,
    SyncNode,
    Watch,
)
from tests.contract.watching import change, ids, read
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, nodes, until

Mirror = dict[tuple[str, str, str], object]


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


def test_thread_reads_merged_changes() -> None:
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
        asyncio.get_running_loop().call_soon(node.stop)


@async_test
async def test_cancelled_watch_continues_in_another_loop() -> None:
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
            changes: list[tuple[str, str, object]] = []
            while ("joined", "the end", None) not in changes:
                item = await change(watch)
                for what in ("joined", "left", "updated"):
                    changes += [(what, m.id, m.meta) for m in getattr(item, what)]
            assert changes == [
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


@pytest.mark.parametrize("options", [{}, {"interval": 1000}, {"grace_s": 1000}], ids=str)
@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize("node_closes", [False, True])
@async_test
async def test_closed_watch_yields_its_unread_changes(
    options: dict[str, float], sharded: bool, node_closes: bool
) -> None:
    async with Node() as node, asyncio.timeout(WAIT_S):
        scope = node.scope("game", sharded=sharded)
        watch, control = scope.watch("room", **options), scope.watch("room")
        assert await read(watch) == await read(control) == Snapshot(())
        for name in ("ann", "bob", "too late"):
            if name == "too late":
                watch.close()
            await scope.client(name).join("room")
            assert ids((await change(control)).joined) == [name]
        if node_closes:
            await node.close()
        assert [member.id async for item in watch for member in item.joined] == ["ann", "bob"]
