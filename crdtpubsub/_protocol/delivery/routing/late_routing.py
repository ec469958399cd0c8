"""Routes the messages that were published before their receivers were known.

A node looks up its own ungrouped members, but the publisher chooses the member of each queue group.
So a message for a node whose groups are unknown is held as `Unrouted`. This happens to the messages
of the replay log, in a scope that was just opened, and in a new channel of a sharded scope.

The rule: the message keeps its place, and later messages for that node wait behind it. Each queue
group gets one job for it, however many nodes have workers of that group.

    broadcast        the copy of the message for a node's ungrouped members
    served group     a queue group that has got its job for the message
    spreading        the first jobs are deferred, for up to `SPREAD_S`, until the nodes that are
                     about to answer are known. Otherwise the first known worker would get them all
    promised group   a group that the receipt lists, although its job is deferred

For example, a new node publishes a and b. It knows that A has a worker of the group "mail". B has
not answered yet. It has an ungrouped member, and workers of "mail" and "audit":

                     after the two calls         after B has answered
    queue for A      Unrouted(a), Unrouted(b)    a to mail
    queue for B      Unrouted(a), Unrouted(b)    a, a to audit, b, b to audit, b to mail
    promised groups  mail                        mail
    served groups    none                        audit, mail

The two queues share each `Unrouted` entry, and with it the served groups. So if B took longer than
`SPREAD_S`, A would get both jobs for "mail", and B later only the broadcasts and those for "audit".

`route_held` works in three steps:

1. `_routable` finds each node's entries that need not wait any longer.
2. `_successors` turns each of them into its *successors*: the broadcast and the jobs for that node.
3. `_route` puts these in the entry's place, and moves the held messages to the node's outbox.

A `Barrier` is an `Unrouted` entry without messages. It waits until its node has seen a token, and
then has no successors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from math import inf
from typing import Final

from msgspec.structs import replace

from crdtpubsub._protocol.delivery.buffers.batch import (
    NO_NUMBER,
    NO_VALUE,
    batch_in,
    entries_of,
    entry_of,
)
from crdtpubsub._protocol.delivery.buffers.entry import Barrier, QueueEntry, Unrouted, stand_in
from crdtpubsub._protocol.delivery.buffers.held import Held
from crdtpubsub._protocol.delivery.buffers.outbox import GAP_ENTRY
from crdtpubsub._protocol.delivery.buffers.sender import Sender
from crdtpubsub._protocol.delivery.ordering.token_barriers import TokenBarriers
from crdtpubsub._protocol.delivery.routing.jobs import CHECK_INTERVAL_S, Jobs
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.membership.peers import KnownPeer
from crdtpubsub._protocol.engine.replication.unknown import Need
from crdtpubsub._protocol.wire.messages import Row
from crdtpubsub.names import NodeId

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
        self._spread_until: dict[str, float] = {}  # by scope: when its spreading ends

    # ---------------------------------------------------------------- spreading the first jobs

    def awaits_more_workers(self, scope: str, channel: str) -> bool:
        """Return whether jobs still wait for nodes that are about to name their queue groups."""
        if not self._engine.unknown(scope, channel, Need.GROUPS).awaited:
            return False
        return self._sender.clock() < self.spreads_until(scope)

    def spreads_until(self, scope: str) -> float:
        """Return when jobs and requests stop waiting for more workers. The first call sets that."""
        until = self._spread_until.setdefault(scope, self._sender.clock() + SPREAD_S)
        # A full replay log makes the publishers wait too, so it ends the spreading.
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
        """Return whether an unrouted message or a barrier is held for a node."""
        return node_id in self._sender.held and bool(self._sender.held[node_id].unrouted)

    def has_unrouted(self, scope: str) -> bool:
        """Return whether messages of a scope wait for the answer of a node that is not hidden."""
        self._sender.seal()  # the open batch may have unrouted messages too
        engine = self._engine
        waiting = [held.unrouted for x, held in self._sender.held.items() if engine.is_visible(x)]
        if engine.cluster.doubts.awaited():
            waiting.append(self._sender.replay.entries)
        return any(entry.audience.scope == scope for entries in waiting for entry in entries)

    def route_held(self) -> None:
        """Route the messages whose groups are known, and request the groups for the next ones."""
        engine = self._engine
        sender = self._sender
        self.spreading = False  # `_routable` sets it again if jobs still wait
        # A linked node is included even without unrouted entries: `_route` must release the rest.
        queues = {
            node_id: held
            for node_id, held in sorted(sender.held.items())
            if held.unrouted or held.follows_outbox
        }
        if not queues:
            # Forget the deadline of each scope that awaits no node, so that it can spread again.
            self._spread_until = {
                scope: until
                for scope, until in self._spread_until.items()
                if engine.unknown(scope).awaited
            }
            return
        sender.seal()
        self._route({node_id: self._routable(node_id, held) for node_id, held in queues.items()})
        for held in queues.values():
            self._request_groups(islice(held.unrouted, LOOKAHEAD))
        engine.set_alarm(sender.clock() + CHECK_INTERVAL_S)

    def report_unknown_groups(self, node_id: NodeId) -> None:
        """Report the jobs that may miss a queue group, before a node's held messages are dropped.

        `Held.shrink` reports no job that all known groups have got. But this node may have another.
        """
        peer = self._engine.cluster.peers.get(node_id)
        held = self._sender.held.get(node_id)
        if held is None or peer is None or peer.ended:
            return
        served = [entry for entry in held.unrouted if not entry.is_needed_by(node_id)]
        jobs = [x for x in served if x.messages and self._may_have_unknown_groups(peer, x)]
        if peer.up:
            self._sender.outbound.lose(held.stream, unknown=jobs)
        else:  # it has probably died, so only a flush that has waited for it reports the jobs
            for backlog in self._sender.outbound.backlogs:
                backlog.on_loss(held.stream, jobs)

    def abandon(self) -> None:
        """Stop waiting, because this node closes: send each linked node only its broadcasts.

        Its workers may miss jobs, so the node also gets a gap.
        """
        for node_id, held in [*self._sender.held.items()]:
            if held.unrouted and held.follows_outbox:
                held.replace({entry: _broadcast(entry, node_id) for entry in held.unrouted})
                self._sender.resume(node_id)
                self._sender.flag_gap(node_id)

    def _is_linked_or_held(self, node_id: NodeId) -> bool:
        return bool(self._engine.link_of(node_id)) or self._engine.cluster.is_held(node_id)

    def _request_groups(self, entries: Iterable[Unrouted]) -> None:
        for scope, channel in sorted({(x.audience.scope, x.audience.channel) for x in entries}):
            if channel and scope in self._scopes:  # a barrier has no channel
                self._scopes[scope].request(channel, Need.GROUPS, self._sender.clock())

    def _routable(self, node_id: NodeId, held: Held) -> list[Unrouted]:
        """Return a node's unrouted entries up to the first one that must wait.

        If that one waits only for more workers, set `spreading`.
        """
        if not self._is_linked_or_held(node_id):
            # The node's messages are about to be dropped. Other workers can take the promised jobs.
            return [x for x in held.unrouted if x.audience.promised_groups - x.served_groups]
        peer = self._engine.cluster.peers[node_id]
        routable: list[Unrouted] = []
        checked: set[tuple[str, str, bool]] = set()
        for entry in held.unrouted:
            scope = entry.audience.scope
            channel = entry.audience.channel
            # A shortcut: only the first entry of each case is checked. A case is the scope, the
            # channel, and whether the entry is older than the HELLO on the peer's latest link.
            case = scope, channel, entry.since < peer.groups.asked_at
            if isinstance(entry, Barrier):
                if self._barriers.blocks(node_id, entry):
                    break
            elif case not in checked:
                if self._may_have_unknown_groups(peer, entry):
                    break
                has_jobs = bool(self._unserved_groups(entry, [node_id]))
                if has_jobs and self.awaits_more_workers(scope, channel):
                    self.spreading = True
                    break
                checked.add(case)
            routable.append(entry)
        return routable

    def _may_have_unknown_groups(self, peer: KnownPeer, entry: Unrouted) -> bool:
        channel = entry.audience.channel
        state = self._scopes.get(entry.audience.scope)
        if state is None or not state.lacks_groups(peer.node, channel):
            return False
        # The peer's answer to the HELLO names its channels with queue groups. If the message is
        # older than the HELLO and its channel is not named, no group there is owed a job.
        return not peer.groups.rules_out(channel, entry.since)

    def _unserved_groups(self, entry: Unrouted, node_ids: Iterable[NodeId]) -> list[str]:
        groups = self._groups_on(entry, node_ids) | entry.audience.promised_groups
        return sorted(groups - entry.served_groups)

    def _groups_on(self, entry: Unrouted, node_ids: Iterable[NodeId]) -> set[str]:
        groups: set[str] = set()
        if (state := self._scopes.get(entry.audience.scope)) is not None:
            for node_id in node_ids:
                groups.update(state.members.grouped(node_id, entry.audience.channel).values())
        return groups

    def _route(self, routable: dict[NodeId, list[Unrouted]]) -> None:
        """Replace these entries of each node by their successors, and release what can be sent."""
        # An entry is routed for all its nodes at once, so that they can share its jobs.
        ready_nodes: dict[Unrouted, list[NodeId]] = {}
        for node_id, entries in routable.items():
            for entry in entries:
                ready_nodes.setdefault(entry, []).append(node_id)
        waiting_nodes = self._waiting_nodes(routable)

        # The oldest entry is first, so that the workers take turns in call order.
        successors: dict[NodeId, dict[QueueEntry, list[QueueEntry]]] = {x: {} for x in routable}
        for entry in sorted(ready_nodes, key=lambda entry: entry.since):
            waiting = waiting_nodes.get(entry, ())
            for node_id, routed in self._successors(entry, ready_nodes[entry], waiting):
                successors[node_id][entry] = routed

        for node_id, replaced in successors.items():
            held = self._sender.held[node_id]
            if replaced:
                held.replace(replaced)
            # An overflow may also have removed the last unrouted entry of a node.
            if replaced or (held.follows_outbox and not held.unrouted):
                self._sender.resume(node_id)
        self._report_missed_workers(ready_nodes)

    def _report_missed_workers(self, routed: dict[Unrouted, list[NodeId]]) -> None:
        """Report the jobs that have found no worker, although a sharded peer had announced one.

        Its workers have then left before this node could fetch their names. These jobs were never
        encoded, so the report uses a `stand_in`: an entry with only their number and time.
        """
        sender = self._sender
        missed = [x for x in routed if x.audience.expects_worker and not x.served_groups]
        if not missed:
            return
        # An entry that is still unrouted elsewhere may yet find a worker there.
        still_unrouted = set[Unrouted](sender.replay.entries)
        still_unrouted.update(*[held.unrouted for held in sender.held.values()])
        for entry in missed:
            if entry not in still_unrouted and entry.audience.scope in self._scopes:
                stream = sender.outbound.stream(routed[entry][0])  # the report names the first node
                sender.outbound.lose(stream, unsent=[stand_in(entry.publications, entry.since)])

    def _waiting_nodes(
        self, routable: dict[NodeId, list[Unrouted]]
    ) -> dict[Unrouted, list[NodeId]]:
        """Return the visible nodes for which an entry is not routable yet, though it is for others.

        This matters only for entries with promised groups: see `_successors`.
        """
        waiting: dict[Unrouted, list[NodeId]] = {}
        for entries in routable.values():
            for entry in entries:
                if entry.audience.promised_groups:
                    waiting[entry] = []
        if not waiting:
            return waiting
        for node_id in filter(self._engine.is_visible, routable):
            not_routable = {*self._sender.held[node_id].unrouted}.difference(routable[node_id])
            for entry in not_routable & waiting.keys():
                waiting[entry].append(node_id)
        return waiting

    def _successors(
        self, entry: Unrouted, node_ids: list[NodeId], waiting: Sequence[NodeId]
    ) -> Iterator[tuple[NodeId, list[QueueEntry]]]:
        """Serve an entry's groups, and yield what replaces it for each of these nodes."""
        # A group whose workers are only on `waiting` nodes is served when those route the entry. If
        # its job were sent now, it would join the end of their queue, out of order.
        later = self._groups_on(entry, waiting) - self._groups_on(entry, node_ids)
        groups = [group for group in self._unserved_groups(entry, node_ids) if group not in later]
        entry.served_groups = entry.served_groups.union(groups)
        is_scope_closed = entry.audience.scope not in self._scopes
        if groups and not is_scope_closed:
            yield from self._with_jobs(entry, node_ids, groups)
            return
        for node_id in node_ids:
            if is_scope_closed and (groups or entry.is_needed_by(node_id)):
                # Rare: this node has closed the scope, so it cannot choose workers any more. A
                # worker on that node may miss its job: report a possible loss, and flag a gap.
                self._sender.outbound.lose(self._sender.held[node_id].stream, unknown=[entry])
                yield node_id, [*_broadcast(entry, node_id), GAP_ENTRY]
            else:
                yield node_id, _broadcast(entry, node_id)

    def _with_jobs(
        self, entry: Unrouted, node_ids: list[NodeId], groups: list[str]
    ) -> Iterator[tuple[NodeId, list[QueueEntry]]]:
        """Yield each node's successors: each message of the entry, followed by its jobs there."""
        audience = entry.audience
        jobs = self._jobs
        batch = batch_in(entry)
        assert batch is not None
        rows_of: dict[NodeId, list[Row]] = {node_id: [] for node_id in node_ids}
        for row in batch.rows():
            for node_id in rows_of.keys() - audience.groups_only:
                rows_of[node_id].append(row)
            envelope, payload, headers, _, _ = row
            if audience.key is not None:  # the envelope of a broadcast lacks the key
                envelope = replace(envelope, key=audience.key)
            job = envelope, payload, headers, NO_NUMBER, NO_VALUE
            for group in groups:
                eligible = [*jobs.eligible_members(job, group)]
                # On one of these nodes, the job takes the entry's place, and so keeps its order.
                in_place = [(client, owner) for client, owner in eligible if owner in rows_of]
                if jobs.must_wait(job, group):
                    rank = entry.since, entry.serial, 0
                    jobs.wait_again(job, group, rank, batch.after, returned_by=())
                elif in_place:
                    client, owner = in_place[0]
                    rows_of[owner].append(jobs.assign(job, group, (client, owner)))
                elif jobs.forward(job, group, entry.since, batch.after):  # to any other node
                    self._engine.counters["jobs_rerouted"] += 1
                elif eligible or group in audience.promised_groups:  # a worker should have got it
                    stream = self._sender.outbound.stream(node_ids[0])
                    self._sender.outbound.lose(stream, unsent=[stand_in(1, entry.since)])
        for node_id, rows in rows_of.items():
            if batch.after:  # only a record of one message can carry the changes of a token
                successors = [entry_of(row, entry.since, batch.after) for row in rows]
            else:
                successors = entries_of(rows, entry.since)
            # If its jobs are returned, they must rank before later ones with the same time.
            for successor in successors if batch.after else successors[:1]:
                successor.serial = entry.serial
            yield node_id, successors


def _broadcast(entry: Unrouted, node_id: NodeId) -> list[QueueEntry]:
    """Return the successors of an entry for a node's ungrouped members. A barrier has none."""
    if entry.messages and node_id not in entry.audience.groups_only:
        return [entry.as_broadcast()]
    return []
