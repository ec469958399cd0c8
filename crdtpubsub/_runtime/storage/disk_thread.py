"""The thread that loads and saves a node's lasting channels.

The rule: only this thread touches the disk, and never under the node's lock. So a stalled disk
delays only the callers that wait for it. For each open scope, the thread

    loads      merges the directory's channels, whenever the engine's `Loads` asks for that
    saves      appends the unsaved changes: at once for a caller, and otherwise in batches
    compacts   after a load or a save that has found the rows too many

`DiskThread` serves a directory that the user has named, and `default_disk.py` a default one.
"""

from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

import msgspec

from crdtpubsub._protocol.engine.lasting.loads import Loads
from crdtpubsub._protocol.engine.lasting.replica import LastingChannels
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta, Unsaved
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.storage.database import Database
from crdtpubsub._runtime.storage.stored_scope import StoredScope, check_file
from crdtpubsub._util.concurrency.bell import Bell
from crdtpubsub._util.concurrency.conditions import wait_until
from crdtpubsub._util.concurrency.native import Thread, thread
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, StorageError
from crdtpubsub.names import DEFAULT_SCOPE

BATCH_S: Final = 0.25
"""How long changes collect if no caller waits. All processes of a host save each change, and would
otherwise compete with that caller for the file."""

RETRY_S: Final = 1.0

CHECK_S: Final = 60.0
"""How often an idle scope checks whether its file was deleted, or replaced by a backup."""

CLOSE_MAX_S: Final = 4.0
"""How long a closing node waits for its last write."""

STOP_CHECK_S: Final = 0.05


class ScopeReplica(msgspec.Struct):
    """The replica of one scope on disk, from the scope's opening until its last save."""

    lasting: LastingChannels
    """Holds the channels in memory. Once it is closed, the next successful save is the last."""
    loads: Loads
    """Is current only if the channels in memory need nothing more from the disk."""
    unsaved: Unsaved
    """Holds each change in memory until a write of it has succeeded."""
    stored: StoredScope
    """Reads and writes the rows, only in the disk thread and never under the node's lock."""
    is_awaited: bool = False
    """Is true from a caller's request for a save until the next attempt begins. Callers set it,
    whereas only the disk thread changes the fields below."""
    due_at: float = inf
    """Is when the next attempt must begin. Until then, it can only move earlier."""
    attempts: int = 0
    """Counts the attempts to load and save that have begun, so it numbers the latest one."""
    failure: tuple[int, StorageError] | None = None
    """Has the number and the error of the last failed attempt, until an attempt succeeds."""


class DiskThread:
    def __init__(self, core: Core, directory: Path, cluster: str) -> None:
        self._core = core
        self._database = Database(directory)
        self._cluster = cluster
        self._replicas: list[ScopeReplica] = []  # guarded by the node's lock
        self._progress = Bell()  # wakes `start`, and the callers after each save
        self._thread: Thread | None = None
        self._start_error: Exception | None = None
        self._has_started = False
        self._is_ending = False
        self._has_ended = False

    # ---------------------------------------------------------------- the I/O thread

    def start(self) -> None:
        """Return when the default scope is loaded. That precedes the first dial.

        Raises:
            StorageError: the file cannot be used.
            ClosedError: the node was closed meanwhile.
        """
        core = self._core
        core.engine.handshake.names_state_dir = True
        core.mutate(self._keep_lasting)
        self._start_thread()

        def is_over() -> bool:
            return self._has_started or self._has_ended or core.status.closing

        run(wait_until(self._progress, is_over, again_s=STOP_CHECK_S))
        if self._start_error is not None:
            raise self._start_error
        if not self._has_started:
            raise ClosedError(f"node {core.status.name} was closed while it started")

    def _keep_lasting(self) -> None:
        """Requires the lock."""
        self._core.engine.replication.keep_lasting(str(self._database.path), self._on_scope_opened)

    def _start_thread(self) -> None:
        created = thread(self._run, f"crdtpubsub-{self._core.status.name}-disk")
        created.start()
        self._thread = created

    def _on_scope_opened(self, lasting: LastingChannels, loads: Loads, unsaved: Unsaved) -> None:
        """Requires the lock."""
        core = self._core
        scope = lasting.store.scope
        stored = StoredScope(self._database, self._cluster, scope)
        self._replicas.append(ScopeReplica(lasting, loads, unsaved, stored))
        core.wakeups.to_wake.add(core.lasting_bell)

    def close(self) -> None:
        """Save what is left, and end the thread."""
        self._is_ending = True
        self._core.lasting_bell.ring()
        if self._thread is not None and (self._has_started or self._has_ended):
            self._thread.join(CLOSE_MAX_S)
        self._has_ended = True
        self._progress.ring()
        if unsaved := self._core.read(self._unsaved_scopes):
            self._core.reporter.warn(
                "lasting_unsaved",
                f"closed before the lasting channels of scope {unsaved[0]!r} were saved in "
                f"{self._database.path}; check that disk",
            )

    def _unsaved_scopes(self) -> list[str]:
        return [x.lasting.store.scope for x in self._replicas if x.unsaved]

    # ---------------------------------------------------------------- callers

    def look_for_file(self) -> None:
        """Prepare for a load. A named directory has had its file since the start."""

    def look_for_changes(self) -> None:
        """Prepare for a save. A named directory has tracked the changes since the start."""

    def find(self, scope: str) -> ScopeReplica | None:
        opened = self._core.read(lambda: [x for x in self._replicas if not x.lasting.is_closed])
        return next((x for x in opened if x.lasting.store.scope == scope), None)

    async def wait_until_saved(self, replica: ScopeReplica, channel: str) -> None:
        """Wait until all that the node knows of a channel is on disk.

        Raise the error of the first attempt that begins during the wait, if it fails.
        """
        write = self._core.read(partial(replica.unsaved.write_needed_for, channel))
        if replica.unsaved.writes_saved >= write:
            return
        self._core.status.check_can_wait()
        earlier_attempts = replica.attempts

        def is_over() -> bool:
            if replica.unsaved.writes_saved >= write:
                return True
            if replica.failure is not None and replica.failure[0] > earlier_attempts:
                error = replica.failure[1]
                raise self._database.unusable(error.reason, error.advice)
            if self._has_ended:
                raise self._database.unusable("the node has closed", "check that disk")
            return False

        replica.is_awaited = True
        self._core.lasting_bell.ring()
        await wait_until(self._progress, is_over)

    # ---------------------------------------------------------------- the disk thread

    def _run(self) -> None:
        try:
            self._open()
            self._has_started = True
            self._progress.ring()
            run(wait_until(self._core.lasting_bell, self._is_start_over, again_s=STOP_CHECK_S))
            while not self._is_ending:
                for replica in self._wait_for_work():
                    self._load_and_save(replica)
            for replica in self._core.read(self._replicas.copy):
                self._load_and_save(replica)
        except Exception as error:
            if self._has_started:
                raise
            self._start_error = error
        finally:
            self._has_ended = True
            self._progress.ring()

    def _open(self) -> None:
        check_file(self._database)
        (default,) = [x for x in self._replicas if x.lasting.store.scope == DEFAULT_SCOPE]
        self._load(default)

    def _is_start_over(self) -> bool:
        """Until then, the I/O thread uses the engine without the lock, and has dialled nobody."""
        return bool(self._core.status.endpoint) or self._is_ending

    def _wait_for_work(self) -> list[ScopeReplica]:
        core = self._core
        wakes_at = core.mutate(self._schedule)

        def has_earlier_work() -> bool:
            return self._is_ending or core.mutate(self._schedule) < wakes_at

        timeout_s = None if wakes_at == inf else max(wakes_at - monotonic(), 0.0)
        with suppress(TimeoutError):
            run(wait_until(core.lasting_bell, has_earlier_work, timeout_s=timeout_s))
        return core.read(lambda: [x for x in self._replicas if x.due_at <= monotonic()])

    def _schedule(self) -> float:
        """Set when each scope is due, and return the earliest of these times. Requires the lock."""
        now = monotonic()
        for replica in self._replicas:
            due_at = inf
            if replica.is_awaited or replica.loads.is_due:
                due_at = -inf
            elif replica.failure is not None:
                due_at = now + RETRY_S
            elif replica.stored.needs_compaction or replica.lasting.is_closed:
                due_at = now
            elif replica.unsaved:
                due_at = now + BATCH_S
            elif replica.lasting.store.has_creators:
                due_at = now + CHECK_S
            replica.due_at = min(replica.due_at, due_at)
        return min([replica.due_at for replica in self._replicas], default=inf)

    def _load_and_save(self, replica: ScopeReplica) -> None:
        core = self._core
        replica.is_awaited = False
        replica.due_at = inf
        replica.attempts += 1
        was_closed = replica.lasting.is_closed
        try:
            self._load(replica)
            self._save(replica)
            replica.failure = None
            self._progress.ring()
            if was_closed:
                core.mutate(partial(self._replicas.remove, replica))
            elif replica.stored.needs_compaction and not self._is_ending:
                replica.stored.compact()
        except StorageError as error:
            self._on_failure(replica, error)
        except Exception as error:  # noqa: BLE001  (callers wait for this thread, so it must stay)
            self._on_failure(replica, self._database.unusable(repr(error), "please report this"))

    def _on_failure(self, replica: ScopeReplica, error: StorageError) -> None:
        core = self._core
        replica.failure = replica.attempts, error
        core.mutate(partial(replica.loads.on_failed, error))
        text = f"{error}. This node keeps the lasting channels in memory, and retries"
        core.report("state_dir_failed", error.path, text=text)
        self._wake_callers()

    def _wake_callers(self) -> None:
        self._progress.ring()
        self._core.wakeups.ring_due = True
        self._core.wakeups.run_deferred()  # also wakes the watchers of channels

    def _load(self, replica: ScopeReplica) -> None:
        """Load a scope unless it is current or closing."""
        core = self._core
        if not core.mutate(replica.loads.begin) or self._is_ending or replica.lasting.is_closed:
            return
        steps = replica.lasting.merge_stored(self._read(replica), core.config.slice_births)

        def step() -> bool:
            core.engine.cluster.clock.monotonic = monotonic()
            return next(steps, False)

        # Before the start, the I/O thread performs the effects in its first iteration.
        run_step = core.run_locked if self._has_started else core.mutate
        while run_step(step):
            pass
        core.mutate(replica.loads.on_succeeded)
        if self._has_started:
            self._wake_callers()

    def _read(self, replica: ScopeReplica) -> list[StoredDelta]:
        return replica.stored.load()

    def _save(self, replica: ScopeReplica) -> None:
        core = self._core
        store = replica.lasting.store
        if not store.has_creators and not replica.unsaved:
            return
        while not replica.stored.save(core.mutate(store.begin_write)):
            core.mutate(store.save_all_again)
        core.mutate(replica.unsaved.on_written)
