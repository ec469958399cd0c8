"""Checks whether a publisher in a sharded scope knows the queue groups of a channel."""

from __future__ import annotations

from collections.abc import Mapping

from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.engine.sharding.state import ShardedState
from crdtpubsub.names import check_channel
from crdtpubsub.runtime.core import Core
from crdtpubsub.system import monotonic


class Shard:
    """The operations on one sharded scope. Each raises `ClosedError` if it is closed."""

    def __init__(self, core: Core, scope: str) -> None:
        self._core = core
        self._scope = scope
        self._routes: Mapping[str, Route] = {}  # the engine's cache, which it invalidates

    def _state(self) -> ShardedState | None:
        """Return the state, or None if the scope was opened again without sharding."""
        return self._core.engine.sharded_state(self._scope)

    def has_unknown_groups(self, channel: str) -> bool:
        """Return whether a peer may have unknown queue groups, and follow a channel with any."""
        route = self._routes.get(channel) if channel.__class__ is str else None
        if route is not None and not (route.groups or route.hidden or route.unrouted):
            return False  # nearly always
        self._core.status.check()
        check_channel(channel)
        with self._core.lock as interrupted:
            if interrupted:  # a re-entrant call cannot wait
                return False
            router = self._core.engine.router(self._scope)
            self._routes, route = router.routes, router.route(channel)  # new after a reopening
            now, state = monotonic(), self._state()
            follow = (
                state is not None
                and not state.follows.fresh(channel, now)
                and (route.groups or route.hidden or state.has_groups(channel))
            )
        if follow:
            self._core.write(lambda writer: writer.follow(self._scope, channel), lambda: None)
        return bool(route.unrouted)

    def awaits_group_members(self, channel: str) -> bool:
        """Return whether the first member list still lacks a linked peer that has a queue group."""
        if not self.has_unknown_groups(channel):
            return False
        with self._core.lock:
            if (state := self._state()) is None or state.lists.is_complete(channel):
                return False
            owners = {*state.group_owners(channel)} - state.follows.answered(channel)
            return any(map(self._core.engine.link_of, owners))
