"""The cost of single calls at scale, measured in interpreter steps instead of time."""

import asyncio
import gc
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import pytest

from crdtpubsub import ClosedError, Config, Exit, Message, Node, Watch
from crdtpubsub._protocol.engine.effects import Deliver
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import JOB, Batch
from crdtpubsub._runtime.clients.mailbox import ClientOptions, Mailbox
from crdtpubsub._runtime.operations.clients import Clients
from crdtpubsub._runtime.operations.views import Views
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from tests.support.coroutines import async_test
from tests.support.internals import core_of
from tests.support.nodes import WAIT_S, at_once, nodes, until
from tests.support.steps import steps

pytestmark = pytest.mark.net

FEW: Final = 100
MANY: Final = 400


def held(node: Node, act: Callable[[], object]) -> int:
    """Count the steps that `act` takes while the node's lock is held."""
    return steps(act, core_of(node).lock.mutex._is_owned)  # type: ignore[attr-defined]


@async_test
async def test_large_reads_hold_the_lock_for_constant_time() -> None:
    """Scanning 100,000 members or channels under the lock would hold it for 0.2 s."""
    async with Node() as node:
        ann = node.client("ann")
        reads: dict[str, Callable[[], tuple[object, ...]]] = {
            "members": partial(node.members, "room", include_down=True),
            "channels": node.channels,
            "local_channels": node.local_channels,
            "client.channels": lambda: ann.channels,
        }
        costs = dict.fromkeys(reads, 0)
        for count in (FEW, MANY):
            await node.join_many(("room", node.client()) for _ in range(count))
            await node.join_many((f"room-{n}", ann) for n in range(count))
            for what, read in reads.items():
                assert len(read()) >= count
                before, costs[what] = costs[what], held(node, read)
                assert count == FEW or costs[what] <= before, what


def test_full_queue_does_not_scan_its_exits_for_each_message() -> None:
    """Exits are never dropped, so a client that does not read may have thousands."""
    costs: list[int] = []
    for count in (FEW, MANY):
        mailbox = Mailbox(options=ClientOptions(max_pending=2, overflow="drop_oldest"))
        for n in range(count):
            mailbox.put_exit(Exit(f"room-{n}", "removed"))
        record = [Message("room", bytes([n]), NodeId("a"), {}) for n in range(6)]
        for message in record[:3]:
            mailbox.put(message)
        costs.append(steps(partial(mailbox.put, record[3])))
        assert mailbox.take() == Exit("room-0", "removed")
        mailbox.put(record[4])
        mailbox.put_exit(Exit("hall", "removed"))
        mailbox.put(record[5])
        rest = mailbox.take_many(2 * count)
        assert rest[count - 1 :] == [record[4], Exit("hall", "removed"), record[5]]
    assert costs[1] == costs[0]


@async_test
async def test_join_wakes_only_the_waiters_of_its_channel(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Thousands may wait for other channels."""
    asked: list[str] = []
    count = Views.count

    def counted(views: Views, channel: str) -> int:
        asked.append(channel)
        return count(views, channel)

    monkeypatch.setattr(Views, "count", counted)
    async with nodes(2) as (here, there):
        waiting = [asyncio.create_task(here.wait_for(f"room-{n}", 2)) for n in range(FEW)]
        await until(lambda: len(asked) >= 2 * FEW)
        await asyncio.sleep(0)
        asked.clear()
        for n in range(FEW):
            await here.client().join(f"room-{n}", wait=False)
            await there.client().join(f"room-{n}", wait=False)
        async with asyncio.timeout(WAIT_S):
            assert {len(members) for members in await asyncio.gather(*waiting)} == {2}
        assert len(asked) <= 10 * FEW
        late = asyncio.create_task(here.wait_for("nowhere"))
        await asyncio.sleep(0)
        await here.close()
        with pytest.raises(ClosedError):
            await late


def deliver_job(node: Node, record: Batch) -> None:
    """Deliver a job as if it came from another node."""
    core = core_of(node)
    sender = NodeId("f" * 32)
    segments = core.engine.arrivals.route(record.envelopes, len(record.payloads), sender)
    with core.lock:
        core.receiver.deliver(Deliver(sender, record, segments))


@async_test
async def test_cost_of_a_job_does_not_depend_on_the_group_size() -> None:
    """Neither sender nor receiver may scan the whole group for each message."""
    costs: list[tuple[int, int]] = []
    for count in (FEW, MANY):
        async with Node(cluster=f"of-{count}") as node:  # or it takes up the other's saved jobs
            workers = [node.client(f"{n:03}") for n in range(count)]
            await node.join_many((("jobs", worker) for worker in workers), queue="workers")
            node.publish_nowait("jobs", "first")
            publish = partial(node.publish_nowait, "jobs", 1, exclude=workers[7])
            to = envelope_of(JOB, DEFAULT_SCOPE, "jobs", "050", "workers")
            record = Batch((to,), (b"\x01",), (), (1,), (b"",))
            costs.append((steps(publish), steps(partial(deliver_job, node, record))))
            assert sum(worker.pending for worker in workers) == 3
    assert costs[1][0] < 1.5 * costs[0][0]
    assert costs[1][1] < 1.5 * costs[0][1]


async def turns(task: Awaitable[object]) -> int:
    """Count how often other tasks get to run while `task` runs."""
    doing, taken = asyncio.ensure_future(task), 0
    while not doing.done():
        await asyncio.sleep(0)
        taken += 1
    await doing
    return taken


@async_test
async def test_mass_removals_yield_to_other_tasks() -> None:
    """Mass removals must not run in one loop iteration or under one hold of the lock."""
    async with Node(config=Config(transfer_births=10)) as node:
        clients = [node.client() for _ in range(MANY)]
        await node.join_many(("room", client) for client in clients)
        assert await turns(node.del_channel("room")) >= MANY // 10
        assert not node.count("room")
        assert [client.pending for client in clients] == [1] * MANY
        subscription = node.subscribe(*[f"room-{n}" for n in range(MANY)])
        assert len(node.channels()) == MANY
        assert await turns(subscription.close()) >= MANY // 10 - 1
        assert not node.channels()


@async_test
async def test_client_that_joins_during_del_channel_stays() -> None:
    """The deletion has not seen its membership."""
    async with nodes(2, config=Config(transfer_births=10)) as (here, there):
        mine, theirs = [here.client() for _ in range(FEW)], [there.client() for _ in range(FEW)]
        await here.join_many(("room", client) for client in mine)
        await there.join_many(("room", client) for client in theirs)
        await here.wait_for("room", 2 * FEW, timeout=WAIT_S)
        ending = asyncio.create_task(here.del_channel("room"))
        await until(lambda: here.count("room") < 2 * FEW)
        assert not ending.done()
        late = here.client("late")
        await late.join("room")
        await ending
        assert [member.id for member in here.members("room")] == ["late"]
        await here.converged(timeout=WAIT_S)
        assert there.members("room") == here.members("room")
        assert [client.pending for client in (*mine, *theirs, late)] == [1] * 2 * FEW + [0]


@async_test
async def test_cancelled_client_close_completes() -> None:
    async with Node(config=Config(transfer_births=10)) as node:
        client = node.client("ann")
        await node.join_many((f"room-{n}", client) for n in range(MANY))
        closing = asyncio.create_task(client.close())
        await until(lambda: len(node.channels()) < MANY)
        assert closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        assert not node.channels()
        await node.client("ann").close()


@async_test
async def test_exit_looks_at_no_other_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sorting all other channels for each exit would take seconds for 5,000 exits."""
    sorts: list[str] = []
    channels_of = Clients.channels_of

    def counted(clients: Clients, mailbox: Mailbox) -> tuple[str, ...]:
        sorts.append(mailbox.client)
        return channels_of(clients, mailbox)

    monkeypatch.setattr(Clients, "channels_of", counted)
    async with Node() as node:
        names = [f"room-{n}" for n in range(FEW)]
        async with node.subscribe(*names) as messages:
            for name in names[1:]:
                await node.del_channel(name)
            with pytest.raises(TimeoutError):
                await messages.get(timeout=0)
            assert [gone.channel for gone in messages.exits] == names[1:]
            assert not sorts


@async_test
async def test_local_members_are_found_without_reading_remote_ones() -> None:
    costs: list[int] = []
    async with nodes(2) as (here, there):
        for count in (FEW, MANY):
            mine, theirs = here.client(f"{count}"), (there.client() for _ in range(count))
            await mine.join("room")
            await there.join_many(("room", client) for client in theirs)
            await here.synced(timeout=WAIT_S)
            await there.synced(timeout=WAIT_S)
            for node in (here, there):
                found = node.local_members("room")
                assert found == tuple(m for m in node.members("room") if m.node == node.id)
            costs.append(steps(partial(here.local_members, "room")))
    assert max(costs) < 150


@pytest.mark.parametrize("kind", ["channel", "prefix"])
@async_test
async def test_removing_watchers_takes_linear_time(kind: str) -> None:
    """Searching all watchers for each one would hold the lock for seconds."""
    async with Node() as node:
        client = node.client()

        async def watching(count: int) -> list[Watch]:
            watches = [node.watch(**{kind: "room"}) for _ in range(count)]
            for watch in watches:
                await anext(watch)
            return watches

        def join(channel: str) -> int:
            return steps(lambda: at_once(client.join(channel, wait=False)))

        costs: list[int] = []
        for count in (FEW, MANY):
            watches = await watching(count)
            closed = steps(watches.pop().close)
            assert closed < 1000, "closing one looks at the others"
            watches.clear()
            gc.collect()
            costs.append(join(f"hall-{count}"))
        assert costs[1] < 6 * costs[0]


@async_test
async def test_join_looks_at_no_watcher_of_other_prefixes() -> None:
    async with Node() as node:
        client, costs = node.client(), list[int]()
        watches: list[Watch] = []
        for count in (FEW, MANY):
            watches += [node.watch(prefix=f"user-{count + n}:") for n in range(count)]
            for watch in watches[-count:]:
                await anext(watch)
            joining = client.join(f"room-{count}")
            costs.append(steps(partial(at_once, joining)))
        assert costs[1] < 2 * costs[0]
