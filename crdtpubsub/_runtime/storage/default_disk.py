"""Keeps the lasting channels in a default state directory, which the user has not asked for.

So it differs from a named one:

- The thread starts only once a file exists, or the node has lasting channels. Until then, the
  engine runs as without a directory, and this module looks for the file outside the node's lock.
- Only a change creates the file, and a file that cannot be read causes only a warning.
- A scope stops using it on meeting a node that names a directory. Otherwise this copy would undo
  what an operator does to that one. So the first load follows the discovery of the peers.
"""

import os
from functools import partial
from pathlib import Path

from crdtpubsub._protocol.engine.lasting.loads import Loads
from crdtpubsub._protocol.engine.lasting.replica import LastingChannels
from crdtpubsub._protocol.engine.lasting.unsaved import StoredDelta, Unsaved
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._runtime.storage.database import FILE_NAME, Database
from crdtpubsub._runtime.storage.directory import StateDirectory
from crdtpubsub._runtime.storage.disk_thread import DiskThread, ScopeReplica
from crdtpubsub._runtime.storage.stored_scope import copy_scopes
from crdtpubsub.errors import StorageError


class DefaultDiskThread(DiskThread):
    def __init__(self, core: Core, directory: StateDirectory, cluster: str) -> None:
        super().__init__(core, directory.path, cluster)
        self._directory = directory
        self._copied: set[Path] = {directory.path}  # the sources that need no more copying

    # ---------------------------------------------------------------- before the thread runs

    def start(self) -> None:
        """Never raises, and never waits for the thread."""
        self._core.lasting_bell.subscribe(self._on_change)
        self.look_for_file()
        name = self._core.status.name
        for directory, environment in self._directory.of_other_environments().items():
            if _has_file(directory):
                log.info(
                    "%s: this node has no cluster name, so it ignores the lasting channels that "
                    "the Python environment %s saved in %s; to get them, set "
                    "CRDTPUBSUB_CLUSTER=default",
                    *(name, environment, directory),
                    extra=log_fields("state_of_other_environment", name),
                )

    def look_for_file(self) -> None:
        if self._thread is None and any(map(_has_file, self._directory.sources())):
            self._activate()

    def _on_change(self) -> None:
        if self._thread is None and not self._is_ending:
            self._core.lasting_bell.subscribe(self._on_change)
            self._core.wakeups.call_soon("state_dir", self.look_for_changes, wake=True)

    def look_for_changes(self) -> None:
        if self._thread is None and self._core.read(self._has_something_to_save):
            self._activate()

    def _has_something_to_save(self) -> bool:
        scopes = [state.lasting for state in self._core.scopes.values()]
        return any(x.store.has_creators and not x.check_for_named_directory() for x in scopes)

    def _activate(self) -> None:
        core = self._core
        if core.lock.held_here():  # a reentrant call must not change the engine
            core.wakeups.call_soon("state_dir", self._activate, wake=True)
            return
        try:
            core.mutate(self._start_once)
        except RuntimeError as error:  # the process is out of threads, or is exiting
            path = str(self._database.path)
            core.report("state_dir_failed", path, text=f"{path} is not used: {error}")
        core.lasting_bell.ring()

    def _start_once(self) -> None:
        if self._thread is None and not self._is_ending:
            self._start_thread()
            self._has_started = True
            self._keep_lasting()

    def _on_scope_opened(self, lasting: LastingChannels, loads: Loads, unsaved: Unsaved) -> None:
        core = self._core
        loads.make_optional(has_found_peers=bool(core.status.endpoint) and not core.awaits_dials)
        super()._on_scope_opened(lasting, loads, unsaved)

    def close(self) -> None:
        self.look_for_changes()
        super().close()

    # ---------------------------------------------------------------- the disk thread

    def _open(self) -> None:
        """The first load or save opens the file."""

    def _load_and_save(self, replica: ScopeReplica) -> None:
        if self._core.mutate(replica.lasting.check_for_named_directory):
            self._core.mutate(partial(self._leave, replica))
            self._wake_callers()
        else:
            super()._load_and_save(replica)

    def _leave(self, replica: ScopeReplica) -> None:
        """End the waits for a scope's loads and saves. Requires the lock."""
        replica.lasting.store.leave_directory()
        replica.loads.end()
        replica.unsaved.begin_write()
        replica.unsaved.on_written()
        self._replicas.remove(replica)

    def _read(self, replica: ScopeReplica) -> list[StoredDelta]:
        sources = [*filter(_has_file, self._directory.sources())]
        for source in sources:
            if source not in self._copied:
                self._copy(source)
        return super()._read(replica) if sources and _has_file(self._directory.path) else []

    def _copy(self, source: Path) -> None:
        self._database.create_directory(self._directory.create)
        self._copied.add(source)
        try:
            copy_scopes(Database(source), self._database, self._cluster)
        except StorageError as error:  # a damaged source must not prevent all saving
            self._core.report("state_dir_failed", error.path, text=str(error))

    def _save(self, replica: ScopeReplica) -> None:
        if replica.unsaved or replica.stored.has_seen_rows:
            self._database.create_directory(self._directory.create)
            super()._save(replica)


def _has_file(directory: Path) -> bool:
    return os.path.exists(directory / FILE_NAME)  # noqa: PTH110  (`Path.exists` may raise)
