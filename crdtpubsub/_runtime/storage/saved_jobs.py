"""Saves the jobs that a closing node is left with, and takes up those that others have saved.

The rule: a job that was taken up stays on the disk, under this node's `Claim`, until it is finished
or another node has adopted it.

A node takes up the jobs of a group that it publishes to, or in which it knows a worker, which may
run on another host. A *round* writes this node's changes, and then takes up what it can. One is due
after a change, or if a *look* finds that the file has changed. Rounds and looks share one thread,
since even `stat` blocks on a hung network file system. A node without jobs never starts it. Only a
node that starts or closes uses the disk in its I/O thread.

A closing node may be killed while it waits for its peers. So it writes *checkpoints*: its jobs go
to the disk under its claim, as if it had taken them up, and are deleted when a peer adopts them.
"""

import os
import time
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from itertools import filterfalse
from math import inf
from operator import attrgetter
from pathlib import Path
from typing import Final

from crdtpubsub._protocol.delivery.jobs.job import JOB_BYTES, Job
from crdtpubsub._protocol.delivery.jobs.table import describe_queue
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._runtime.clients.job_message import build_job_messages
from crdtpubsub._runtime.clients.unsaved_jobs import UnsavedJobsError
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._runtime.storage.directory import StateDirectory
from crdtpubsub._runtime.storage.given_up_jobs import GivenUpJobs
from crdtpubsub._runtime.storage.job_store import FILE_NAME, Changes, JobStore, existing_stores
from crdtpubsub._runtime.storage.saved_groups import SavedGroups
from crdtpubsub._util.concurrency.native import SimpleQueue, Thread, sleep, thread
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import StorageError

POLL_S: Final = 1.0
BATCH_S: Final = 0.02
"""The pause between two rounds, in which changes collect and other processes get the file."""

LOCKED_MAX_S: Final = 2.0
"""How long a round waits for another process. The last one waits longer if it has jobs to save."""
RECENT_S: Final = 2.0
"""A file that was written this recently may change again without getting a new time."""

INHERIT_S: Final = 3.0
"""When a process is killed, its peers adopt the jobs that it had taken up. For this long, each node
claims only those that it has. If one took up the others too, all of those would run twice."""

CHECKPOINT_S: Final = 1.0
"""The time between two checkpoints. Most closes end before the first, which `SIGTERM` advances."""

SLICE_JOBS: Final = 1000
"""This many jobs are taken up at a time under the node's lock."""

CALLS_MAX: Final = 64
"""The most calls that wait for a round. Further ones are dropped, and their askers time out."""

SHORT_LIFE_S: Final = 10.0
"""Nodes that close together each take another for the last one. So all save the remembered groups,
except those that have had no worker, and have run for less than this: scripts would be slowed."""


class SavedJobs:
    _directory: StateDirectory
    _is_on_one_host: bool

    def __init__(self, core: Core) -> None:
        self.groups = SavedGroups(core)
        self.is_on = False
        self.takes_all = False  # also the jobs of groups without a worker
        self.is_watching = False  # `poll` is needed, even if this node has no jobs
        self._core = core
        self._claim = core.claim
        self._started_at = inf
        self.has_had_worker = False
        self._is_look_queued = False
        self._unsaved: UnsavedJobsError | None = None
        self._checkpoint_at: float | None = None
        # Guarded by the node's lock.
        self._changes = Changes()
        self._given_up = GivenUpJobs()
        self._calls: dict[Hashable, Callable[[], None]] = {}
        self._is_due = False  # a round must begin
        self._is_running = False  # the thread is awake, or is being woken, and will see `_is_due`
        # Only the I/O thread uses these.
        self._thread: Thread | None = None
        self._wakeups: SimpleQueue[None] = SimpleQueue()  # the thread waits for an item
        self._is_look_due = False  # the thread resets it
        self._poll_at = -inf
        self._is_closing = self._is_closed = False
        # What the last round has found.
        self._seen: list[tuple[int, int]] | None = []  # None if the next poll needs a round anyway
        self._left: list[QueueName] = []  # these queues have saved jobs
        self._release_at: dict[str, float] = {}  # by claim
        self._moved: set[Path] = set()  # the files whose content was moved whole once
        self._has_checked_environments = False

    def start(self, directory: StateDirectory, *, is_on_one_host: bool) -> None:
        """Restore the remembered groups, so that they get this node's first jobs."""
        self._directory = directory
        self._is_on_one_host = is_on_one_host
        self.is_on = directory.is_on
        self._started_at = monotonic()
        self.is_watching = self.takes_all
        for store in existing_stores(directory.sources()):
            self.is_watching = True  # the first tick polls
            with suppress(StorageError):  # the first round reports it
                groups = store.groups(LOCKED_MAX_S)
                self._core.mutate(partial(self.groups.on_loaded, groups))

    def stores(self) -> list[JobStore]:
        return existing_stores(self._directory.sources())

    def watch(self) -> None:
        """Poll from now on, because the disk has jobs. Any thread may call this."""
        self.is_watching = True
        self.look_soon()

    def save_before_waiting(self) -> None:
        """Have the close begin with a checkpoint. Any thread may call this."""
        self._checkpoint_at = -inf

    # ---------------------------------------------------------------- under the node's lock

    def on_given_up(self, jobs: Sequence[Job], cause: str) -> None:
        if not self.is_on:
            return
        self._given_up.add([(job.copy(), cause) for job in jobs])
        if count := self._given_up.evict(self._core.config.jobs_bytes_max):
            self._report_evicted(count)
        self._request_round()

    def _report_evicted(self, count: int) -> None:
        self._core.report("given_up_jobs_deleted", "the largest queue groups", count)

    def on_failed(self, jobs: Sequence[Job]) -> None:
        self._changes.failures |= {job.id: job.failures for job in jobs}
        self._request_round()

    def on_removed(self, jobs: Sequence[Job]) -> None:
        ids = [job.id for job in jobs]
        self._claim.ids.difference_update(ids)
        self._changes.removed += ids
        self._request_round()

    def on_worker_joins(self) -> None:
        is_first = not self.has_had_worker
        self.is_watching = self.has_had_worker = True
        if (self._left or is_first) and not self._is_look_queued:
            self.look_soon()

    def call_after_round(self, key: Hashable, call: Callable[[], None]) -> None:
        """Have the thread make a call. It replaces a waiting one with the same key."""
        if len(self._calls) < CALLS_MAX:
            self._calls[key] = call
            self._request_round()

    def _take_calls(self) -> list[Callable[[], None]]:
        calls, self._calls = self._calls, {}
        return [*calls.values()]

    def _request_round(self) -> None:
        self._is_due = True
        if not self._is_running:
            self._is_running = True
            self._core.wakeups.call_soon("state_dir", self._wake_thread)

    def _take_changes(self) -> Changes:
        changes, self._changes = self._changes, Changes()
        changes.to_save += self._given_up.take_all()
        return changes

    def _is_wanted(self, name: QueueName) -> bool:
        core = self._core
        state = core.scopes.get(name.scope)
        if state is None or core.status.draining:
            return False
        if core.engine.cluster.is_observer:  # a command takes up only for its own worker
            return name.group in state.members.grouped(core.engine.me, name.channel).values()
        if self.takes_all or name in core.dispatcher.jobs.table.queues:
            return True
        if core.engine.sharded_state(name.scope) is not None:
            return (name.channel, name.group) in state.group_gossip.groups_with_workers()
        return bool(state.router.workers(name.channel, name.group))

    def _can_pass_on(self, name: QueueName) -> bool:
        """Return whether this node uses a queue, and a peer could adopt its saved jobs."""
        engine = self._core.engine
        jobs = self._core.dispatcher.jobs
        if name not in jobs.table.queues:
            return False
        if any(worker.node != engine.me for worker in jobs.table.queue(name).listed):
            return True
        if self._is_on_one_host:  # the peers will find those jobs on the disk themselves
            return False
        return any(jobs.backups.can_keep(node_id, name.scope) for node_id in engine.cluster.up())

    def _room_bytes(self) -> int:
        return self._core.config.jobs_bytes_max - self._core.dispatcher.jobs.table.adopted_bytes

    def _can_take_more(self) -> bool:
        return self._room_bytes() > 0 and any(map(self._is_wanted, self._left))

    # ---------------------------------------------------------------- the I/O thread

    def look_soon(self) -> None:
        """Poll at once. Any thread may call this."""
        self._is_look_queued = True
        self._core.wakeups.call_soon("state_dir", self._look)

    def poll(self, now: float) -> None:
        if now >= self._poll_at:
            self._poll_at = now + POLL_S
            self._look()

    def _look(self) -> None:
        core = self._core
        self._is_look_queued = False
        is_onlooker = core.engine.cluster.is_observer and not self.has_had_worker
        if not self.is_on or self._is_closing or is_onlooker:
            return
        if self.is_watching or core.dispatcher.jobs.is_in_use or self._thread is not None:
            self._is_look_due = True
            self._wake_thread()
        elif self._finds_work():  # the only look of a node without jobs, at its start
            core.mutate(self._request_round)

    # ---------------------------------------------------------------- looks

    def _look_if_due(self) -> None:
        if self._is_closing or not self._is_look_due:
            return
        self._is_look_due = False
        try:
            if self._finds_work():
                self._is_due = True
        except Exception:  # noqa: BLE001  (the next poll tries again)
            self._log_bug()

    def _finds_work(self) -> bool:
        """Look at the files, and return whether a round is needed."""
        core = self._core
        uses_jobs = self.has_had_worker or core.dispatcher.jobs.is_in_use
        if uses_jobs and not self._has_checked_environments:
            self._has_checked_environments = True
            if others := existing_stores(self._directory.of_other_environments()):
                self._log_other_environments(others)
        has_changed = self._file_versions() != self._seen
        self.is_watching = has_changed or bool(self._left) or self.has_had_worker or self.takes_all
        return has_changed or (bool(self._left) and core.read(self._can_take_more))

    def _file_versions(self) -> list[tuple[int, int]]:
        versions = []
        for directory in self._directory.sources():
            with suppress(OSError):
                status = os.stat(directory / FILE_NAME)  # noqa: PTH116  (this is cheaper)
                versions.append((status.st_mtime_ns, status.st_size))
        return versions

    def _log_other_environments(self, stores: list[JobStore]) -> None:
        environments = self._directory.of_other_environments()
        for store in stores:
            with suppress(StorageError):
                if count := sum([x.saved for x in store.summaries(locked_max_s=0.1)]):
                    self._core.reporter.warn(
                        "jobs_of_other_environment",
                        f"this node has no cluster name, so it ignores the {count} job(s) that the "
                        f"Python environment {environments.get(store.path.parent)} saved in "
                        f"{store.path}; to take them up, set CRDTPUBSUB_CLUSTER=default",
                    )

    # ---------------------------------------------------------------- waking and ending the thread

    def _wake_thread(self) -> None:
        if self._is_closing:
            return
        if self._thread is None:
            created = thread(self._run, f"crdtpubsub-{self._core.status.name}-jobs")
            try:
                created.start()
            except RuntimeError:  # the process is out of threads, or is exiting
                self._seen = None
                self._is_running = False
                return
            self._thread = created
        if self._wakeups.empty():
            self._wakeups.put(None)

    def begin_close(self) -> None:
        """End the thread, and take up jobs for running nodes: a script has not polled yet."""
        core = self._core
        self._end_thread()
        has_jobs = bool(core.dispatcher.jobs.table.queues)
        if not self.is_on or (core.engine.cluster.is_observer and not has_jobs):
            return
        has_other_sources = any(x != self._directory.path for x in self._directory.sources())
        if (has_jobs or has_other_sources) and (self._left or self._file_versions() != self._seen):
            self._try_round(self._can_pass_on)

    def checkpoint_if_due(self) -> None:
        core = self._core
        if self._checkpoint_at is None:
            self._checkpoint_at = monotonic() + CHECKPOINT_S
        if not self.is_on or monotonic() < self._checkpoint_at:
            return
        self._end_thread()
        try:
            if jobs := core.run_locked(self._copy_unsaved):
                self._own_store().save_claimed(_in_order(jobs), self._claim, LOCKED_MAX_S)
                core.mutate(partial(self._on_checkpoint_saved, [job.id for job in jobs]))
            self._write_pending()
        except StorageError:  # `close` tries again, and reports it
            self._checkpoint_at = inf
        else:
            self._checkpoint_at = monotonic() + CHECKPOINT_S

    def _copy_unsaved(self) -> list[Job]:
        self._core.sender.seal()  # the open batch may have jobs
        jobs = self._core.dispatcher.jobs.table.jobs.values()
        return [job.copy() for job in jobs if not job.is_saved]

    def _on_checkpoint_saved(self, ids: list[int]) -> None:
        kept = set(self._mark_saved(ids))
        self._changes.removed += [job_id for job_id in ids if job_id not in kept]

    def _end_thread(self) -> None:
        self._is_closing = True
        if self._thread is not None:
            self._wakeups.put(None)
            self._thread.join()

    def close(self) -> None:
        """Save the jobs that no other node has adopted, and end the claim. Idempotent."""
        core = self._core
        self._end_thread()
        jobs = _in_order(core.run_locked(core.dispatcher.jobs.take_remaining))
        changes = core.mutate(self._take_changes)
        changes.to_save += [(job, "") for job in jobs]
        if not self._is_closed and core.read(self._should_save_groups):
            changes.groups = core.run_locked(self.groups.to_save)
        self._is_closed = True
        try:
            if self.is_on and changes:
                self._write(changes, inf if changes.to_save or changes.removed else LOCKED_MAX_S)
                self._log_saved(jobs)
            elif jobs:
                self._on_unsaved(jobs, "saving is off; set state_dir= or CRDTPUBSUB_STATE_DIR")
        except StorageError as error:
            if unsaved := [*filterfalse(attrgetter("is_saved"), jobs)]:
                self._on_unsaved(unsaved, str(error))
            elif changes.to_save or changes.removed or self._directory.configured_path is not None:
                self._report(error)  # not for the groups alone: many containers have no home
        finally:
            self._claim.end()

    def _should_save_groups(self) -> bool:
        cluster = self._core.engine.cluster
        if cluster.is_observer:
            return False
        is_lasting = self.has_had_worker or monotonic() > self._started_at + SHORT_LIFE_S
        return is_lasting or not any(cluster.up())

    def _log_saved(self, jobs: list[Job]) -> None:
        if not jobs:
            return
        name = self._core.status.name
        text = (
            f"saved {len(jobs)} unfinished job(s) in {self._directory.path / FILE_NAME}, because "
            "no other node could take them; they wait until a node of this host works for their "
            "group or publishes to it, or `crdtpubsub node` runs here"
        )
        if self._is_on_one_host or self.has_had_worker:
            log.info("%s: %s", name, text, extra=log_fields("jobs_saved", name))
        else:  # the workers may run elsewhere, and no further node here
            self._core.reporter.warn("jobs_saved", text)

    def _on_unsaved(self, jobs: list[Job], reason: str) -> None:
        core = self._core
        hook = None if core.codec is None else core.codec.object_hook
        by_queue: dict[QueueName, list[Job]] = {}
        for job in jobs:
            by_queue.setdefault(job.queue, []).append(job)
        self._unsaved = UnsavedJobsError(
            by_group={x[:]: build_job_messages(y, None, hook) for x, y in by_queue.items()},
            reason=reason,
            node_id=core.status.id,
            node_name=core.status.name,
        )
        core.reporter.warn("jobs_unsaved", str(self._unsaved))

    def raise_if_unsaved(self) -> None:
        error, self._unsaved = self._unsaved, None
        if error is not None:
            raise error

    # ---------------------------------------------------------------- rounds

    def _run(self) -> None:
        while not self._is_closing:
            self._wakeups.get()
            self._look_if_due()
            self._run_due_rounds()

    def _run_due_rounds(self) -> None:
        while self._core.mutate(self._begin_round):
            calls = self._core.mutate(self._take_calls)
            try:
                self._try_round(self._is_wanted)
                for call in calls:
                    call()
            except Exception:  # noqa: BLE001  (the next poll tries again)
                self._log_bug()
            if self._is_due:
                sleep(BATCH_S)

    def _log_bug(self) -> None:
        name = self._core.status.name
        text = "%s: could not save or take up jobs"
        log.exception(text, name, extra=log_fields("internal_error", name))

    def _begin_round(self) -> bool:
        self._is_running = self._is_due and not self._is_closing
        self._is_due = False
        return self._is_running

    def _try_round(self, is_wanted: Callable[[QueueName], bool]) -> None:
        self._seen = None
        try:
            self._write_pending()
            self._take_up_all(is_wanted)
        except StorageError as error:
            self._report(error)

    def _report(self, error: StorageError) -> None:
        self._core.report("state_dir_failed", error.path, text=str(error))

    def _write_pending(self) -> None:
        if not (changes := self._core.mutate(self._take_changes)):
            return
        try:
            self._write(changes, LOCKED_MAX_S)
        except StorageError:
            self._core.mutate(partial(self._put_back, changes))
            raise

    def _put_back(self, changes: Changes) -> None:
        self._changes.failures = changes.failures | self._changes.failures
        self._changes.removed += changes.removed
        self._given_up.add([*changes.to_save, *self._given_up.take_all()])

    def _write(self, changes: Changes, locked_max_s: float) -> None:
        bytes_max = self._core.config.jobs_bytes_max
        if count := self._own_store().write(changes, self._claim, bytes_max, locked_max_s):
            self._core.mutate(partial(self._report_evicted, count))

    def _own_store(self) -> JobStore:
        store = JobStore(self._directory.path)
        store.create_directory(self._directory.create)
        return store

    def _take_up_all(self, is_wanted: Callable[[QueueName], bool]) -> None:
        core = self._core
        directory = self._directory
        versions = self._file_versions()
        is_settled = all(abs(time.time() - at_ns / 1e9) > RECENT_S for at_ns, _ in versions)
        left = []
        for store in existing_stores([x for x in directory.sources() if x != directory.path]):
            try:
                contents = store.contents(self._claim, self._may_release, LOCKED_MAX_S)
                is_settled &= not contents.has_other_claims
                left += self._move(store, contents.saved, contents.given_up, is_wanted)
            except StorageError as error:  # it must not block this node's own jobs
                is_settled = False
                self._report(error)
        for store in existing_stores([x for x in directory.sources() if x == directory.path]):
            core.transaction(self._restore_groups, lambda _: None, store.groups(LOCKED_MAX_S))
            contents = store.contents(self._claim, self._may_release, LOCKED_MAX_S)
            is_settled &= not contents.has_other_claims
            for ended, ids in contents.orphans.items():
                if known := core.mutate(partial(self._recognize, ids)):
                    store.inherit(ended, known, self._claim, LOCKED_MAX_S)
            left += [x for x in contents.saved if not self._take_up(store, x, is_wanted)]
        self._left = left
        self._seen = versions if is_settled else None

    def _may_release(self, ended: str) -> bool:
        now = monotonic()
        is_alone = not (self._core.awaits_dials or self._core.read(self._core.engine.cluster.up))
        if is_alone or now >= self._release_at.setdefault(ended, now + INHERIT_S):
            self._release_at.pop(ended, None)
            return True
        return False

    def _recognize(self, ids: list[int]) -> list[int]:
        """Return those of these saved jobs that this node has adopted or finished."""
        jobs = self._core.dispatcher.jobs
        adopted = self._mark_saved(ids)
        finished = [x for x in ids if x not in jobs.table.jobs and jobs.borrower.has_finished(x)]
        self._changes.removed += finished
        self._is_due |= bool(finished)
        return adopted + finished

    def _mark_saved(self, ids: list[int]) -> list[int]:
        """Note that these jobs are on the disk; return those that this node owns."""
        jobs = self._core.dispatcher.jobs.table.jobs
        owned = [job_id for job_id in ids if job_id in jobs]
        for job_id in owned:
            jobs[job_id].is_saved = True
        self._claim.ids.update(owned)
        return owned

    def _restore_groups(self, groups: dict[QueueName, float]) -> None:
        self.groups.on_loaded(groups)
        self._core.perform()

    def _move(
        self,
        source: JobStore,
        saved: list[QueueName],
        given_up: list[QueueName],
        is_wanted: Callable[[QueueName], bool],
    ) -> list[QueueName]:
        """Move jobs from the directory of another secret or environment; return the queues left.

        Only the first round moves all: nodes with the same secrets in another order move them back.
        """
        core = self._core
        if source.path in self._moved or core.engine.cluster.is_observer:
            queues = core.read(lambda: [*filter(is_wanted, saved)])
        else:
            queues = [*dict.fromkeys([*saved, *given_up])]
            if groups := source.groups(LOCKED_MAX_S):
                self._write(Changes(groups=groups), LOCKED_MAX_S)
        for queue in queues:
            source.move(queue, self._own_store(), LOCKED_MAX_S)
        self._moved.add(source.path)
        return [queue for queue in saved if queue not in queues]

    def _take_up(
        self, store: JobStore, queue: QueueName, is_wanted: Callable[[QueueName], bool]
    ) -> bool:
        """Return whether no job of this queue is left on the disk."""
        core = self._core
        room_bytes = core.read(lambda: self._room_bytes() if is_wanted(queue) else 0)
        if room_bytes <= 0:
            return False
        jobs = store.take(queue, self._claim, room_bytes, LOCKED_MAX_S)
        if not jobs:
            return True
        core.reporter.warn(
            "jobs_taken_up",
            f"took up {len(jobs)} saved job(s) of {describe_queue(queue)} from {store.path}; the "
            f"oldest was published {monotonic() - min([job.since for job in jobs]):.0f} s ago",
        )
        self._claim.ids.update([job.id for job in jobs])
        self._claim.note([(job.id, 0) for job in jobs])  # a retried job has older entries
        for at in range(0, len(jobs), SLICE_JOBS):
            core.transaction(self._own, lambda _: None, jobs[at : at + SLICE_JOBS])
        return sum([job.size_bytes + JOB_BYTES for job in jobs]) < room_bytes

    def _own(self, jobs: list[Job]) -> None:
        self._core.dispatcher.jobs.take_up(jobs)
        self._core.dispatcher.advance_jobs()


def _in_order(jobs: list[Job]) -> list[Job]:
    """Sort by publisher, the oldest first, and then by id: ages are too inexact for that."""
    oldest: dict[str, float] = {}
    for job in jobs:
        oldest[job.origin] = min(oldest.get(job.origin, inf), job.since)
    return sorted(jobs, key=lambda job: (oldest[job.origin], job.id))
