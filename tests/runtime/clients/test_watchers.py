"""What a node keeps for its watches, and what they cost its writes."""

import gc
import inspect
from functools import partial
from itertools import count, product

import pytest

from crdtpubsub import ChannelChange
from crdtpubsub._runtime.clients import channel_lists, watchers
from tests.contract.membership.helpers import assert_no_change, begun
from tests.contract.watching import read
from tests.support.coroutines import async_test
from tests.support.internals import core_of, reader_of
from tests.support.interrupts import interrupted
from tests.support.nodes import at_once, nodes
from tests.support.steps import steps

pytestmark = pytest.mark.net


@async_test
async def test_closed_and_collected_watches_cost_nothing():
    async with nodes(1) as [node]:
        watchers = core_of(node).watchers
        kept, dropped, closed = node.watch("room"), node.watch("room"), node.watch()
        await begun(node.watch_channels())
        for watch in (kept, dropped, closed):
            await read(watch)
        closed.close()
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


# ---------------------------------------------------------------- lists of channels


@async_test
async def test_slow_reader_gets_the_net_change_from_a_bounded_log(monkeypatch):
    monkeypatch.setattr(channel_lists, "LOG_MAX", 8)
    async with nodes(1) as (node,):
        client = node.client()
        await client.join("0")
        watch = await begun(node.watch_channels())
        for first, last in [(0, 3), (3, 50)]:  # within the limit, and beyond it
            for number in range(first, last):
                await client.join(str(number + 1))
                await client.leave(str(number))
            versions = [x for x in gc.get_objects() if type(x) is channel_lists.Version]
            assert max(len(version.log) for version in versions) <= 9
            assert await watch.get(timeout=0) == ChannelChange((str(last),), (str(first),))
        await client.leave("50")
        await client.join("50")
        await assert_no_change(watch)
        assert node.stats().counters["watch_resyncs"] == 0


@async_test
async def test_watch_equals_the_list_after_an_interrupted_write():
    async with nodes(1) as (node,):
        client = node.client()
        watch = await begun(node.watch_channels())
        listed = set()
        for point in count():
            joining = client.join(str(point), wait=False)
            was_interrupted = interrupted(point, lambda: at_once(joining))  # noqa: B023
            joining.close()
            await node.add_channel(f"after-{point}")
            listed.update((await watch.get(timeout=0)).added)
            assert listed == set(node.channels())
            if not was_interrupted:
                break
        assert node.stats().counters["recovered"]


WATCHES = {
    "one prefix": lambda node, _: node.watch_channels("room-"),
    "no prefix": lambda node, _: node.watch_channels(),
    "own prefixes": lambda node, number: node.watch_channels(f"room-{number:03}"),
    "own scopes": lambda node, number: node.scope(f"side-{number}").watch_channels(),
}


def is_step_for_watches():
    """The other steps of a write vary with its timers, and with the number of scopes."""
    counted_frame = inspect.currentframe().f_back.f_back
    return counted_frame.f_code.co_filename in (watchers.__file__, channel_lists.__file__)


async def costs_of_keeping_the_list(create_watch, watch_count):
    async with nodes(1, state_dir=None) as (node,):
        rooms = [f"room-000-{number}" for number in range(5)]
        host = node.client()
        guest = node.client()
        await node.join_many([(room, host) for room in rooms])
        watches = [await begun(create_watch(node, number)) for number in range(watch_count)]
        writes = [
            guest.join(rooms[0]),
            guest.leave(rooms[0]),
            guest.join("room-000-hidden", visible=False),
            node.join_many([(room, guest) for room in rooms]),
            node.add_channel(rooms[0]),
            node.add_channel(rooms[1], outlives_node=True),
        ]
        costs = [steps(partial(at_once, write), is_step_for_watches) for write in writes]
        assert not any(reader_of(watch).ready for watch in watches)
        return costs


@pytest.mark.parametrize(("kind", "lookups_max"), [*product(WATCHES, [100]), ("own prefixes", 1)])
@async_test
async def test_write_that_changes_no_list_costs_the_same_beside_many_watches(
    kind, lookups_max, monkeypatch
):
    monkeypatch.setattr(channel_lists, "LOOKUPS_MAX", lookups_max)
    few = await costs_of_keeping_the_list(WATCHES[kind], 1)
    many = await costs_of_keeping_the_list(WATCHES[kind], 50)
    assert all(few)
    assert many == few
