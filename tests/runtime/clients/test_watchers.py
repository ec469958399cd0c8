"""The feeds of watches: overflow, merging, collection, and peers that are down."""

import asyncio
import gc

import pytest

from crdtpubsub import Change, ConfigError, SlowWatcher, Snapshot
from crdtpubsub._runtime.clients.watchers import CHANGES_MAX
from tests.contract.watching import change, ids, read
from tests.support.coroutines import async_test
from tests.support.faults import hide
from tests.support.internals import core_of, reader_of
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net


@async_test
async def test_invisible_member_stays_invisible_when_its_node_reconnects() -> None:
    async with nodes(2) as (here, there):
        watch = there.watch("room")
        await anext(watch)
        await here.client().join("room", visible=False)
        ann = here.client("ann")
        await ann.join("room")
        assert isinstance(change := await anext(watch), Change)
        assert [member.id for member in change.joined] == ["ann"]
        hide(there, here)
        assert isinstance(change := await anext(watch), Change)
        assert [member.id for member in change.left] == ["ann"]
        assert isinstance(change := await anext(watch), Change)
        assert [member.id for member in change.joined] == ["ann"]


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
    monkeypatch.setattr("crdtpubsub._api.watch.monotonic", lambda: now[0])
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
        assert (await asyncio.wait_for(waiting, WAIT_S)).joined
        waiting = anext(watch)
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(waiting, WAIT_S)
        for interval in (-1, float("nan"), float("inf"), True, "1"):
            with pytest.raises(ConfigError, match="interval must be a number of seconds"):
                node.watch("room", interval=interval)  # type: ignore[arg-type]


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
