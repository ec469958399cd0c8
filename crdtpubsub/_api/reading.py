"""Reads the queue of a client: with a timeout, in an iteration, or with a handler.

The rule: a reader checks `closed` before it takes an item, so it gets every item that was queued
before the close. In the opposite order, another thread could run in between:

    the queue is empty > an item arrives > the client closes > the reader ends without the item

The queue is a *mailbox*, whose `bell` rings when it gets an item or closes. A task waits for that
with `wait_for_ring`. A *blocking call* of `SyncNode` has no event loop, and blocks in `next_ring`.

`loop` is not the event loop, but a `ReadLoop`: the state of one `for` loop or `handle` call.
`Node.drain` waits for these loops, and reads three of their attributes:

    reader    the task or thread that runs the loop
    waiting   true while the loop has no item. It is cleared before `take`, or `drain` could find
              the queue empty and the loop idle while an item passes from one to the other
    request   the current item's request, if that item is one. The next step clears it
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from crdtpubsub._runtime.clients.desk import ending_of
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.message import Exit, Message
from crdtpubsub._runtime.clients.request import RequestMessage
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._runtime.status import Status
from crdtpubsub._util.concurrency import threads as blocking
from crdtpubsub._util.concurrency.callers import Caller
from crdtpubsub._util.concurrency.conditions import next_signal, pause
from crdtpubsub._util.concurrency.signals import has_running_loop, wait_for_ring
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError

YIELD_INTERVAL_S: Final = 0.02
"""An iteration that always finds an item lets its event loop run this often. Otherwise a worker
with a backlog would notice no signal, timeout or cancellation."""


class ReadHooks(NamedTuple):
    """What a subscription adds to a read: a note of the first, and a handler for exits."""

    on_first_read: Callable[[], None]
    on_exit: Callable[[Exit], None]
    give_back: Callable[[list[Message | Exit]], None]
    """Requeues an exit if `on_exit` was interrupted before it had recorded that exit."""


async def wait_and_take[T](
    runtime: Runtime, mailbox: Inbox, take: Callable[[], T | None], timeout: float | None
) -> T:
    """Return the first non-empty result of `take`; raise `TimeoutError` or `ClosedError`."""
    until = None if timeout is None else monotonic() + timeout
    has_waited = False
    while True:
        closed = mailbox.closed
        if taken := take():
            return taken
        if closed:
            raise ClosedError(f"client {mailbox.client!r} is closed, and its queue is empty")
        runtime.status.check_can_wait()
        left_s = None if until is None else until - monotonic()
        has_time = left_s is None or left_s > 0
        has_waited |= has_time
        if has_time and await _wait_as_reader(mailbox, left_s):
            continue
        if taken := take():  # an item may have arrived at the last moment
            return taken
        if not has_waited:
            mailbox.on_polled()
        within_s = round(timeout or 0, 3)  # a subscription passes its remaining time
        raise TimeoutError(f"no message for client {mailbox.client!r} within {within_s:g} s")


async def _wait_as_reader(mailbox: Inbox, timeout_s: float | None) -> bool:
    """Wait for one ring; return False on timeout. With a prefetch, a job is accepted meanwhile."""
    reader = object()
    try:
        mailbox.begin_wait(reader)
        return await next_signal(mailbox.bell, mailbox.ready, timeout_s)
    finally:
        mailbox.end_wait(reader)


async def next_item(
    status: Status, _client: object, hooks: ReadHooks | None, loop: ReadLoop
) -> Any:
    """Return the next item of an iteration.

    `_client` is passed only so that the iterator refers to it. The client of a subscription would
    otherwise be garbage-collected, and so closed.
    """
    mailbox = loop.mailbox
    if (desk := mailbox.desk) is not None:
        if loop.job_ids:
            desk.finish(loop)
        if desk.until_next_read or loop.reader is None:
            desk.before_read()
    if loop.request is not None:
        if not loop.request.replied:  # tested here to save a call for each request
            loop.request.on_reader_moved_on()
        loop.request = None
    if not mailbox.has_read:  # the last reader may have ended
        mailbox.note_reader(Caller.of_read())
    if monotonic() >= loop.yield_at:  # also at the first step
        if loop.reader is None:
            _begin_iteration(loop, hooks)
        # With a prefetch, a job of this node arrives within the wait, which then does not suspend.
        elif (mailbox.ready() or mailbox.has_prefetch) and has_running_loop():
            await pause()  # before the next item is taken, so that a cancellation loses nothing
        loop.yield_at = monotonic() + YIELD_INTERVAL_S
    while True:
        if status.forked:  # tested here to save a call for each message
            status.check_process()
        # Both lines must precede `take`: see the top of this file.
        closed = mailbox.closed
        loop.waiting = False
        item = mailbox.take(loop)
        if item is None:
            loop.waiting = True
            if closed:
                raise StopAsyncIteration
            # A shortcut: these two checks would make each message a tenth slower. So `suspends`
            # remembers that a task runs this loop, and that task checks only before its first wait.
            if not loop.suspends:
                status.check_can_wait()
                loop.suspends = not (mailbox.has_prefetch or blocking.in_blocking_call())
            if loop.suspends:
                await wait_for_ring(mailbox.bell, mailbox.ready)
                loop.yield_at = monotonic() + YIELD_INTERVAL_S
            elif mailbox.has_prefetch:
                await _wait_as_reader(mailbox, None)
            else:
                blocking.next_ring(mailbox.bell, mailbox.ready, None)
        elif hooks is not None and item.__class__ is Exit:
            try:
                hooks.on_exit(item)
            except BaseException:
                hooks.give_back([item])
                raise
        else:
            if item.__class__ is RequestMessage:
                loop.request = item.request
            return item


def _begin_iteration(loop: ReadLoop, hooks: ReadHooks | None) -> None:
    loop.reader = Caller()
    loop.mailbox.note_reader(Caller.of_read())
    if hooks is not None:
        hooks.on_first_read()


async def handle_batches[T](
    runtime: Runtime,
    mailbox: Inbox,
    take: Callable[[ReadLoop], list[T]],
    handler: Callable[[list[T]], object],
) -> None:
    """Pass each result of `take` to `handler`, until the client is closed and its queue empty."""
    loop = ReadLoop(mailbox)
    loop.reader = Caller()
    mailbox.note_reader(loop.reader)
    has_prefetch = mailbox.has_prefetch

    def dispatch() -> bool:
        """Handle one batch; return whether it was the last. The event loop calls this directly."""
        closed = mailbox.closed
        loop.waiting = False
        if has_prefetch:
            mailbox.end_wait(loop)
        if mailbox.desk is not None and (mailbox.desk.until_next_read or not loop.holds_jobs):
            mailbox.desk.before_read()
        if items := take(loop):
            handler(items)
            if mailbox.desk is not None:
                mailbox.desk.finish(loop)
                if not mailbox.ready():
                    mailbox.desk.on_taken((), loop)
            if mailbox.gets_requests:  # spares all other clients the search
                _release_requests(items)
        loop.waiting = True
        if closed and not items:
            return True
        if has_prefetch:
            mailbox.begin_wait(loop)
        if mailbox.ready():
            mailbox.wake()  # rings the bell: the rest is handled after other tasks have run
        return False

    async def dispatch_all() -> None:
        runtime.status.check_process()
        while not dispatch():
            runtime.status.check_process()
            runtime.status.check_can_wait()
            if blocking.in_blocking_call():
                blocking.next_ring(mailbox.bell, mailbox.ready, None)
            else:  # the event loop calls `dispatch` at each ring, until that returns True
                await wait_for_ring(mailbox.bell, dispatch, check_in_loop=True)

    try:
        runtime.loops.add(loop)
        await dispatch_all()
    except BaseException as error:
        if mailbox.desk is not None:
            mailbox.desk.end_held(loop, ending_of(error))
        raise
    finally:
        mailbox.end_wait(loop)
        runtime.loops.discard(loop)


def _release_requests(items: Iterable[object]) -> None:
    for item in items:
        if item.__class__ is RequestMessage and not item.request.replied:
            item.request.on_reader_moved_on()
