"""`on_gap` runs in the reader, at the place in the stream where messages may be missing."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final

import pytest

from crdtpubsub import ClosedError, ConfigError, Exit, Outcome, SyncNode, WouldBlockError
from crdtpubsub._runtime.clients.mailbox import GAPS_MAX
from tests.support.adapters import KINDS, scopes
from tests.support.coroutines import async_test
from tests.support.faults import hide
from tests.support.gaps import GAP, RELINKING, Log
from tests.support.internals import mailbox_of
from tests.support.interrupts import everywhere
from tests.support.nodes import PATIENT, WAIT_S, in_a_child, message, nodes, until

pytestmark = pytest.mark.net

every_kind = pytest.mark.parametrize("kind", KINDS)


async def by_get(reader: Any, log: Log) -> None:
    while True:
        log.add([await reader.get(timeout=WAIT_S)])


async def by_get_many(reader: Any, log: Log, at_most: int = 1024) -> None:
    while True:
        items = await reader.get_many(at_most)
        assert 0 < len(items) <= at_most
        log.add(items)


async def by_iteration(reader: Any, log: Log) -> None:
    async for item in reader:
        log.add([item])


async def by_handle(reader: Any, log: Log) -> None:
    await reader.handle(log.add)


READS: Final = (by_get, by_get_many, partial(by_get_many, at_most=2), by_iteration, by_handle)


async def read_to_the_end(read: Any, reader: Any, log: Log) -> None:
    try:
        await read(reader, log)
    except ClosedError:
        return


async def publish(scope: Any, *numbers: int) -> None:
    for number in numbers:
        await scope.publish("room", number)
    await scope.node.flush(timeout=WAIT_S)


# ---------------------------------------------------------------- the place in the stream


@every_kind
@async_test
async def test_overflow_is_reported_in_its_place(kind: str) -> None:
    """For each policy and way of reading, with a local and a remote publisher."""
    expected = {
        "drop_oldest": [GAP, 3, GAP, 5, 6, 7],
        "drop_newest": [1, 2, 3, GAP, 6, GAP],
        "close": [1, 2, 3, GAP],
    }
    async with scopes(kind, 2, config=PATIENT) as [here, there]:
        for publisher in (here, there):
            readers = []
            for overflow in expected:
                for read in READS:
                    for as_client in (False, True):
                        log = Log()
                        opening = here.subscribe(
                            "room", max_pending=3, overflow=overflow, on_gap=log.gap
                        )
                        reader = await opening
                        readers.append(
                            (overflow, read, reader.client if as_client else reader, log, reader)
                        )
            await there.wait_for("room", len(readers), timeout=WAIT_S)
            await publish(publisher, 1, 2, 3, 4, 5)
            for _, _, reader, log, _ in readers:
                log.add([await reader.get(timeout=WAIT_S)])
            await publish(publisher, 6, 7)
            for overflow, read, reader, log, subscription in readers:
                await subscription.close()
                await read_to_the_end(read, reader, log)
                assert [x for x in log if not isinstance(x, Exit)] == expected[overflow], read
            await until(lambda: not there.count("room"))


@every_kind
@async_test
async def test_waiting_readers_are_woken_for_a_gap(kind: str) -> None:
    async with scopes(kind, 2, config=RELINKING) as [here, there]:
        logs = [Log() for _ in READS]
        readers = [await there.subscribe("room", on_gap=log.gap) for log in logs]
        await here.wait_for("room", len(READS), timeout=WAIT_S)
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(READS) + 1))
        reading = asyncio.gather(*map(read_to_the_end, READS, readers, logs, strict=True))
        try:
            await publish(here, 1)
            await until(lambda: all(logs) and all(len(mailbox_of(x.client).bell) for x in readers))
            hide(here.node, there.node)
            await until(lambda: all(GAP in log for log in logs))
            await here.wait_for("room", len(READS), timeout=WAIT_S)
            await publish(here, 2)
        finally:
            for reader in readers:
                await reader.close()
            await reading
        assert logs == [[1, GAP, 2]] * len(READS)


@every_kind
@async_test
async def test_gap_of_a_link_lies_between_the_queued_messages(kind: str) -> None:
    async with scopes(kind, 2, config=RELINKING) as [here, there]:
        log = Log()
        async with await there.subscribe("room", on_gap=log.gap) as reader:
            plain = await there.subscribe("room")
            await here.wait_for("room", 2, timeout=WAIT_S)
            await publish(here, 1, 2)
            hide(here.node, there.node)
            await here.wait_for("room", 2, timeout=WAIT_S)
            await publish(here, 3)
            assert (log, reader.client.pending) == ([], 3)
            assert there.node.stats().counters["gaps_signalled"] == 1
            assert [item.data for item in await reader.get_many()] == [1, 2]
            assert log == []
            assert ([item.data for item in await reader.get_many()], log) == ([3], [GAP])
            assert [item.data for item in await plain.get_many()] == [1, 2, 3]
            await plain.close()


@every_kind
@async_test
async def test_gap_is_no_pending_item(kind: str) -> None:
    async with scopes(kind, 1, config=PATIENT) as [here]:
        log = Log()
        client = here.client(max_pending=1, overflow="drop_newest", on_gap=log.gap)
        await client.join("room")
        await publish(here, 1, 2, 3)
        assert (client.pending, client.dropped) == (1, 2)
        assert ((await message(client)).data, client.pending, log) == (1, 0, [])
        with pytest.raises(TimeoutError):
            await client.get(timeout=0)
        assert (client.pending, log) == (0, [GAP])
        await publish(here, 4)
        assert (client.pending, (await message(client)).data, log) == (1, 4, [GAP])


@async_test
async def test_gap_keeps_its_place_among_exits() -> None:
    async with nodes(1, config=PATIENT) as [node]:
        log = Log()
        client = node.client(max_pending=1, overflow="drop_newest", on_gap=log.gap)
        await node.join_many([("room", client), ("hall", client), ("yard", client)])
        await node.del_channel("hall")
        await publish(node, 1, 2)
        await node.del_channel("yard")
        await client.close()
        await by_iteration(client, log)
        assert log == [Exit("hall", "removed"), 1, GAP, Exit("yard", "removed")]


@async_test
async def test_confirmed_publication_that_a_full_queue_refuses_is_a_gap() -> None:
    """A message to one client is none: its sender is told, and no other client has it."""
    async with nodes(2, config=PATIENT) as [here, there]:
        log = Log()
        client = there.client(max_pending=1, on_gap=log.gap)
        await client.join("room", wait="all", timeout=WAIT_S)
        for publisher in (here, there):
            await publish(publisher, 1)
            receipt = await publisher.send(client.address, 2, confirm=WAIT_S)
            assert receipt.owners == {there.id: Outcome.REFUSED_FULL}
            log.add(await client.get_many())
            await publish(publisher, 3)
            assert not (await publisher.publish("room", 4, confirm=WAIT_S)).complete
            log.add(await client.get_many())
            await publish(publisher, 5)
            log.add(await client.get_many())
            assert log == [1, 3, GAP, 5]
            log.clear()


@async_test
async def test_unread_gaps_are_bounded() -> None:
    async with nodes(1, config=PATIENT) as [node]:
        log = Log()
        client = node.client(
            max_pending=9999, max_pending_bytes=50_000, overflow="drop_newest", on_gap=log.gap
        )
        await client.join("room")
        for number in range(count := GAPS_MAX + 10):
            node.publish_nowait("room", number)
            node.publish_nowait("room", bytes(50_000))
        assert (client.pending, client.dropped) == (count, count)
        assert len(mailbox_of(client)._items) <= count + GAPS_MAX
        await client.close()
        await by_iteration(client, log)
        assert log[:4] == [GAP, 0, GAP, 1]  # the first call stands for the gaps without a place
        assert [x for x in log if x != GAP] == [*range(count)]


# ---------------------------------------------------------------- what is no gap


@every_kind
@async_test
async def test_expired_messages_and_peers_that_come_and_go_are_no_gap(kind: str) -> None:
    async with scopes(kind, 3, config=PATIENT) as [here, there, leaving]:
        log = Log()
        client = here.client(max_pending=2, on_gap=log.gap)
        await client.join("room", wait="all", timeout=WAIT_S)
        for publisher in (here, there):
            for _ in range(3):  # the third takes the place of an expired one
                await publisher.publish("room", "old", max_age_s=0.002)
                await publisher.node.flush(timeout=WAIT_S)
                await asyncio.sleep(0.005)
        await leaving.publish("room", 1)
        await leaving.node.close()
        await until(lambda: len(here.node.peers()) == 1)
        await publish(there, 2)
        await client.close()
        await by_iteration(client, log)
        assert log == [1, 2]
        assert here.node.stats().counters["gaps_signalled"] == 0


# ---------------------------------------------------------------- the function


@every_kind
@async_test
async def test_error_of_on_gap_reaches_the_reader_once_and_costs_no_message(kind: str) -> None:
    async with scopes(kind, 1, config=PATIENT) as [here]:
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


@async_test
async def test_error_of_on_gap_ends_a_waiting_handle() -> None:
    async with nodes(2, config=RELINKING) as [here, there]:
        log = Log()
        async with there.subscribe("room", on_gap=lambda: 1 / 0) as reader:
            await here.wait_for("room", timeout=WAIT_S)
            handling = asyncio.create_task(reader.handle(log.add))
            await publish(here, 1)
            await until(lambda: log and len(mailbox_of(reader.client).bell))
            hide(here, there)
            with pytest.raises(ZeroDivisionError):
                await asyncio.wait_for(handling, WAIT_S)


@every_kind
@async_test
async def test_invalid_on_gap_is_rejected_at_once(kind: str) -> None:
    async def coroutine() -> None: ...

    def annotated() -> OnlyForTypeCheckers: ...  # noqa: F821

    async with scopes(kind, 1) as [here]:
        for options, rule in (
            ({"on_gap": "clear"}, "must be a function"),
            ({"on_gap": coroutine}, "not an async function"),
            ({"on_gap": partial(coroutine)}, "not an async function"),
            ({"on_gap": lambda _gap: None}, "must take no arguments"),
            ({"on_gap": print, "max_pending": 0}, "max_pending=0"),
        ):
            with pytest.raises(ConfigError, match=f"on_gap .*{rule}"):
                here.client("ann", **options)
            with pytest.raises(ConfigError, match=r"on_gap|max_pending"):
                await here.subscribe("room", id="ann", **options)
        valid: Any
        for valid in ({}.clear, set().clear, print, dict, threading.Event().set, lambda _=1: None):
            await here.client("ann", on_gap=valid).close()
        await here.client("ann", on_gap=annotated).close()


def test_blocking_on_gap_runs_in_the_reader_and_may_call_the_node() -> None:
    with (
        SyncNode("tcp://127.0.0.1:*", config=PATIENT) as here,
        SyncNode("tcp://127.0.0.1:*", seeds=[here.endpoint], config=PATIENT) as there,
        there.subscribe("reload") as reloads,
    ):
        here.wait_for("reload", timeout=WAIT_S)
        calls = []

        def reload() -> None:
            receipt = here.publish("reload", "all", confirm=WAIT_S)
            calls.append((threading.current_thread(), receipt.complete, reader.client.pending))

        with here.subscribe("room", max_pending=1, on_gap=reload) as reader:
            here.publish("room", 1)
            here.publish("room", 2)
            assert not calls
            assert reader.get(timeout=WAIT_S).data == 2
        assert calls == [(threading.current_thread(), True, 1)]
        assert reloads.get(timeout=WAIT_S).data == "all"


def test_reads_in_a_forked_child_raise_before_they_take_the_lock() -> None:
    """A thread of the parent may have held the lock at the fork."""
    with SyncNode() as node, node.subscribe("room", on_gap=lambda: None) as room:
        node.publish("room", "unread")
        reads = [
            read
            for reader in (room, room.client)
            for read in (
                reader.get,
                reader.get_many,
                partial(reader.handle, print),
                partial(next, iter(reader)),
            )
        ]
        assert in_a_child(reads) == ["ForkedError"] * len(reads)
        assert room.get(timeout=WAIT_S).data == "unread"


def test_two_readers_report_a_gap_once_and_keep_the_order() -> None:
    """The second reader runs at each point of the first one's reads."""

    def read_twice(node: SyncNode, second_at: int) -> int:
        gaps, first, second, place = [], [], [], count()
        client = node.client(max_pending=3, overflow="drop_newest", on_gap=lambda: gaps.append(1))
        for number in range(4):  # 3 is dropped
            node.send(client.address, number)
        assert [item.data for item in client.get_many(2)] == [0, 1]
        for number in (4, 5):
            node.send(client.address, number)
        client.close()

        def read(batches: list[list[int]]) -> None:
            with suppress(ClosedError, WouldBlockError):
                while True:
                    batches.append([item.data for item in client.get_many()])

        places = everywhere(lambda: read(first), lambda: next(place) == second_at and read(second))
        assert [[2], [4, 5]] in (first + second, second + first), second_at
        assert len(gaps) == 1, second_at
        return places

    with SyncNode() as node:
        places = read_twice(node, -1)
        assert places > 10
        for at in range(places):
            read_twice(node, at)
