"""Follows the channels of a sharded scope, and asks owners to remove their members."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping

from crdtpubsub.crdt.intervals import Ranges
from crdtpubsub.engine.messaging.routes import Route
from crdtpubsub.engine.sharding.state import ShardedState
from crdtpubsub.names import DECLARATION, NodeId, check_channel
from crdtpubsub.runtime.core import Core
from crdtpubsub.system import monotonic
from crdtpubsub.wire.messages import KNOWS_REMOVAL

Seqs = list[tuple[NodeId, Ranges]]
Found = tuple[list[tuple[NodeId, list[int]]], list[tuple[NodeId, list[int]]], int]


class Shard:
    """The operations on one sharded scope. Each raises `ClosedError` if it is closed."""

    def __init__(self, core: Core, scope: str) -> None:
        self._core = core
        self._scope = scope
        self._routes: Mapping[str, Route] = {}  # the engine's cache, which it invalidates

    def _state(self) -> ShardedState | None:
        """Return the state, or None if the scope was opened again without sharding."""
        return self._core.engine.sharded_state(self._scope)

    def follow(self, channel: str) -> None:
        """Hold all members of `channel`, for a minute from now on."""
        self._core.write(lambda writer: writer.follow(self._scope, channel), lambda: None)

    def is_complete(self, channel: str) -> bool:
        """Return whether the channel is followed, and all owners have sent their members."""
        self._core.status.check()
        with self._core.lock:
            return bool(self._core.engine.replication.followed(self._scope, channel))

    def unanswered(self, channel: str) -> set[NodeId]:
        """Return the alive owners whose members have not arrived."""
        return self._unanswered(channel, self._core.engine.is_visible)

    def _unanswered(self, channel: str, counts: Callable[[NodeId], bool]) -> set[NodeId]:
        def query() -> set[NodeId]:
            state = self._state()
            return set() if state is None else set(filter(counts, state.unanswered(channel)))

        return self._core.read(query)

    def can_request(self, channel: str) -> bool:
        """Return whether all owners have answered, or all linked ones and a member is known."""
        engine = self._core.engine
        with self._core.lock:
            if (state := self._state()) is None:
                return True
            if self.is_complete(channel) and (
                self.has_members(channel) or not self.unanswered(channel)
            ):
                return True
            linked = any(map(engine.link_of, self.unanswered(channel)))
            return not linked and bool(state.router.all_members(channel))

    def awaited(self, channel: str) -> set[NodeId]:
        """Follow the channel, and return the owners that its first complete list still lacks."""
        with self._core.lock:
            if (state := self._state()) is None:
                return set()
            fresh = state.follows.fresh(channel, monotonic())
            owners = set() if self.is_complete(channel) else self.unanswered(channel)
        if not fresh:
            self.follow(channel)
        return owners

    def has_members(self, channel: str) -> bool:
        with self._core.lock:
            return bool(self._core.engine.router(self._scope).all_members(channel))

    # ---------------------------------------------------------------- queue groups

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
            self.follow(channel)
        return bool(route.unrouted)

    def awaits_group_members(self, channel: str) -> bool:
        """Return whether the first member list still lacks a linked peer that has a queue group."""
        if not self.has_unknown_groups(channel):
            return False
        with self._core.lock:
            if (state := self._state()) is None or self.is_complete(channel):
                return False
            owners = {*state.group_owners(channel)} - state.follows.answered(channel)
            return any(map(self._core.engine.link_of, owners))

    def awaits_groups(self, channel: str) -> bool:
        """Return whether a publisher waits for a peer's queue groups: once, not behind others."""
        core = self._core
        if not self.has_unknown_groups(channel):
            return False
        with core.lock:
            peers = core.scopes[self._scope].awaited(channel)
            return not all(map(core.dispatcher.late_routing.waits_for, peers))

    # ---------------------------------------------------------------- removals

    def unanswered_or_hidden(self, channel: str) -> set[NodeId]:
        """Return the owners whose members have not arrived, unless they have ended."""
        return self._unanswered(channel, self._core.engine.cluster.may_run)

    def find_members(
        self, channel: str, only: Container[tuple[NodeId, str]] | None, skipped: Container[NodeId]
    ) -> Found:
        """Return the sequence numbers of the chosen members of a channel, or of all.

        First those that this node can remove itself, then those that only their owners can, and
        the number of members among the latter.
        """

        def query() -> Found:
            here: list[tuple[NodeId, list[int]]] = []
            elsewhere: list[tuple[NodeId, list[int]]] = []
            count = 0
            members = self._core.engine.member_set(self._scope)
            for owner, clients in members.observed(channel).items():
                chosen = [
                    seq for who, seq in clients.items() if only is None or (owner, who) in only
                ]
                if not chosen or owner in skipped:
                    continue
                if members.holds(owner):
                    here.append((owner, chosen))
                elif self._core.engine.cluster.may_run(owner):
                    elsewhere.append((owner, chosen))
                    count += len(chosen) - (DECLARATION in clients and only is None)
            return here, elsewhere, count

        return self._core.read(query)

    def ask_to_remove(self, seqs: Seqs, *, again: bool = False) -> None:
        """Ask the owners; `again` only those of earlier releases, which may have missed it."""
        engine, removals = self._core.engine, self._core.dispatcher.removals

        def command(_: object) -> None:
            for owner, ranges in seqs:
                if not (again and engine.knows(owner, KNOWS_REMOVAL)):
                    removals.ask_owner(self._scope, owner, ranges)

        self._core.write(command, lambda: None)

    def not_removed(self, seqs: Seqs) -> set[NodeId]:
        """Return the owners that still have one of the given memberships, and have not ended."""

        def query() -> set[NodeId]:
            members, cluster = self._core.engine.member_set(self._scope), self._core.engine.cluster
            return {x for x, ranges in seqs if members.any_live(x, ranges) and cluster.may_run(x)}

        self._core.status.check()
        return self._core.read(query)
