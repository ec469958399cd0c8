"""Confirmed messages to peers that stall, and the tickets that they leave."""

import asyncio
import threading

import pytest

from crdtpubsub import (
    ClosedError,
    NoMembersError,
    Outcome,
    Receipt,
    UnreachableError,
)
from tests.contract.workers import jobs_of
from tests.support.coroutines import async_test
from tests.support.faults import hide, stalled
from tests.support.internals import core_of, open_questions, runtime_of
from tests.support.nodes import PATIENT, WAIT_S, message, nodes, until

pytestmark = pytest.mark.net


@pytest.mark.slow
@async_test
async def test_thousands_of_messages_may_be_unanswered() -> None:
    count = 4200
    async with nodes(2, config=PATIENT) as [a, b]:
        client = b.client("ann")
        await client.join("room")
        await a.wait_for("room", 1, timeout=10)
        assert (await a.publish("room", -1, confirm=10)).members == 1
        async with stalled(b):
            waiting = [asyncio.create_task(a.publish("room", n, confirm=60)) for n in range(count)]
            await until(lambda: open_questions(a) == count)
        receipts = await asyncio.gather(*waiting)
        assert {tuple(receipt.clients.values()) for receipt in receipts} == {(1,)}
        got = [(await message(client)).data for _ in range(count + 1)]
        assert got == list(range(-1, count))
        assert (await a.publish("room", "again", confirm=10)).members == 1
        assert not open_questions(a)


@async_test
async def test_missing_acknowledgement_is_unknown_and_frees_its_ticket() -> None:
    async with nodes(2, config=PATIENT) as [a, b]:
        await b.client("ann").join("room")
        await a.wait_for("room", 1, timeout=10)
        assert (await a.publish("room", 0, confirm=10)).members == 1
        async with stalled(b):
            assert await a.publish("room", 1, confirm=0.05) == Receipt(0, {b.id: Outcome.UNKNOWN})
            task = asyncio.create_task(a.publish("room", 2, confirm=0.2))
            await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await until(lambda: not open_questions(a))
            last = asyncio.create_task(a.publish("room", 3, confirm=60))
            await until(lambda: open_questions(a))
            core_of(a).status.limit_close(0.0)
            await a.close()
            assert (await last).owners == {b.id: Outcome.UNKNOWN}


@async_test
async def test_confirmed_publish_while_the_node_closes_is_refused() -> None:
    """The call finds an open node, but takes the lock after all tickets were settled."""
    async with nodes(2) as [a, b]:
        await b.client("c").join("room")
        await a.wait_for("room", 1, timeout=10)
        status, passed, ended = runtime_of(a).status, threading.Event(), threading.Event()
        check, raised = status.check, []

        def check_and_be_slow() -> None:
            check()
            passed.set()
            assert ended.wait(10)

        def ask() -> None:
            try:
                asyncio.run(asyncio.wait_for(a.publish("room", 1, confirm=1), 5))
            except (ClosedError, TimeoutError) as error:
                raised.append(error)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(status, "check", check_and_be_slow)
            thread = threading.Thread(target=ask)
            thread.start()
            assert await asyncio.to_thread(passed.wait, 10)
            await a.close()
            ended.set()
            await asyncio.to_thread(thread.join)
        assert [type(error) for error in raised] == [ClosedError]
        assert "closed" in str(raised[0])


@async_test
async def test_cancelled_publisher_leaves_no_ticket_behind() -> None:
    async with nodes(2) as (a, b):
        worker = b.client("worker", max_pending=1000)
        await worker.join("jobs", queue="workers")
        await a.wait_for("jobs", 1, timeout=WAIT_S)
        for n in range(40):
            task = asyncio.create_task(a.publish("jobs", n, confirm=WAIT_S))
            for _ in range(n % 4):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
        await until(lambda: not open_questions(a))
        jobs = jobs_of([worker])[b.id, "worker"]
        assert len(jobs) == len(set(jobs))


@async_test
async def test_no_answer_is_not_complete() -> None:
    async with nodes(2, config=PATIENT) as [a, b]:
        await b.client().join("room")
        await a.wait_for("room", 1, timeout=10)
        assert (await a.publish("room", 1, confirm=10)).complete
        async with stalled(b):
            receipt = await a.publish("room", 2, confirm=0.05)
        with pytest.raises(UnreachableError, match="node 'n1': no answer; it may have arrived"):
            receipt.check()


@async_test
async def test_check_raises_without_any_member() -> None:
    async with nodes(2) as [a, b]:
        only = a.client()
        for confirm in (None, 10):
            with pytest.raises(NoMembersError):
                (await a.publish("room", 1, confirm=confirm)).check()
        await only.join("room")
        with pytest.raises(NoMembersError):
            (await a.publish("room", 1, confirm=10, exclude=only)).check()
        await only.leave("room")
        there = b.client()
        await there.join("room")
        [member] = await a.wait_for("room", 1, timeout=10)
        hide(a, b)
        receipt = await a.publish("room", 1, confirm=0.05, exclude=member)
        assert not receipt.complete
