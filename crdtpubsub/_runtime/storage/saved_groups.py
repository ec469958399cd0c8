"""Carries remembered queue groups between the disk and the scopes, which may open and close."""

import time
from collections.abc import Mapping
from functools import partial

from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._runtime.core import Core
from crdtpubsub._util.system import monotonic


class SavedGroups:
    """The times are on the wall clock. All methods but `on_scope_opened` require the lock."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._by_scope: dict[str, dict[QueueName, float]] = {}  # when each group is forgotten

    def on_loaded(self, groups: Mapping[QueueName, float]) -> None:
        for name, forget_at in groups.items():
            known = self._by_scope.setdefault(name.scope, {})
            known[name] = max(known.get(name, forget_at), forget_at)
        for scope in self._by_scope:
            self._restore(scope, self._core.engine.writer(monotonic()))

    def on_scope_opened(self, scope: str) -> None:
        if scope in self._by_scope:
            self._core.write(partial(self._restore, scope), lambda: None)

    def _restore(self, scope: str, writer: LocalWriter) -> None:
        if (state := writer.scopes.get(scope)) is not None:
            for name, forget_at in self._by_scope.get(scope, {}).items():
                state.remembered_groups.remember(name.channel, name.group, forget_at - time.time())

    def note_scope(self, scope: str) -> None:
        """Copy the groups of a scope, which is about to close."""
        state = self._core.engine.writer(monotonic()).scopes.get(scope)
        if state is None or not (listing := state.remembered_groups.listing()):
            return
        now = time.time()
        self._by_scope = {x: y for x, y in self._by_scope.items() if max(y.values()) > now}
        self._by_scope[scope] = {QueueName(scope, x, y): now + left_s for x, y, left_s in listing}

    def to_save(self) -> dict[QueueName, float]:
        for scope in self._core.scopes:
            self.note_scope(scope)
        now = time.time()
        return {x: at for groups in self._by_scope.values() for x, at in groups.items() if at > now}
