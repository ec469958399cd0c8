"""Message age and expiry, with a clock and an outbox that the test controls."""

import pickle
from collections.abc import Callable
from time import monotonic
from unittest.mock import patch

import pytest

from crdtpubsub import Node
from crdtpubsub._runtime.clients import message as message_module
from tests.integrations.gaps import signal_gap
from tests.runtime.helpers import hold
from tests.support.coroutines import async_test
from tests.support.faults import io_thread_busy
from tests.support.internals import core_of, engine_of, mailbox_of
from tests.support.nodes import WAIT_S, message, nodes, until

pytestmark = pytest.mark.net

HOUR_S = 3600.0


WAITED_S = 0.05


@pytest.fixture
def later(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Provide a function that ages all queued messages by some seconds."""

    def pass_by(seconds: float) -> None:
        monkeypatch.setattr(message_module, "monotonic", lambda: monotonic() + seconds)

    return pass_by


async def met(*made: Node) -> None:
    """Wait until the nodes are linked to each other."""
    await until(lambda: all(engine_of(a).link_of(b.id) for a in made for b in made if a is not b))


@pytest.mark.parametrize("remote", [False, True])
def test_age_increases_in_the_queue(later: Callable[[float], None], remote: bool) -> None:
    @async_test
    async def run() -> None:
        async with nodes(2) as (here, there):
            room = await here.subscribe("room")
            await there.wait_for("room", timeout=WAIT_S)
            publisher = there if remote else here
            for data in range(3):  # some alone, some in a row
                await publisher.publish("room", data)
            await publisher.publish("room", "with", headers={"a": "header"})
            got = [await room.get(timeout=WAIT_S) for _ in range(4)]
            assert all(0 <= item.age_s < WAIT_S for item in got)
            later(HOUR_S)
            assert all(HOUR_S <= item.age_s < HOUR_S + WAIT_S for item in got)
            assert pickle.loads(pickle.dumps(got[0])).age_s < WAIT_S

    run()


@async_test
async def test_time_in_the_outbox_of_the_publisher_counts() -> None:
    async with nodes(2) as (here, there):
        room = await here.subscribe("room")
        await there.wait_for("room", timeout=WAIT_S)
        await met(here, there)
        hold(there, here, held=True)
        await there.publish("room", "old")
        await there.publish("room", "old, too", headers={"a": "header"})
        await until(lambda: core_of(there).sender.open_batch is None)  # now they are in the outbox
        began = monotonic() + 0.001  # ages travel in whole milliseconds
        await until(lambda: monotonic() > began + WAITED_S)
        await there.publish("room", "new", headers={"a": "header"})
        hold(there, here, held=False)
        got, now = [await room.get(timeout=WAIT_S) for _ in "123"], monotonic()
        with patch.object(message_module, "monotonic", return_value=now):
            ages = {item.data: item.age_s for item in got}
        assert WAITED_S <= ages["old, too"] <= ages["old"] + 0.02
        assert ages["new"] < ages["old"] - WAITED_S / 2


@async_test
async def test_expired_messages_are_not_sent() -> None:
    async with nodes(2) as (here, there):
        room = await here.subscribe("room")
        [member] = await there.wait_for("room", timeout=WAIT_S)
        hold(there, here, held=True)
        await there.publish("room", "old", max_age_s=0.01)
        await there.send(member, "old", max_age_s=0.01)
        await until(lambda: core_of(there).sender.open_batch is None)  # a batch expires as a whole
        await there.publish("room", "old", max_age_s=0.01)
        await there.publish("room", "kept", max_age_s=HOUR_S)
        began = monotonic()
        await until(lambda: monotonic() > began + WAITED_S)
        hold(there, here, held=False)
        await there.publish("room", "last")
        assert [(await room.get(timeout=WAIT_S)).data for _ in range(2)] == ["kept", "last"]
        await there.flush(timeout=WAIT_S)
        counters = there.stats().counters
        assert counters["expired"] >= 2
        assert counters["expired"] + here.stats().counters["expired"] == 3
        assert counters["publications_unsent"] == 0, "this is no loss"


@pytest.mark.parametrize("remote", [False, True])
def test_message_with_a_limit_expires_in_the_queue(
    later: Callable[[float], None], remote: bool
) -> None:
    @async_test
    async def run() -> None:
        async with nodes(2) as (here, there):
            client, worker = here.client(), here.client()
            await client.join("room")
            await worker.join("room", queue="workers")
            [member, _] = sorted(
                await there.wait_for("room", 2, timeout=WAIT_S), key=lambda m: m.id != client.id
            )
            await met(here, there)
            publisher = there if remote else here
            await publisher.publish("room", 1, max_age_s=60)
            await publisher.publish("room", 2)
            await publisher.publish("room", 3, max_age_s=60, confirm=WAIT_S)
            await publisher.send(member, 4, max_age_s=60)
            await publisher.send(member, 5, max_age_s=2 * HOUR_S, confirm=WAIT_S)
            await until(lambda: (client.pending, worker.pending) == (5, 3))
            later(HOUR_S)
            assert [(await message(client)).data for _ in range(2)] == [2, 5]
            assert [item.data for item in await worker.get_many()] == [2]  # type: ignore[union-attr]
            assert (client.pending, client.dropped, worker.dropped) == (0, 3, 2)

    run()


@async_test
async def test_reader_with_max_age_skips_expired_messages(
    later: Callable[[float], None],
) -> None:
    async with nodes(1) as (node,):
        young = await node.subscribe("room", max_age_s=60)
        other = await node.subscribe("room")
        for data in range(3):
            await node.publish("room", data)
        later(HOUR_S)
        with pytest.raises(TimeoutError):
            await young.get(timeout=0)
        await node.publish("room", "new")
        await node.del_channel("room")
        assert (await young.get(timeout=WAIT_S)).data == "new"
        assert [item.data async for item in young] == []
        assert [item.channel for item in young.exits] == ["room"], "an exit is never too old"
        assert young.client.dropped == 3
        assert node.stats().counters["expired"] == 3
        assert [item.data for item in await other.get_many()] == [0, 1, 2, "new"]


@pytest.mark.parametrize("confirm", [None, WAIT_S])
def test_expired_messages_leave_room_in_a_full_queue(
    later: Callable[[float], None], confirm: float | None
) -> None:
    @async_test
    async def run() -> None:
        async with nodes(1) as (node,):
            client = node.client(max_pending=3, overflow="drop_newest", max_age_s=60)
            await client.join("room")
            for data in range(4):
                await node.publish("room", data, confirm=confirm)
            assert (client.pending, client.dropped) == (3, confirm is None)
            later(HOUR_S)
            await node.publish("room", "new", confirm=confirm)
            assert (await message(client)).data == "new"
            assert (client.pending, client.dropped) == (0, 3 + (confirm is None))

    run()


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("overflow", ["drop_oldest", "drop_newest", "close"])
@pytest.mark.parametrize("ahead", ["exit", "gap"])
@async_test
async def test_messages_expire_behind_an_exit_or_a_gap(later, ahead, overflow, remote):
    async with nodes(2) as (here, there):
        gaps = []
        options = {"max_pending": 3, "overflow": overflow, "max_age_s": 60}
        client = here.client(on_gap=lambda: gaps.append(1), **options)
        await client.join("other")
        await client.join("room", wait="all")
        if ahead == "exit":
            await here.del_channel("other")
        else:
            signal_gap(here)
        publisher = there if remote else here
        with io_thread_busy(publisher):  # so that they arrive as one batch
            for data in range(3):
                await publisher.publish("room", data)
        await until(lambda: client.pending == 3 + (ahead == "exit"))
        later(HOUR_S)
        assert (await publisher.publish("room", "new", confirm=WAIT_S)).complete
        *exits, last = await client.get_many(timeout=WAIT_S)
        assert (last.data, client.dropped, client.closed) == ("new", 3, False)
        assert (len(exits), len(gaps)) == ((1, 0) if ahead == "exit" else (0, 1))


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("limits", ["sss", "sLs", "LssN", "NsNssLs"])
@async_test
async def test_pending_counts_only_what_a_reader_gets(
    later: Callable[[float], None], remote: bool, limits: str
) -> None:
    """Each letter is a message with a short limit, a long one, or none."""
    max_ages = {"s": HOUR_S, "L": 3 * HOUR_S, "N": None}
    async with nodes(2) as (here, there), here.subscribe("room") as room:
        publisher = there if remote else here
        for number, limit in enumerate(limits):
            await publisher.publish("room", number, max_age_s=max_ages[limit])
        await until(lambda: len(mailbox_of(room.client)) == len(limits))
        later(2 * HOUR_S)
        fresh = [number for number, limit in enumerate(limits) if limit != "s"]
        assert room.client.pending == room.client.pending_bytes == len(fresh)  # a byte each
        assert room.client.dropped == here.stats().counters["expired"] == limits.count("s")
        assert [(await room.get(timeout=0)).data for _ in fresh] == fresh
        assert (room.client.pending, room.client.pending_bytes) == (0, 0)


@async_test
async def test_pending_omits_messages_beyond_the_limit_of_the_reader(
    later: Callable[[float], None],
) -> None:
    async with nodes(1) as (node,), node.subscribe("room", max_age_s=HOUR_S) as room:
        await node.publish("room", 1)
        assert room.client.pending == 1
        later(2 * HOUR_S)
        assert room.client.pending == 0
