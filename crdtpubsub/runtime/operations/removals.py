"""Removes members of any node, by way of `links/removals.py`. All methods are thread-safe."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from typing import NamedTuple

from crdtpubsub.crdt.intervals import Ranges, count, from_seqs
from crdtpubsub.links.driver import Waiter
from crdtpubsub.links.removals import WAIT_MAX_S as WAIT_MAX_S  # noqa: PLC0414  (for `api/`)
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.operations.flush import with_names

Row = tuple[NodeId, str, str]
"""A membership: its owner, channel and client."""

Seqs = Sequence[tuple[NodeId, Ranges]]


class View(NamedTuple):
    known: set[NodeId]  # the owners whose members can be removed now
    awaited: set[NodeId]  # the nodes and dials to wait for


class Begun(NamedTuple):
    """Removals that have their place among the messages."""

    members: int
    pending: dict[NodeId, Waiter]  # the last removal that waits for each of these owners


class ScopeRemovals:
    """Each method raises `ClosedError`, with nothing changed, if the node or scope is closed."""

    def __init__(self, core: Core, scope: str) -> None:
        self._core = core
        self._scope = scope

    # ---------------------------------------------------------------- learning the members

    def is_settled(self) -> bool:
        """Return True, without the lock, if there is certainly nothing to learn: nearly always."""
        core, discovery = self._core, self._core.engine.cluster.discovery
        if (state := core.scopes.get(self._scope)) is None or core.sender.held:
            return False
        unsynced = state.unsynced
        unknown = unsynced.peers or unsynced.suspended or core.engine.cluster.holds.unmet
        return discovery.complete and not (unknown or discovery.unreached_broker)

    def view(self, owners: set[NodeId] | None, since: float, *, has_removed_any: bool) -> View:
        """Return what a call from `since` on can do about these owners, or about all.

        As for a key, a node that has been silent for seconds is awaited only as a last hope: until
        the call has removed a member, and by no call after one that has waited in vain.
        """
        core, engine, scope = self._core, self._core.engine, self._scope

        def operation() -> View:
            removals, discovery = core.dispatcher.removals, engine.cluster.discovery
            awaited, unsynced = removals.awaited(scope, since), core.scopes[scope].unsynced
            known = {engine.me, *engine.cluster.peers} - {*unsynced.peers, *unsynced.suspended}
            is_patient = removals.is_patient and not has_removed_any
            names = engine.missing(scope) if is_patient else discovery.awaited()
            silent = {*map(NodeId, names)} - {discovery.unreached_broker}
            if owners is None:
                awaited |= silent
            else:
                awaited = (awaited | silent) & owners
                if silent - engine.cluster.peers.keys():  # each of these may lead to any node
                    awaited.update(filter(self._is_unknown, owners))
            if awaited:
                core.dispatcher.late_routing.end_spreading(scope)
            return View(known - awaited, awaited)

        core.status.check()
        return core.transaction(operation, lambda: View(set(), set()))

    def give_up_learning(self) -> None:
        self._core.dispatcher.removals.is_patient = False

    def _is_unknown(self, node_id: NodeId) -> bool:
        cluster = self._core.engine.cluster
        return not (
            node_id == cluster.me.node or node_id in cluster.peers or node_id in cluster.left
        )

    def warn_of_unknown_owners(self, channel: str) -> None:
        if unmet := {*self._core.engine.cluster.holds.unmet}:
            self.warn_if_incomplete(channel, unmet)

    def warn_if_incomplete(self, channel: str, owners: set[NodeId] | None) -> None:
        """Warn if members of these owners, or of any, may have been unknown."""
        core, cluster = self._core, self._core.engine.cluster
        if (state := core.scopes.get(self._scope)) is None:
            return
        unsynced, discovery = state.unsynced, cluster.discovery

        def warn() -> None:
            peers = set(filter(cluster.may_run, [*unsynced.peers, *unsynced.suspended]))
            dials = [*discovery.missing(), *discovery.unresponsive()]
            dials += () if discovery.complete else discovery.unreached()
            unmet = {
                str(x): info
                for x, (info, _) in cluster.holds.unmet.items()
                if (self._scope in info.scopes or not info.scopes) and x not in cluster.left
            }
            peers.update(map(NodeId, unmet))
            if owners is not None:
                peers.intersection_update(owners)
                dials = dials if any(map(self._is_unknown, owners)) else []
            if silent := with_names(core, dict.fromkeys([*peers, *map(NodeId, dials)], 0)):
                names = ", ".join(
                    [unmet[x].name if x in unmet else name for x, (name, _) in silent.items()][:8]
                )
                text = f"members of {channel!r} may not have been removed: no answer from {names}"
                cluster.report("removal_incomplete", text, subject=min(silent))
                core.perform()

        core.transaction(warn, lambda: None)

    def observed(self, channel: str, skipped: Container[NodeId]) -> list[tuple[NodeId, list[int]]]:
        """Return the sequence numbers of a channel's memberships and declarations, by owner."""

        def query() -> list[tuple[NodeId, list[int]]]:
            by_owner = self._core.engine.member_set(self._scope).observed(channel)
            return [(x, [*clients.values()]) for x, clients in by_owner.items() if x not in skipped]

        self._core.status.check()
        return self._core.read(query)

    # ---------------------------------------------------------------- removing

    def begin(self, seqs: Seqs) -> Begun:
        """Begin to remove a batch of what `observed` returned."""
        return self._begin(lambda: seqs)

    def begin_rows(self, rows: Sequence[Row]) -> Begun:
        self._revoke_invitations(lambda: rows)
        return self._begin(lambda: self._seqs(rows))

    def revoke_invitations_to(self, channel: str, only: set[tuple[NodeId, str]] | None) -> None:
        """Undo the unanswered invitations of these clients to a channel, or of all."""
        revocations = self._core.dispatcher.requests.revocations
        if only is None:
            self._revoke_invitations(lambda: revocations.of_channel(self._scope, channel))
        else:
            self._revoke_invitations(lambda: [(owner, channel, client) for owner, client in only])

    def _revoke_invitations(self, find: Callable[[], Sequence[Row]]) -> None:
        if (revocations := self._core.dispatcher.requests.revocations).unanswered:
            self._core.write(lambda _: revocations.revoke(self._scope, find()), lambda: None)

    def _begin(self, find: Callable[[], Seqs]) -> Begun:
        removals, can_wait = self._core.dispatcher.removals, not self._core.status.cannot_wait()

        def command(_: object) -> Begun:
            seqs = find()
            members = sum([removals.begin(self._scope, *x, can_wait=can_wait) for x in seqs])
            pending = removals.pending if can_wait else {}
            return Begun(members, {x: pending[x][-1] for x, _ in seqs if x in pending})

        return self._core.write(command, lambda: Begun(sum([count(x) for _, x in find()]), {}))

    def _seqs(self, rows: Iterable[Row]) -> Seqs:
        members = self._core.engine.member_set(self._scope)
        seqs: dict[NodeId, list[int]] = {}
        for owner, channel, client in rows:
            if members.is_member(owner, channel, client):
                seqs.setdefault(owner, []).append(members.clients(owner, channel)[client])
        return [(owner, from_seqs(found)) for owner, found in sorted(seqs.items())]

    def stop_waiting(self, owners: Iterable[NodeId] = ()) -> None:
        """Let the pending removals go ahead: those for these owners, or all."""
        removals = self._core.dispatcher.removals
        self._core.write(lambda _: removals.stop_waiting(self._scope, owners), lambda: None)
