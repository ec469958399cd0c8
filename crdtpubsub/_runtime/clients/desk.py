"""The jobs of one client: queues them, and finds out when its readers have finished them.

A job that a read has returned is *running*, and has a *holder*, which decides when it is finished:

    holder                     the job is finished when
    a `for` loop               that loop asks for the next item
    a `handle` call            the handler returns
    `get`, `get_many`, `next`  the client is read again, by any reader
    none, with `auto_ack` off  it is acknowledged

Python does not tell an iterator whether a `break` or an exception has ended its loop. So the job of
an ended loop, like that of `get`, is decided by what happens next: the client or its node closes,
with or without an exception; the loop's task ends with one; or the same reader reads again.

Readers take no lock here, except to report. Each change of `running` is one operation on a dict.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

from crdtpubsub._protocol.delivery.jobs import borrower
from crdtpubsub._protocol.delivery.jobs.job import Ending, Job
from crdtpubsub._protocol.delivery.jobs.table import FAILURES_MAX
from crdtpubsub._protocol.wire.payload import unpack_many
from crdtpubsub._runtime.claim import FINISHED
from crdtpubsub._runtime.clients.job_message import JobMessage, build_job_messages
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.mailbox import MAX_PENDING_BYTES, Mailbox, messages_max
from crdtpubsub._runtime.clients.message import Message, Run
from crdtpubsub._util.concurrency.callers import Caller
from crdtpubsub._util.concurrency.conditions import error_of
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError

if TYPE_CHECKING:
    from crdtpubsub._runtime.core import Core

JOBS_SHARE: Final = 0.75
"""Jobs fill only this much of a queue's default limits, so that other messages still find room."""

_SMALL_BYTES: Final = 8192


class Desk(borrower.Desk):
    def __init__(self, core: Core, mailbox: Mailbox) -> None:
        super().__init__(mailbox.client)
        self.mailbox = mailbox
        self.got: list[ReadLoop] = []  # the holders whose jobs the next read finishes
        self._core = core
        self._borrower = core.dispatcher.jobs.borrower
        self._finished = self._borrower.finished
        self._claimed = core.claim.ids
        self._hook = None if core.codec is None else core.codec.object_hook
        self._is_hungry = False  # the last read has found the queue empty
        self._last_loops: dict[Hashable, ReadLoop] = {}  # by reader
        self._jobs_max = mailbox.max_pending
        self._bytes_max = mailbox.max_pending_bytes
        if mailbox.max_pending == messages_max(mailbox.max_pending_bytes):
            self._jobs_max = int(JOBS_SHARE * self._jobs_max)
        if mailbox.max_pending_bytes == MAX_PENDING_BYTES:
            self._bytes_max = int(JOBS_SHARE * self._bytes_max)

    # ---------------------------------------------------------------- for the node, under its lock

    def put(self, jobs: Sequence[Job], *, goes_first: bool) -> int:
        core = self._core
        mailbox = self.mailbox
        core.fan_out.deliver_batch()
        size_bytes = sum([job.size_bytes for job in jobs])
        if not self._fits(len(jobs), size_bytes):
            mailbox.has_room(size_bytes)  # discards expired messages
            jobs = self._those_that_fit(jobs)
            size_bytes = sum([job.size_bytes for job in jobs])
        if not jobs:
            return 0
        if any(job.max_age_ms for job in jobs):
            core.fan_out.expiring = True
        if core.traffic is not None:
            scope, channel, _ = jobs[0].queue
            core.traffic.count(scope, channel, len(jobs), size_bytes)
        if len(jobs) == 1:
            mailbox.put_jobs(self._build(jobs, prefetch=False)[0], goes_first=goes_first)
        else:
            run = Run.deferred(partial(self._build, jobs), len(jobs), size_bytes)
            mailbox.put_jobs(run, goes_first=goes_first)
        core.fan_out.delivered += len(jobs)
        if mailbox.bell.wakers:
            core.wakeups.to_wake.add(mailbox.bell)
        return len(jobs)

    def _fits(self, count: int, size_bytes: int) -> bool:
        has_places = self.mailbox.queued + count <= self._jobs_max
        return has_places and self.mailbox.queued_bytes + size_bytes <= self._bytes_max

    def _those_that_fit(self, jobs: Sequence[Job]) -> Sequence[Job]:
        size_bytes = 0
        for count, job in enumerate(jobs):
            size_bytes += job.size_bytes
            is_alone = not (count or self.mailbox.queued)  # an empty queue takes any size
            if not (is_alone or self._fits(count + 1, size_bytes)):
                return jobs[:count]
        return jobs

    def _build(self, jobs: Sequence[Job], *, prefetch: bool) -> list[Message]:
        messages = build_job_messages(jobs, self, self._hook)
        are_small = sum([job.size_bytes for job in jobs]) <= len(jobs) * _SMALL_BYTES
        if prefetch and are_small and self._hook is None:
            unpacked = unpack_many([job.payload for job in jobs])
            for message, data in zip(messages, unpacked or (), strict=False):
                message.data = data
        return messages

    def take_back(self, ids: Collection[int]) -> list[int]:
        return self.mailbox.remove_jobs(ids)

    def room(self, size_bytes: int) -> tuple[int, int]:
        """Below half of the limits only, or a slow worker would ask for each job singly."""
        mailbox = self.mailbox
        self._core.fan_out.deliver_batch()
        mailbox.has_room(size_bytes)  # discards expired messages
        room_bytes = self._bytes_max - mailbox.queued_bytes
        if not mailbox.queued:
            room_bytes = max(room_bytes, size_bytes)
        is_low = (
            2 * mailbox.queued <= self._jobs_max and 2 * mailbox.queued_bytes <= self._bytes_max
        )
        if mailbox.closed or size_bytes > room_bytes or not (is_low or mailbox.has_prefetch):
            return 0, 0
        return max(min(mailbox.jobs_wanted(), self._jobs_max) - mailbox.queued, 0), room_bytes

    def is_idle(self) -> bool:
        mailbox = self.mailbox
        readers = max(len(mailbox.bell.wakers), self._is_hungry)
        return not mailbox.closed and not mailbox.has_batch and readers > mailbox.queued

    def on_expired(self, messages: Iterable[Message]) -> None:
        expired = [x for x in messages if isinstance(x, JobMessage)]
        self._finished += [message.job.id for message in expired]
        for message in expired:
            self._core.report("jobs_expired", f"channel {message.channel!r}")
        self._borrower.watch(self)
        self._core.wake_io_thread_for_deferred()

    # ---------------------------------------------------------------- for readers

    def on_job_taken(self, message: JobMessage, loop: ReadLoop | None) -> None:
        """A shortcut for `on_taken`, which halves its cost in a loop."""
        if loop is None or not loop.holds_jobs or self._claimed:
            self.on_taken((message,), loop)
            return
        job_id = message.job.id
        loop.job_ids = (job_id,)
        self.running[job_id] = loop
        self._is_hungry = False
        if not self.is_watched:
            self.notify()

    def on_taken(self, items: Sequence[object], loop: ReadLoop | None) -> None:
        """Note the result of a read. `loop` is None for a single read."""
        self._is_hungry = not items
        if not items:
            if self.demands or self.idle_demands:
                self.notify()
            return
        ids = [item.job.id for item in items if item.__class__ is JobMessage]
        if not ids:
            return
        if self._claimed:
            jobs = [item.job for item in items if item.__class__ is JobMessage]
            self._core.claim.note([(job.id, min(job.failures + 1, FAILURES_MAX)) for job in jobs])
        holder = None if not self.mailbox.auto_ack else self._holder_for(loop)
        if holder is not None:
            holder.job_ids = ids
        self.running.update(dict.fromkeys(ids, holder))
        if holder is not None and holder is not loop:
            self.got.append(holder)  # last, because another thread's read may finish it at once
        if not self.is_watched:
            self.notify()

    def _holder_for(self, loop: ReadLoop | None) -> ReadLoop:
        if loop is None or loop not in self._core.loops:
            holder = ReadLoop(self.mailbox)
            holder.reader = Caller()
            return holder
        if not loop.holds_jobs:
            assert loop.reader is not None
            key = loop.reader.key
            if key not in self._last_loops:
                loop.reader.on_task_done(partial(self._on_task_done, key))
            self._last_loops[key] = loop
            loop.holds_jobs = True
        return loop

    def on_given_back(self, items: Iterable[object]) -> None:
        for item in items:
            if item.__class__ is JobMessage:
                self.running.pop(item.job.id, None)

    def finish(self, holder: ReadLoop) -> None:
        running = self.running
        if self._claimed:
            self._core.claim.note(
                [(x, FINISHED) for x in holder.job_ids if running.get(x) is holder]
            )
        for job_id in holder.job_ids:
            if running.get(job_id) is holder:  # otherwise `ack` or `nack` has ended it
                self._finished.append(job_id)
                running.pop(job_id, None)
        holder.job_ids = ()
        if not self.is_watched or monotonic() >= self.report_at:
            self.notify()

    def before_read(self) -> None:
        """Finish the jobs of single reads, and that of a loop which this reader has left."""
        for holder in [*self.got]:
            self.finish(holder)
            with suppress(ValueError):  # another thread was faster
                self.got.remove(holder)
        if self._last_loops:
            loop = self._last_loops.get(Caller().key)
            if loop is not None and loop.job_ids and loop not in self._core.loops:
                self.finish(loop)

    def _on_task_done(self, key: Hashable, task: asyncio.Task[Any]) -> None:
        loop = self._last_loops.pop(key, None)
        if loop is None or not loop.job_ids:
            return
        if task.cancelled():
            self.end_held(loop, Ending.STOPPED)
        elif (error := error_of(task)) is not None:
            self.end_held(loop, ending_of(error))
        elif loop not in self._core.loops:
            self.got.append(loop)

    def end_held(self, holder: ReadLoop, ending: Ending) -> None:
        self.end([x for x in holder.job_ids if self.running.get(x) is holder], ending)
        holder.job_ids = ()

    def end(self, ids: Iterable[int], ending: Ending) -> None:
        """A job leaves `running` last, so that a call which was interrupted can be repeated."""
        ids = [job_id for job_id in ids if job_id in self.running]
        if ending is not Ending.FINISHED:
            if ids:
                self._run(partial(self._give_back, ids, ending))
            return
        if self._claimed:
            self._core.claim.note([(job_id, FINISHED) for job_id in ids])
        self._finished += ids
        self._forget(ids)
        if not self.is_watched or monotonic() >= self.report_at:
            self.notify()

    def _give_back(self, ids: list[int], ending: Ending) -> None:
        self._borrower.end([job_id for job_id in ids if job_id in self.running], ending)
        self._forget(ids)

    def _forget(self, ids: list[int]) -> None:
        for job_id in ids:
            self.running.pop(job_id, None)

    def on_close(self, error: BaseException | None, *, of_node: bool) -> None:
        """End the jobs that their readers have left behind, as this `error` demands."""
        ending = ending_of(error)
        if not self.running or (error is None and _is_in_signal_handler(walk_stack(None))):
            return
        closer = Caller()
        loops = self._core.loops

        def is_left(holder: ReadLoop | None) -> bool:
            if holder is None:  # it awaits its `ack`
                return ending is not Ending.FINISHED
            assert holder.reader is not None
            cannot_go_on = closer.blocks(holder.reader) or not holder.reader.is_running()
            if holder in loops:
                return cannot_go_on and (of_node or ending is not Ending.FINISHED)
            return cannot_go_on or not of_node or holder.holds_jobs

        self.end([x for x, holder in [*self.running.items()] if is_left(holder)], ending)

    def notify(self) -> None:
        self._run(partial(self._borrower.on_read, self))

    def _run(self, operation: Callable[[], object]) -> None:
        core = self._core

        def run_and_advance() -> None:
            operation()
            core.dispatcher.advance_jobs()

        if core.status.forked or core.dispatcher.jobs.post.is_closing:
            self.is_watched = True
            self.report_at = inf
            return
        with suppress(ClosedError):
            core.transaction(run_and_advance, lambda: None)


def ending_of(error: BaseException | None) -> Ending:
    if error is None:
        return Ending.FINISHED
    if isinstance(error, SystemExit) and not _is_in_signal_handler(walk_tb(error.__traceback__)):
        return Ending.FAILED if error.code else Ending.FINISHED
    return Ending.FAILED if isinstance(error, Exception) else Ending.STOPPED


def _is_in_signal_handler(frames: Iterable[tuple[FrameType, int]]) -> bool:
    """A handler interrupts a job anywhere, so its `close` or `sys.exit(0)` finishes none."""
    handlers = map(signal.getsignal, signal.valid_signals())
    codes = {getattr(getattr(x, "func", x), "__code__", None) for x in handlers if callable(x)}
    return any(frame.f_code in codes for frame, _ in frames)


def uncaught_error() -> BaseException | None:
    """At the exit of the process, return the exception that has ended the program."""
    error: BaseException | None = getattr(sys, "last_value", None)
    return error
