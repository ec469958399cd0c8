"""The jobs of one client: finds out when its readers have finished them.

A job that a read has returned is *running*, and has a *holder*, which decides when it is finished:

    holder                     the job is finished when
    a `for` loop               that loop asks for the next item
    a `handle` call            the handler returns
    `get`, `get_many`, `next`  the client is read again, by any reader
    none, with `auto_ack` off  it is acknowledged; it fails if its message is garbage-collected

Python does not tell an iterator whether a `break` or an exception has ended its loop. So the job of
an ended loop, like that of `get`, is decided by what happens next: the client or its node closes,
with or without an exception; the loop's task ends with one; or the same reader reads again.

Readers take no lock here, except to report. Each change of `running` is one operation on a dict.
"""

import asyncio
import signal
from abc import abstractmethod
from collections.abc import Callable, Container, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from inspect import getargvalues
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary

from crdtpubsub._protocol.delivery.jobs.borrower import REFILL_S, REPORT_S, Borrower
from crdtpubsub._protocol.delivery.jobs.borrower import Desk as BorrowerDesk
from crdtpubsub._protocol.delivery.jobs.job import Ending
from crdtpubsub._protocol.delivery.jobs.table import FAILURES_MAX
from crdtpubsub._runtime.claim import FINISHED, Claim
from crdtpubsub._runtime.clients.job_message import JobMessage
from crdtpubsub._runtime.clients.message import Message
from crdtpubsub._util.concurrency.callers import Caller
from crdtpubsub._util.concurrency.conditions import error_of
from crdtpubsub._util.system import monotonic


class Holder:
    """A loop, or a single read."""

    __slots__ = ("holds_jobs", "job_ids", "reader")

    def __init__(self, reader: Caller | None) -> None:
        self.reader = reader  # the reading task or thread; a loop sets it at its first step
        self.job_ids: Sequence[int] = ()  # its current jobs
        self.holds_jobs = False  # it is a loop that has had one


class Desk(BorrowerDesk):
    """`_runtime/io/mailbox_desk.py` adds the methods that need the queue or the node."""

    def __init__(
        self,
        client: str,
        borrower: Borrower,
        loops: Container[Holder],
        claim: Claim,
        *,
        auto_ack: bool,
        prefetch: int | None = None,
    ) -> None:
        super().__init__(client, prefetch)
        self.auto_ack = auto_ack
        self.until_next_read: list[Holder] = []  # the holders whose jobs the next read finishes
        self._borrower = borrower
        self._loops = loops
        self._claim = claim
        self._finished = borrower.finished
        self._claimed = claim.ids
        self._is_hungry = False  # the last read has found the queue empty
        self._last_loops: dict[Hashable, Holder] = {}  # by reader
        self._messages = WeakValueDictionary[int, JobMessage]()  # by job id; without `auto_ack`
        self._dropped: set[int] = set()  # what the last `fail_dropped` has found

    @abstractmethod
    def on_expired(self, messages: Iterable[Message]) -> None:
        """Report the jobs among the messages that the queue has discarded. Requires the lock."""

    @abstractmethod
    def _run(self, operation: Callable[[], object]) -> None:
        """Call the borrower under the lock, unless the node has begun to close."""

    def on_job_taken(self, message: JobMessage, loop: Holder | None) -> None:
        """A shortcut for `on_taken`, which halves its cost in a loop."""
        if loop is None or not loop.holds_jobs or self._claimed:
            self.on_taken((message,), loop)
            return
        job_id = message.job.id
        loop.job_ids = (job_id,)
        self.running[job_id] = loop
        if self._is_hungry:
            self._on_woken()
        if not self.is_watched:
            self.notify()

    def _on_woken(self) -> None:
        """Count from now, or a reader that was slow to wake up would report its first job alone."""
        self._is_hungry = False
        if self.prefetch and self.demands:  # the report can share a frame with the next credit
            self.refill_at = monotonic() + REFILL_S
        elif not self._borrower.has_many_desks():
            return
        self.report_at = monotonic() + REPORT_S

    def on_taken(self, items: Sequence[object], loop: Holder | None) -> None:
        """Note the result of a read. `loop` is None for a single read."""
        if not items:
            self._is_hungry = True
            # With a prefetch, the room appears only when the reader begins to wait.
            if self.idle_demands or (self.demands and self.prefetch is None):
                self.notify()
            return
        if self._is_hungry:
            self._on_woken()
        ids = [item.job.id for item in items if item.__class__ is JobMessage]
        if not ids:
            return
        if self._claimed:
            jobs = [item.job for item in items if item.__class__ is JobMessage]
            self._claim.note([(job.id, min(job.failures + 1, FAILURES_MAX)) for job in jobs])
        if not self.auto_ack:
            for item in items:
                if item.__class__ is JobMessage:
                    self._messages[item.job.id] = item
        holder = self._holder_for(loop) if self.auto_ack else None
        if holder is not None:
            holder.job_ids = ids
        self.running.update(dict.fromkeys(ids, holder))
        if holder is not None and holder is not loop:
            # Last, because another thread's read may finish it at once.
            self.until_next_read.append(holder)
        if not self.is_watched:
            self.notify()

    def _holder_for(self, loop: Holder | None) -> Holder:
        if loop is None or loop not in self._loops:
            return Holder(Caller())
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

    def finish(self, holder: Holder) -> None:
        running = self.running
        if self._claimed:
            self._claim.note([(x, FINISHED) for x in holder.job_ids if running.get(x) is holder])
        for job_id in holder.job_ids:
            if running.get(job_id) is holder:  # otherwise `ack` or `nack` has ended it
                self._finished.append(job_id)
                running.pop(job_id, None)
        holder.job_ids = ()
        if self.demands and self.prefetch == 0 and self.is_watched and not self.count_unread():
            return  # the next read grants credit, and the report shares that frame
        if not self.is_watched or monotonic() >= self.report_at:
            self.notify()

    def before_read(self) -> None:
        """Finish the jobs of single reads, and that of a loop which this reader has left."""
        for holder in [*self.until_next_read]:
            self.finish(holder)
            with suppress(ValueError):  # another thread was faster
                self.until_next_read.remove(holder)
        if self._last_loops:
            loop = self._last_loops.get(Caller().key)
            if loop is not None and loop.job_ids and loop not in self._loops:
                self.finish(loop)

    def _on_task_done(self, key: Hashable, task: asyncio.Task[Any]) -> None:
        loop = self._last_loops.pop(key, None)
        if loop is None or not loop.job_ids:
            return
        if task.cancelled():
            self.end_held(loop, Ending.STOPPED)
        elif (error := error_of(task)) is not None:
            self.end_held(loop, ending_of(error))
        elif loop not in self._loops:
            self.until_next_read.append(loop)

    def fail_dropped(self) -> int:
        """Fail the jobs that nobody can acknowledge any more, and return their number.

        A job must be found by two calls. A cancelled task also drops its message, and the close
        that usually follows ends that job without a failure.
        """
        dropped = [job_id for job_id in [*self.running] if job_id not in self._messages]
        failed = [job_id for job_id in dropped if job_id in self._dropped]
        self._dropped = set(dropped).difference(failed)
        self.end(failed, Ending.FAILED)
        return len(failed)

    def end_held(self, holder: Holder, ending: Ending) -> None:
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
            self._claim.note([(job_id, FINISHED) for job_id in ids])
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
        for key, loop in [*self._last_loops.items()]:  # the task's callback may not have run yet
            if loop.reader is not None and (task := loop.reader.ended_task()) is not None:
                self._on_task_done(key, task)
        if not self.running or (error is None and _is_in_signal_handler(walk_stack(None))):
            return
        closer = Caller()

        def is_left(holder: Holder | None) -> bool:
            if holder is None:  # it awaits its `ack`
                return ending is not Ending.FINISHED
            assert holder.reader is not None
            cannot_go_on = closer.blocks(holder.reader) or not holder.reader.is_running()
            if holder in self._loops:
                return cannot_go_on and (of_node or ending is not Ending.FINISHED)
            return cannot_go_on or not of_node or holder.holds_jobs

        self.end([x for x, holder in [*self.running.items()] if is_left(holder)], ending)

    def runs_after_pause(self, job_id: int) -> bool:
        return job_id in self.running and self._borrower.has_just_woken()

    def notify(self) -> None:
        self._run(partial(self._borrower.on_read, self))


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
    return any(frame.f_code in codes or _has_interrupted(frame) for frame, _ in frames)


def _has_interrupted(frame: FrameType) -> bool:
    """Recognize a handler that is no longer installed: an argument is the frame below its own."""
    names, varargs, _, values = getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if varargs is not None and isinstance(rest := values.get(varargs), tuple):
        arguments += rest
    return frame.f_back is not None and any(x is frame.f_back for x in arguments)
