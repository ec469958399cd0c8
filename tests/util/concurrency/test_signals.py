"""Task wake-ups: tasks await the library's own futures, and one loop callback wakes them all."""

import asyncio
import contextvars
from contextlib import suppress
from unittest.mock import patch

import pytest

from crdtpubsub import Node, WouldBlockError
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.signals import Signal, signals_of_this_loop, wait_for_ring
from tests.support.coroutines import async_test
from tests.support.interrupts import interrupted
from tests.support.nodes import WAIT_S, until


class Sleepers:
    """Tasks that each wait for their own wake-up."""

    def __init__(self, count):
        self.bells = [Bell() for _ in range(count)]
        self.woken = []
        self.tasks = [asyncio.create_task(self._sleep(n)) for n in range(count)]

    async def all_waiting(self):
        await until(lambda: all(map(len, self.bells)))

    async def _sleep(self, number):
        await wait_for_ring(self.bells[number], lambda: False)
        self.woken.append(number)


def callback_of(*rings):
    """Return the one callback that these calls would add to the running loop."""
    with patch.object(asyncio.get_running_loop(), "call_soon") as call_soon:
        for ring in rings:
            ring()
    (call,) = call_soon.call_args_list
    return call.args[0]


@async_test
async def test_one_callback_wakes_all_tasks_once_and_in_order():
    sleepers = Sleepers(100)
    await sleepers.all_waiting()
    wake = callback_of(*2 * [bell.ring for bell in sleepers.bells])
    asyncio.get_running_loop().call_soon(wake)
    await asyncio.wait_for(asyncio.gather(*sleepers.tasks), WAIT_S)
    assert sleepers.woken == list(range(100))


@pytest.mark.parametrize("check_in_loop", [False, True])
@async_test
async def test_interrupt_anywhere_in_a_wake_up_leaves_no_task_asleep(check_in_loop):
    bell, rings, seen = Bell(), [], []

    async def follow():
        with suppress(KeyboardInterrupt):
            while True:
                await wait_for_ring(bell, lambda: seen != rings, check_in_loop=check_in_loop)
                seen[:] = rings

    def wake_by_hand(place, result):
        rings.append(place)
        result.set_result(interrupted(place, callback_of(bell.ring)))

    loop, place, broken = asyncio.get_running_loop(), 1, True
    while broken:
        task, result = asyncio.create_task(follow()), loop.create_future()
        await until(lambda: len(bell))
        loop.call_soon(wake_by_hand, place, result)
        broken = await result or task.done()
        rings.append("later")
        bell.ring()
        await until(lambda task=task: task.done() or seen == rings)
        task.cancel()
        await until(task.done)
        place += 1
    assert place > 5


def test_asyncio_run_cancels_all_tasks_that_still_wait():
    """No loop runs while `asyncio.run` cancels the tasks that `main` left behind."""
    ended = []

    async def sleep(number):
        try:
            await wait_for_ring(Bell(), lambda: False)
        except asyncio.CancelledError:
            ended.append(number)
            raise

    async def main():
        tasks = [asyncio.create_task(sleep(number)) for number in range(3)]
        await asyncio.sleep(0)
        return tasks

    tasks = asyncio.run(main())
    assert sorted(ended) == [0, 1, 2]
    assert all(task.cancelled() for task in tasks)


@async_test
async def test_nested_event_loop_wakes_all_other_tasks():
    """As with `nest_asyncio`: a callback runs the loop again in the middle of the round."""
    woken, errors = list[int](), list[object]()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    waking = signals_of_this_loop()
    signals = [Signal(waking) for _ in range(10)]
    for number, signal in enumerate(signals):
        signal.add_done_callback(lambda _, number=number: woken.append(number))
    signals[0].add_done_callback(lambda _: wake())
    wake = callback_of(*signals)
    asyncio.get_running_loop().call_soon(wake)
    await until(lambda: len(woken) == 10)
    await asyncio.sleep(0)
    assert woken == list(range(10))
    assert not errors


def test_error_without_asyncio_names_sync_node():
    """Under trio, say."""
    starting = Node("tcp://127.0.0.1:*").start()
    with pytest.raises(WouldBlockError, match="SyncNode"):
        starting.send(None)


@async_test
async def test_anyio_waits_until_a_reader_is_blocked():
    anyio = pytest.importorskip("anyio")
    async with Node() as node, node.subscribe("news") as news, asyncio.timeout(WAIT_S):
        reader = asyncio.create_task(news.get())
        await anyio.wait_all_tasks_blocked()
        await node.publish("news", 1)
        assert (await reader).data == 1


@pytest.mark.parametrize("ending", ["ring", "cancel", "ring with a second callback"])
@async_test
async def test_task_without_context_variables_resumes_in_its_own_context(ending):
    """An empty `Context` is falsy. The task must not get a copy of its waker's instead."""
    variable, bell, own = contextvars.ContextVar("variable"), Bell(), contextvars.Context()

    async def sleep():
        with suppress(asyncio.CancelledError):
            await wait_for_ring(bell, lambda: False)
        seen = variable.get(None)
        variable.set("sleeper")
        return seen

    task = asyncio.create_task(sleep(), context=own)
    await until(lambda: bell.wakers)
    variable.set("waker")
    [signal] = bell.wakers
    if ending == "ring with a second callback":
        signal.add_done_callback(lambda _: None)
    if ending == "cancel":
        task.cancel()
    else:
        signal()
    assert await task is None
    assert own[variable] == "sleeper"
