"""`on_gap` runs in the reader, at the place in the stream where messages may be missing."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import product

import pytest

from crdtpubsub import ClosedError, Exit, Outcome, SyncNode
from tests.contract.messages.helpers import ANY_PORT
from tests.contract.setups import also_on
from tests.support.adapters import create_node
from tests.support.coroutines import async_test
from tests.support.faults import hide
from tests.support.gaps import GAP, Log
from tests.support.nodes import WAIT_S, nodes, until

pytestmark = pytest.mark.net

GAPS_MAX = 1024
"""A queue remembers the places of this many gaps."""

both_apis = pytest.mark.parametrize("kind", ["asyncio", "blocking"])


async def by_get(reader, log):
    while True:
        log.add([await reader.get(timeout=WAIT_S)])


async def by_get_many(reader, log, at_most=1024):
    while True:
        items = await reader.get_many(at_most)
        assert 0 < len(items) <= at_most
        log.add(items)


async def by_iteration(reader, log):
    async for item in reader:
        log.add([item])


async def by_handle(reader, log):
    await reader.handle(log.add)


READS = (by_get, by_get_many, partial(by_get_many, at_most=2), by_iteration, by_handle)


async def read_to_the_end(read, reader, log):
    with suppress(ClosedError):
        await read(reader, log)


async def publish(scope, *numbers):
    for number in numbers:
        await scope.publish("room", number)
    await scope.node.flush(timeout=WAIT_S)


# ---------------------------------------------------------------- the place in the stream


@also_on("blocking")
@async_test
async def test_overflow_is_reported_in_its_place(setup):
    """For each policy and way of reading, with a local and a remote publisher."""
    expected = {
        "drop_oldest": [GAP, 3, GAP, 5, 6, 7],
        "drop_newest": [1, 2, 3, GAP, 6, GAP],
        "close": [1, 2, 3, GAP],
    }
    async with setup.scopes(2) as [here, there]:
        for publisher, as_client in product((here, there), (False, True)):
            cases = []
            for overflow, read in product(expected, READS):
                log = Log()
                reader = await here.subscribe(
                    "room", max_pending=3, overflow=overflow, on_gap=log.gap
                )
                cases.append((overflow, read, reader.client if as_client else reader, log))
            await there.wait_for("room", len(cases), timeout=WAIT_S)
            await publish(publisher, 1, 2, 3, 4, 5)
            for _, _, reader, log in cases:
                log.add([await reader.get(timeout=WAIT_S)])
            await publish(publisher, 6, 7)
            for overflow, read, reader, log in cases:
                await reader.close()
                await read_to_the_end(read, reader, log)
                assert [x for x in log if not isinstance(x, Exit)] == expected[overflow], read
            await until(lambda: not there.count("room"))


@also_on("blocking")
@async_test
async def test_waiting_readers_are_woken_for_a_gap(setup):
    async with setup.scopes(2) as [here, there]:
        logs = [Log() for _ in READS]
        readers = [await there.subscribe("room", on_gap=log.gap) for log in logs]
        await here.wait_for("room", len(READS), timeout=WAIT_S)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(READS) + 1))
        reading = asyncio.gather(*map(read_to_the_end, READS, readers, logs, strict=True))
        try:
            await publish(here, 1)
            await until(lambda: all(logs))
            hide(here.node, there.node)
            await until(lambda: all(GAP in log for log in logs))
            await here.wait_for("room", len(READS), timeout=WAIT_S)
            await publish(here, 2)
        finally:
            for reader in readers:
                await reader.close()
            await reading
        assert logs == [[1, GAP, 2]] * len(READS)


@async_test
async def test_confirmed_publication_that_a_full_queue_refuses_is_a_gap(setup):
    """A message to one client is none: its sender is told, and no other client has it."""
    async with setup.scopes(2) as [here, there]:
        log = Log()
        client = there.client(max_pending=1, on_gap=log.gap)
        await client.join("room", wait="all", timeout=WAIT_S)
        for publisher in (here, there):
            await publish(publisher, 1)
            receipt = await publisher.send(client.address, 2, confirm=WAIT_S)
            assert receipt.owners == {there.node.id: Outcome.REFUSED_FULL}
            log.add(await client.get_many())
            await publish(publisher, 3)
            assert not (await publisher.publish("room", 4, confirm=WAIT_S)).complete
            log.add(await client.get_many())
            await publish(publisher, 5)
            log.add(await client.get_many())
            assert log == [1, 3, GAP, 5]
            log.clear()


@async_test
async def test_unread_gaps_are_bounded():
    async with nodes(1) as [node]:
        log = Log()
        client = node.client(
            max_pending=9999, max_pending_bytes=50_000, overflow="drop_newest", on_gap=log.gap
        )
        await client.join("room")
        for number in range(count := GAPS_MAX + 10):
            node.publish_nowait("room", number)
            node.publish_nowait("room", bytes(50_000))
        assert (client.pending, client.dropped) == (count, count)
        await client.close()
        await by_iteration(client, log)
        assert log[:4] == [GAP, 0, GAP, 1]  # the first call stands for the gaps without a place
        assert log.count(GAP) <= GAPS_MAX + 1
        assert [x for x in log if x != GAP] == [*range(count)]


@async_test
async def test_expired_messages_and_peers_that_come_and_go_are_no_gap(setup):
    async with setup.scopes(3) as [here, there, leaving]:
        log = Log()
        client = here.client(max_pending=2, on_gap=log.gap)
        await client.join("room", wait="all", timeout=WAIT_S)
        for publisher in (here, there):
            for _ in range(3):  # the third takes the place of an expired one
                await publisher.publish("room", "old", max_age_s=0.002)
                await publisher.node.flush(timeout=WAIT_S)
                await asyncio.sleep(0.005)  # the message expires
        await leaving.publish("room", 1)
        await leaving.node.close()
        await until(lambda: len(here.node.peers()) == 1)
        await publish(there, 2)
        await client.close()
        await by_iteration(client, log)
        assert log == [1, 2]
        assert here.node.stats().counters["gaps_signalled"] == 0


# ---------------------------------------------------------------- the function


@both_apis
@async_test
async def test_error_of_on_gap_reaches_the_reader_once_and_costs_no_message(kind):
    async with create_node(kind) as here:
        for overflow, before, behind in (("drop_oldest", [], [2, 3]), ("drop_newest", [1, 2], [])):
            for read in READS:
                log = Log()
                reader = await here.subscribe(
                    "room", max_pending=2, overflow=overflow, on_gap=lambda: 1 / 0
                )
                await publish(here, 1, 2, 3)
                with pytest.raises(ZeroDivisionError):
                    await read(reader, log)
                assert log == before
                await reader.close()
                await read_to_the_end(read, reader, log)
                assert log == before + behind


def test_blocking_on_gap_runs_in_the_reader_and_may_call_the_node():
    calls = []

    def reload():
        receipt = here.publish("reload", "all", confirm=WAIT_S)
        calls.append((threading.current_thread(), receipt.complete, reader.client.pending))

    with (
        SyncNode(ANY_PORT) as here,
        SyncNode(seeds=[here.endpoint]) as there,
        there.subscribe("reload") as reloads,
        here.subscribe("room", max_pending=1, on_gap=reload) as reader,
    ):
        here.wait_for("reload", timeout=WAIT_S)
        here.publish("room", 1)
        here.publish("room", 2)
        assert not calls
        assert reader.get(timeout=WAIT_S).data == 2
        assert calls == [(threading.current_thread(), True, 1)]
        assert reloads.get(timeout=WAIT_S).data == "all"
