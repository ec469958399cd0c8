"""Routes the messages that were published before their receivers were known.

A node looks up its own ungrouped members, but the publisher chooses the member of each queue group.
So a message for a node whose groups are unknown is held as `Unrouted`. The rule: the message keeps
its place, and later messages for that node wait behind it. Other nodes do not wait.

    held for B               Unrouted(a), b
    B's groups are known     a for the ungrouped members, a as a job for a worker, b

This covers the replay log, a scope that was just opened, and a new channel in a sharded scope.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, takewhile
from math import inf
from typing import Final

from crdtpubsub.delivery.buffers.batch import batch_in, entries_of, entry_of
from crdtpubsub.delivery.buffers.entry import Barrier, QueueEntry, Unrouted, stand_in
from crdtpubsub.delivery.buffers.held import Held
from crdtpubsub.delivery.buffers.outbox import GAP_ENTRY
from crdtpubsub.delivery.buffers.sender import Sender
from crdtpubsub.delivery.ordering.token_barriers import TokenBarriers
from crdtpubsub.delivery.routing.jobs import CHECK_INTERVAL_S, Jobs
from crdtpubsub.engine.engine import Engine
from crdtpubsub.engine.replication.unknown import Need
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import KNOWS_BATCH, Row

SPREAD_S: Final = 0.5
"""Once one worker is known, the first jobs and requests wait this long for the other nodes."""

LOOKAHEAD: Final = 64
"""The queue groups for this many held messages of a node are requested at once."""


class LateRouting:
    """All methods require the lock. The I/O thread routes, so that no interrupt can lose a job."""

    def __init__(self, engine: Engine, sender: Sender, jobs: Jobs, barriers: TokenBarriers) -> None:
        self.spreading = False  # jobs wait for more workers, although one is known
        self._engine = engine
        self._scopes = engine.replication.scopes
        self._sender = sender
        self._jobs = jobs
        self._barriers = barriers
        self._spread_until: dict[str, float] = {}  # by scope, while it awaits nodes

    # ---------------------------------------------------------------- spreading the first jobs

    def awaits_more_workers(self, scope: str, channel: str) -> bool:
        """Return whether to wait for more workers, or the first one would get all the work."""
        if not self._engine.unknown(scope, channel, Need.GROUPS).awaited:
            return False
        return self._sender.clock() < self.spreads_until(scope)

    def spreads_until(self, scope: str) -> float:
        """Return when the first jobs and requests stop waiting for the nodes that are awaited."""
        until = self._spread_until.setdefault(scope, self._sender.clock() + SPREAD_S)
        return -inf if self._sender.replay.full else until

    def end_spreading(self, *scopes: str) -> None:
        """Release the jobs that wait for more workers. In `scopes`, later jobs do not wait."""
        self._spread_until = dict.fromkeys([*self._spread_until, *scopes], -inf)
        self.spreading = False
        self.schedule()

    # ---------------------------------------------------------------- routing

    def schedule(self) -> None:
        """Have the I/O thread route what it can."""
        if any(held.unrouted for held in self._sender.held.values()):
            self._engine.set_alarm(self._sender.clock())

    def waits_for(self, node_id: NodeId) -> bool:
        return node_id in self._sender.held and bool(self._sender.held[node_id].unrouted)

    def has_unrouted(self, scope: str) -> bool:
        """Return whether messages of a scope wait for the answer of a node that is not hidden."""
        self._sender.seal()
        engine, queues = self._engine, self._sender.held
        waiting = [held.unrouted for x, held in queues.items() if engine.is_visible(x)]
        if engine.cluster.discovery.awaited():
            waiting.append(self._sender.replay.entries)
        return any(entry.audience.scope == scope for entries in waiting for entry in entries)

    def tick(self) -> None:
        engine, sender = self._engine, self._sender
        self.spreading = False
        queues = {
            x: held for x, held in sorted(sender.held.items()) if held.unrouted or held.linked
        }
        if not queues:
            spreads = self._spread_until.items()
            self._spread_until = {x: until for x, until in spreads if engine.unknown(x).awaited}
            return
        sender.seal()
        self._route({x: self._routable(x, held) for x, held in queues.items()})
        for node_id, held in queues.items():
            if engine.is_visible(node_id) and not self._is_expected(node_id):
                sender.give_up(node_id)  # an earlier release has lost its link
            self._request_groups(islice(held.unrouted, LOOKAHEAD))
        engine.set_alarm(sender.clock() + CHECK_INTERVAL_S)

    def route_for_earlier_releases(self) -> None:
        """Route at once if an earlier release waits: its confirmed messages bypass held ones."""
        peers, queues = self._engine.cluster.peers, self._sender.held
        waiting = [x for x, held in queues.items() if held.linked and held.unrouted]
        if any(x in peers and not peers[x].knows(KNOWS_BATCH) for x in waiting):
            self.tick()

    def abandon(self) -> None:
        """Before a goodbye: send the broadcasts, and a gap for the groups that stay unknown."""
        for node_id, held in [*self._sender.held.items()]:
            if held.unrouted and held.linked:
                held.replace({entry: _broadcast(entry, node_id) for entry in held.unrouted})
                self._sender.resume(node_id)
                self._sender.flag_gap(node_id)

    def _is_expected(self, node_id: NodeId) -> bool:
        return bool(self._engine.link_of(node_id)) or self._engine.cluster.is_held(node_id)

    def _request_groups(self, entries: Iterable[Unrouted]) -> None:
        for scope, channel in sorted({(x.audience.scope, x.audience.channel) for x in entries}):
            if channel and scope in self._scopes:  # a barrier has none
                self._scopes[scope].request(channel, Need.GROUPS, self._sender.clock())

    def _routable(self, node_id: NodeId, held: Held) -> list[Unrouted]:
        """Return the leading entries for which the groups of a node are known."""
        if not self._is_expected(node_id):  # only promised jobs move on; the rest is reported lost
            return [entry for entry in held.unrouted if entry.audience.promised - entry.served]
        peer = self._engine.cluster.peers[node_id]
        known: dict[tuple[str, str, bool], bool] = {}

        def is_routable(entry: Unrouted) -> bool:
            scope, channel = entry.audience.scope, entry.audience.channel
            if isinstance(entry, Barrier):
                return (node_id, scope) not in self._barriers.owed
            if (place := (scope, channel, entry.since < peer.groups.asked_at)) not in known:
                state = self._scopes.get(scope)
                lacks = state is not None and state.lacks_groups(node_id, channel)
                known[place] = not lacks or peer.groups.exclude(channel, entry.since)
                if known[place] and self._groups_due(entry, [node_id]):
                    known[place] = not self.awaits_more_workers(scope, channel)
                    self.spreading |= not known[place]
            return known[place]

        return [*takewhile(is_routable, held.unrouted)]

    def _groups_due(self, entry: Unrouted, node_ids: Iterable[NodeId]) -> list[str]:
        return sorted((self._groups_of(entry, node_ids) | entry.audience.promised) - entry.served)

    def _groups_of(self, entry: Unrouted, node_ids: Iterable[NodeId]) -> set[str]:
        audience, groups = entry.audience, set[str]()
        if (state := self._scopes.get(audience.scope)) is not None:
            for node_id in node_ids:
                groups.update(state.members.grouped(node_id, audience.channel).values())
        return groups

    def _route(self, routable: dict[NodeId, list[Unrouted]]) -> None:
        """Replace these entries. Each job goes to a node that has the entry, if possible."""
        receivers: dict[Unrouted, list[NodeId]] = {}
        for node_id, entries in routable.items():
            for entry in entries:
                receivers.setdefault(entry, []).append(node_id)
        successors: dict[NodeId, dict[QueueEntry, list[QueueEntry]]] = {x: {} for x in routable}
        blocked = self._blocked(routable)
        for entry in sorted(receivers, key=lambda entry: entry.since):
            for node_id, routed in self._successors(
                entry, receivers[entry], blocked.get(entry, ())
            ):
                successors[node_id][entry] = routed
        for node_id, replaced in successors.items():
            held = self._sender.held[node_id]
            if replaced:
                held.replace(replaced)
            if replaced or (held.linked and not held.unrouted):
                self._sender.resume(node_id)
        self._report_missed_workers(receivers)

    def _report_missed_workers(self, routed: dict[Unrouted, list[NodeId]]) -> None:
        """Report the jobs whose announced workers have all left before they could be named."""
        sender = self._sender
        missed = [x for x in routed if x.audience.expects_worker and not x.served]
        if not missed:
            return
        waiting = set[Unrouted](sender.replay.entries)
        waiting.update(*[held.unrouted for held in sender.held.values()])
        for entry in missed:
            if entry not in waiting and entry.audience.scope in self._scopes:
                stream = sender.sent.stream(routed[entry][0])
                sender.sent.lose(stream, unsent=[stand_in(entry.publications, entry.since)])

    def _blocked(self, routable: dict[NodeId, list[Unrouted]]) -> dict[Unrouted, list[NodeId]]:
        """Return the visible nodes that keep an entry with promised jobs, while others route it."""
        entries = [entry for entries in routable.values() for entry in entries]
        blocked: dict[Unrouted, list[NodeId]] = {x: [] for x in entries if x.audience.promised}
        for node_id in filter(self._engine.is_visible, routable) if blocked else ():
            staying = {*self._sender.held[node_id].unrouted}.difference(routable[node_id])
            for entry in staying & blocked.keys():
                blocked[entry].append(node_id)
        return blocked

    def _successors(
        self, entry: Unrouted, node_ids: list[NodeId], blocked: Sequence[NodeId]
    ) -> Iterator[tuple[NodeId, list[QueueEntry]]]:
        # A job that went to a blocked worker now would join the end of its queue, out of order.
        later = self._groups_of(entry, blocked) - self._groups_of(entry, node_ids)
        groups = [group for group in self._groups_due(entry, node_ids) if group not in later]
        entry.served = entry.served.union(groups)
        is_closed = entry.audience.scope not in self._scopes
        if groups and not is_closed:
            yield from self._with_jobs(entry, node_ids, groups)
            return
        for node_id in node_ids:
            if is_closed and (groups or entry.is_owed(node_id)):  # its groups stay unknown
                self._sender.sent.lose(self._sender.held[node_id].stream, unknown=[entry])
                yield node_id, [*_broadcast(entry, node_id), GAP_ENTRY]
            else:
                yield node_id, _broadcast(entry, node_id)

    def _with_jobs(
        self, entry: Unrouted, node_ids: list[NodeId], groups: list[str]
    ) -> Iterator[tuple[NodeId, list[QueueEntry]]]:
        audience, encoder, jobs = entry.audience, self._sender.encoder, self._jobs
        batch = batch_in(entry)
        assert batch is not None
        rows: dict[NodeId, list[Row]] = {node_id: [] for node_id in node_ids}
        for row in batch.rows():
            for node_id in rows.keys() - audience.groups_only:
                rows[node_id].append(row)
            to, payload, headers, _, _ = row
            job = to._replace(key=audience.key) if audience.key is not None else to
            job_row = job, payload, headers, 0, 0
            for group in groups:
                members = [*jobs.candidates(job_row, group)]
                if member := next((member for member in members if member[1] in rows), None):
                    rows[member[1]].append(jobs.assign(job_row, group, member))
                elif jobs.forward(job_row, group, entry.since, batch.after):
                    self._engine.counters["jobs_rerouted"] += 1
                elif members or group in audience.promised:
                    stream = self._sender.sent.stream(node_ids[0])
                    self._sender.sent.lose(stream, unsent=[stand_in(1, entry.since)])
        for node_id, theirs in rows.items():
            if batch.after:
                yield node_id, [entry_of(encoder, x, entry.since, batch.after) for x in theirs]
            else:
                yield node_id, entries_of(encoder, theirs, entry.since)


def _broadcast(entry: Unrouted, node_id: NodeId) -> list[QueueEntry]:
    return [entry.plain()] if entry.messages and node_id not in entry.audience.groups_only else []
