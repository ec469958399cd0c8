"""A message ages from its publication on, and no reader gets it after `max_age_s`."""

import asyncio
import pickle
from functools import partial

import pytest

from crdtpubsub import ConfigError, SyncNode
from tests.contract.helpers import data_of
from tests.contract.messages.helpers import read
from tests.support.coroutines import async_test
from tests.support.delivery_faults import advance_message_clock, signal_pause_gap
from tests.support.faults import io_thread_busy
from tests.support.nodes import WAIT_S, joined, message, nodes, until
from tests.support.pairs import pair_of

pytestmark = pytest.mark.net

HOUR_S = 3600

one_or_two_nodes = pytest.mark.parametrize("size", [1, 2], ids=["same node", "other node"])


@pytest.fixture
def later(monkeypatch):
    """Provide a function that ages all queued messages by some seconds."""
    return partial(advance_message_clock, monkeypatch)


@async_test
async def test_age_increases_in_the_queue(setup, later):
    async with setup.scopes(2) as [here, there], await here.subscribe("room") as room:
        for publisher in (here, there):
            for data in range(3):  # some alone, some in a batch
                await publisher.publish("room", data)
            await publisher.publish("room", "with", headers={"a": "header"})
        got = [await message(room) for _ in range(8)]
        assert all(0 <= item.age_s < WAIT_S for item in got)
        later(HOUR_S)
        assert all(HOUR_S <= item.age_s < HOUR_S + WAIT_S for item in got)
        assert pickle.loads(pickle.dumps(got[0])).age_s < WAIT_S


@async_test
async def test_message_with_a_limit_expires_in_the_queue(setup, later):
    async with setup.scopes(2) as [here, there]:
        client, worker = await joined(here, "ann", "room"), here.client()
        (member,) = await there.wait_for("room", timeout=WAIT_S)
        await worker.join("room", queue="workers", wait="all")
        for publisher in (here, there):
            await publisher.publish("room", 1, max_age_s=60)
            await publisher.publish("room", 2)
            await publisher.publish("room", 3, max_age_s=60, confirm=WAIT_S)
            await publisher.send(member, 4, max_age_s=60)
            await publisher.send(member, 5, max_age_s=2 * HOUR_S, confirm=WAIT_S)
        await until(lambda: (client.pending, worker.pending) == (10, 6))
        later(HOUR_S)
        assert await read(client, 4) == [2, 5, 2, 5]
        assert data_of(await worker.get_many()) == [2, 2]
        assert (client.pending, client.dropped, worker.dropped) == (0, 6, 4)


@async_test
async def test_reader_with_max_age_skips_expired_messages(later):
    async with nodes(1) as (node,):
        young = await node.subscribe("room", max_age_s=60)
        polled = await node.subscribe("room", max_age_s=60)
        other = await node.subscribe("room")
        for data in range(3):
            await node.publish("room", data)
        later(HOUR_S)
        with pytest.raises(TimeoutError):
            await young.get(timeout=0)
        assert polled.client.pending == 0
        await node.publish("room", "new")
        await node.del_channel("room")
        assert (await young.get(timeout=WAIT_S)).data == "new"
        assert [item.data async for item in young] == []
        assert [item.channel for item in young.exits] == ["room"], "an exit is never too old"
        assert young.client.dropped == 3
        assert node.stats().counters["expired"] == 6
        assert [item.data for item in await other.get_many()] == [0, 1, 2, "new"]


@pytest.mark.parametrize("confirm", [None, WAIT_S])
@async_test
async def test_expired_messages_leave_room_in_a_full_queue(later, confirm):
    async with nodes(1) as [node]:
        client = node.client(max_pending=3, overflow="drop_newest", max_age_s=60)
        await client.join("room")
        for data in range(4):
            await node.publish("room", data, confirm=confirm)
        overflowed = 0 if confirm else 1  # a refusal is no drop
        assert (client.pending, client.dropped) == (3, overflowed)
        later(HOUR_S)
        await node.publish("room", "new", confirm=confirm)
        assert await read(client, 1) == ["new"]
        assert (client.pending, client.dropped) == (0, 3 + overflowed)


@one_or_two_nodes
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@pytest.mark.parametrize("ahead", ["exit", "gap"])
@async_test
async def test_messages_expire_behind_an_exit_or_a_gap(later, ahead, overflow, size):
    async with nodes(size) as cluster:
        here, publisher = cluster[0], cluster[-1]
        gaps = []
        options = {"max_pending": 3, "overflow": overflow, "max_age_s": 60}
        client = here.client(on_gap=lambda: gaps.append(1), **options)
        await client.join("other")
        await client.join("room", wait="all")
        if ahead == "exit":
            await here.del_channel("other")
        else:
            signal_pause_gap(here)
        with io_thread_busy(publisher):  # so that they arrive as one batch
            for data in range(3):
                await publisher.publish("room", data)
        await until(lambda: client.pending == 3 + (ahead == "exit"))
        later(HOUR_S)
        assert (await publisher.publish("room", "new", confirm=WAIT_S)).complete
        *removals, last = await client.get_many(timeout=WAIT_S)
        assert (last.data, client.dropped, client.closed) == ("new", 3, False)
        assert (len(removals), len(gaps)) == ((1, 0) if ahead == "exit" else (0, 1))


@one_or_two_nodes
@pytest.mark.parametrize("limits", ["sss", "sLs", "LssN", "NsNssLs"])
@async_test
async def test_pending_counts_only_what_a_reader_gets(later, size, limits):
    """Each letter is a message with a short limit, a long one, or none."""
    max_ages = {"s": HOUR_S, "L": 3 * HOUR_S, "N": None}
    async with nodes(size) as cluster, cluster[0].subscribe("room") as room:
        here, publisher = cluster[0], cluster[-1]
        for number, limit in enumerate(limits):
            await publisher.publish("room", number, max_age_s=max_ages[limit])
        await publisher.flush(timeout=WAIT_S)
        later(2 * HOUR_S)
        fresh = [number for number, limit in enumerate(limits) if limit != "s"]
        assert room.client.pending == room.client.pending_bytes == len(fresh)  # a byte each
        assert room.client.dropped == here.stats().counters["expired"] == limits.count("s")
        assert [(await room.get(timeout=0)).data for _ in fresh] == fresh
        assert (room.client.pending, room.client.pending_bytes) == (0, 0)


def test_limits_in_blocking_code():
    with SyncNode() as node, node.subscribe("room", max_age_s=60) as room:
        node.publish("room", 1, max_age_s=60)
        node.send(node.members("room")[0], 2, max_age_s=60)
        assert [room.get(timeout=WAIT_S).data for _ in range(2)] == [1, 2]
        for call in (
            lambda: node.client(max_age_s=0),
            lambda: node.publish("room", 1, max_age_s=-1),
            lambda: node.publish("room", 1, max_age_s=True, confirm=1),
            lambda: node.send(node.members("room")[0], 1, max_age_s=float("nan")),
        ):
            with pytest.raises(ConfigError, match="max_age_s must be a positive number"):
                call()


# ---------------------------------------------------------------- in the send buffer


@async_test
async def test_time_in_the_send_buffer_counts():
    async with pair_of("node") as pair:
        await pair.cut()
        await pair.here.publish("room", "old")
        await pair.here.publish("room", "old too", headers={"a": "header"})
        assert pair.counter("publications_held") == 2  # this closes the batch
        await asyncio.sleep(0.1)  # the messages age
        await pair.here.publish("room", "new", headers={"a": "header"})
        pair.line.mend()
        old, old_too, new = [await message(pair.ann) for _ in range(3)]
        assert new.age_s + 0.05 < min(old.age_s, old_too.age_s)


@pytest.mark.parametrize("one_batch", [False, True])
@async_test
async def test_held_message_that_expires_is_no_gap(one_batch):
    """The publisher drops only whole batches; the receiver drops single messages."""
    async with pair_of("node") as pair:
        await pair.cut()
        with io_thread_busy(pair.here):
            await pair.here.publish("room", "old", max_age_s=0.001)
            await pair.here.send(pair.ann.address, "old", max_age_s=0.001)
            if not one_batch:
                assert pair.counter("publications_held") == 2  # this closes the batch
            await pair.here.publish("room", 1, max_age_s=HOUR_S)
        await asyncio.sleep(0.03)  # the message expires
        pair.line.mend()
        assert await pair.read_until(1) == [1]
        expired = pair.counter("expired"), pair.there.stats().counters["expired"]
        assert expired == ((0, 2) if one_batch else (2, 0))
        assert pair.counter("publications_unsent") == 0, "this is no loss"
