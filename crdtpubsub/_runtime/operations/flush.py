"""The waits of `flush`, `drain` and `close` for acknowledgements.

A peer *owes* the acknowledgements of the messages that this node has queued for it. A `Backlog`
counts them for each peer, and also the messages that are lost during the wait. `flush` and `drain`
wait with a `Flush`. A closing node uses a `FinalFlush`, in these steps:

    should_wait   is called in each iteration of the I/O thread, until it returns False
    done          meanwhile names the peers that owe nothing, and so can get their goodbye early
    abandon       asks the peers to report a gap to the nodes that this one could not reach
    give_up       drops the remaining messages, and logs a warning

A closing node waits for six things:

    messages    peers owe acknowledgements, and still make progress
    jobs        other nodes are adopting its jobs, or taking their loans back
    discovery   the node is new, and the nodes that it has dialled have yet to answer; or it has
                just found its broker empty, and the other nodes may be reconnecting
    removals    it has removed members of other nodes, and no peer has confirmed that yet
    channels    a peer has not confirmed that it has the lasting channels
    returns     a publisher has not confirmed the messages that were returned before the close
"""

from collections.abc import Mapping
from math import inf
from typing import Final, NamedTuple

from crdtpubsub._protocol.delivery.ordering.last_removals import LastRemovals
from crdtpubsub._protocol.engine.membership.discovery import patience_s
from crdtpubsub._protocol.trips import ANSWER_TRIPS
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub.names import DEFAULT_SCOPE, NodeId

LAST_WAIT_S: Final = 0.25
"""The time to send the records that closing itself causes, even if the deadline has passed. These
are the pending removals, and the notices to the callers of requests that will get no reply."""

JOBS_WAIT_MIN_S: Final = 1.0
"""The time for the adoption of the jobs, even if the deadline has passed."""

RETURNS_WAIT_S: Final = 0.5
"""How long a closing node waits for the confirmation of its returns, plus `ANSWER_TRIPS`."""

Missing = dict[str, tuple[str, int]]
"""Node id, or the endpoint of an unknown node -> its name, and a number of messages."""


def request_acks(core: Core) -> None:
    core.transaction(core.dispatcher.request_acks, lambda: None)


def with_names(core: Core, counts: Mapping[NodeId, int]) -> Missing:
    """Requires the lock."""
    nodes = sorted(counts)
    names = core.engine.names_of(nodes)
    return {node_id: (name, counts[node_id]) for node_id, name in zip(nodes, names, strict=True)}


def _expects_reconnects(core: Core) -> bool:
    """Return whether to wait for nodes that may be reconnecting to the broker. Requires the lock.

    There may be no such nodes, so a timeout of this wait is no error. A node whose own clients get
    its messages does not wait: it is probably the only process of its application.
    """
    doubts = core.engine.cluster.doubts
    if not doubts.keeps_log:  # the replay log is gone, and so are the messages
        return False
    if not (core.status.awaits_reconnects and doubts.expects_reconnects):
        return False
    counters = core.snapshot()
    return counters["publications"] > 0 and counters["delivered"] == 0


NAMED_MAX: Final = 5
"""The most peers that the warning of `close` names."""


class Flush:
    """One wait for acknowledgements. The constructor requires the lock; call `end` after it."""

    def __init__(self, core: Core, *, later: bool = False) -> None:
        """Track the messages that were published so far; with `later`, also all that follow."""
        self._core = core
        self._recorded_missing: Missing | None = None
        self._backlog = core.dispatcher.backlog(later=later)

    def is_settled(self) -> bool:
        self._core.status.check()
        return self._core.read(self._is_settled)

    def record_if_settled(self) -> bool:
        """Return whether the wait is over. If so, record what `end` will report.

        A job that has a backup can be lent a moment later, and is then unconfirmed again.
        """

        def check_and_record() -> bool:
            if self._recorded_missing is None and self._is_settled():
                self._recorded_missing = self._missing()
            return self._recorded_missing is not None

        self._core.status.check()
        return self._core.read(check_and_record)

    def _is_settled(self) -> bool:
        return self._backlog.is_settled() and not _expects_reconnects(self._core)

    def _missing(self) -> Missing:
        return with_names(self._core, self._backlog.undelivered())

    def end(self) -> Missing:
        """Stop tracking; return the messages that are lost or unacknowledged."""

        def close_backlog() -> Missing:
            self._backlog.close()
            if self._recorded_missing is not None:
                return self._recorded_missing
            return self._missing()

        missing = self._core.mutate(close_backlog)
        self._core.reporter.log_returned()
        return missing


class _Progress(NamedTuple):
    """The state of one peer. A change of `owed` or of `accepted_at` counts as progress."""

    owed: int
    accepted_at: float  # when it last accepted a frame; a long message has many frames
    changed_at: float


class FinalFlush:
    """Decides how long a closing node waits for its peers.

    The I/O thread uses this class after publishing has stopped. The node waits while any peer makes
    progress. It gives up after `patience_s` without progress, 4 s by default: by then other nodes
    have hidden that peer. The node also waits for pending dials if the replay log has messages.

    All waits end `close_max_s` after the last advance, which `_has_advanced` defines.
    """

    def __init__(self, core: Core, now: float) -> None:
        self._core = core
        self._drain_deadline = max(core.status.drain_deadline, now + LAST_WAIT_S)
        self._deadline = min(now + core.status.close_max_s, self._drain_deadline)
        self._jobs_deadline = max(self._deadline, now + JOBS_WAIT_MIN_S)
        self._has_jobs = False
        self._silence_s = patience_s(core.config)
        self._undelivered: dict[NodeId, int] = {}  # what each peer owes, even if it is down
        self._owed: dict[NodeId, int] = {}  # the same, for the peers that this node waits for
        self._discovering = False  # a node may yet be found, and must get messages or a gap
        self._backlog = core.mutate(lambda: core.dispatcher.backlog(later=True))
        self.last_removals = core.read(lambda: LastRemovals(core.engine, core.sender))
        self._replicating = False  # a removal is pending, or a peer may yet confirm a change
        self._replicating_until = now + self._silence_s
        self._unconfirmed: list[NodeId] = []  # the publishers whose confirmation is awaited
        self._began_at = inf  # the first call of `should_wait`
        self._owing_at_last_goodbye: set[NodeId] | None = None
        self._progress: dict[NodeId, _Progress] = {}
        # Each peer's lowest: the messages that it owes, and minus the sent bytes of a long one.
        self._least_owed: dict[NodeId, tuple[int, int]] = {}
        self._least_job_work = inf, 0

    def should_wait(self, now: float) -> bool:
        self._began_at = min(self._began_at, now)
        with self._core.lock:
            self._update(now)
            has_advanced = self._has_advanced()
        status = self._core.status
        if has_advanced and not status.is_close_limited:
            self._deadline = min(now + status.close_max_s, self._drain_deadline)
            self._jobs_deadline = max(self._jobs_deadline, self._deadline)
        changed_at = [self._progress[node_id].changed_at for node_id in self._owed]
        progressing = now - max(changed_at, default=-inf) < self._silence_s
        replicating = self._replicating and now < self._replicating_until
        is_waiting = self._discovering or progressing or replicating or bool(self._unconfirmed)
        if (now < self._deadline and is_waiting) or (now < self._jobs_deadline and self._has_jobs):
            return True
        return self._pass_on_removals(now)

    def _update(self, now: float) -> None:
        """Find out what this node still waits for, and ask about removals. Requires the lock."""
        core = self._core
        counts = {
            node_id: count
            for node_id, count in sorted(self._backlog.owed().items())
            if not self._ended_without_members(node_id)
        }
        doubts = core.engine.cluster.doubts
        # A pending dial is worth the wait only if this node has something for a node that it finds:
        # the messages of the replay log, or a gap if it has published and then dropped that log.
        has_messages_or_gap = (
            bool(core.sender.replay.entries) or core.engine.cluster.discovery.has_outlasted_log
        )
        awaits_dials = has_messages_or_gap and bool(doubts.awaited())
        self._discovering = awaits_dials or _expects_reconnects(core)
        self._replicating = self.last_removals.ask() or bool(core.dispatcher.removals.pending)
        for scope in core.engine.scopes():
            self._replicating |= core.engine.replication.ask_about_lasting(scope)
        core.perform()
        self._has_jobs = not core.dispatcher.jobs.hand_over.is_done()
        self._unconfirmed = self._awaited_publishers(now)
        self._undelivered = {node_id: count for node_id, count in counts.items() if count}
        self._owed = {
            node_id: count for node_id, count in counts.items() if self._is_awaited(node_id, count)
        }
        for node_id, count in self._owed.items():
            link = core.sender.links.get(core.engine.link_of(node_id) or "")
            accepted_at = 0.0 if link is None else link.progress_at
            before = self._progress.get(node_id)
            if before is None or before.owed != count or before.accepted_at != accepted_at:
                self._progress[node_id] = _Progress(count, accepted_at, changed_at=now)

    def _has_advanced(self) -> bool:
        """Return whether messages or jobs are closer to their peers than ever. Requires the lock.

        Mere acknowledgements do not count: if each link breaks in the middle of a long message,
        they never end.
        """
        core = self._core
        has_advanced = False
        for node_id, count in self._owed.items():
            link = core.sender.link_of(node_id)
            owed = count, 0 if link is None else -link.outbox.chunked_bytes
            if owed < self._least_owed.get(node_id, (inf, 0)):
                self._least_owed[node_id] = owed
                has_advanced = True
        job_work = core.dispatcher.jobs.hand_over.work_left()
        if job_work < self._least_job_work:
            self._least_job_work = job_work
            has_advanced = True
        return has_advanced

    def _awaited_publishers(self, now: float) -> list[NodeId]:
        engine = self._core.engine
        round_trip_to = engine.cluster.round_trips.to
        return [
            node_id
            for node_id in filter(engine.link_of, engine.returns.unconfirmed_since_close())
            if now < self._began_at + RETURNS_WAIT_S + ANSWER_TRIPS * round_trip_to(node_id)
        ]

    def _is_awaited(self, node_id: NodeId, count: int) -> bool:
        """Return whether to wait for a peer that owes `count` acknowledgements."""
        engine = self._core.engine
        # A peer that refuses connections stays visible until another node has confirmed that. A
        # closing node does not wait for this confirmation.
        if engine.cluster.has_refused(node_id):
            return False
        if count:
            return engine.is_visible(node_id)
        # The queue has only entries that the backlog does not count, such as requests and answers.
        # The refusals of later traffic would never end, so only the goodbye follows them.
        entries = self._core.sender.entries_for(node_id)
        has_earlier = any(entry.since <= self._began_at for entry in entries)
        return has_earlier and bool(engine.link_of(node_id))

    def _pass_on_removals(self, now: float) -> bool:
        """Stop delaying the pending removals; return whether there were any.

        A pending removal waits until its owner has acknowledged the earlier messages. That wait is
        over, so send it to the other nodes, and give it `LAST_WAIT_S` to leave.
        """
        removals = self._core.dispatcher.removals
        if not removals.pending:
            return False
        self._core.run_locked(removals.stop_waiting)
        self._deadline = self._replicating_until = now + LAST_WAIT_S
        return True

    def _ended_without_members(self, node_id: NodeId) -> bool:
        """Return whether a peer has ended before it named any member, as a short script does.

        It got the messages only in case it had members, so they do not count as lost.
        """
        engine = self._core.engine
        # Only the default scope shows that: any other may just have been opened on this node.
        is_unsynced = node_id in engine.replication.scopes[DEFAULT_SCOPE].unsynced.peers
        return is_unsynced and engine.cluster.has_refused(node_id)

    def peers_ready_for_goodbye(self) -> tuple[NodeId, ...]:
        """Return the linked peers that owe nothing, and so can get their goodbye.

        Return () while this node may still need its peers: for discovery, jobs, removals or
        returns, or to pass on a gap to a peer that has no link. Also return () if the same peers
        owe as at the last result, which has named the others already.
        """
        are_linked = all(map(self._core.engine.link_of, self._owed))
        needs_peers = self._discovering or self._has_jobs or self._replicating or self._unconfirmed
        if needs_peers or not are_linked:
            return ()
        if self._owed.keys() == self._owing_at_last_goodbye:
            return ()
        self._owing_at_last_goodbye = set(self._owed)
        with self._core.lock:
            linked = [peer.node for peer in self._core.engine.peers() if peer.linked]
        return tuple([node_id for node_id in linked if node_id not in self._owed])

    def flag_gaps_at_unlinked(self) -> None:
        """Let the peers that get a goodbye flag a gap at the nodes that will lack messages."""
        core = self._core
        cluster = core.engine.cluster
        with core.lock:
            unlinked = {node for node in self._undelivered if cluster.link_of(node) is None}
            if core.sender.replay.entries:  # these messages are for the nodes of pending dials
                unlinked.update(row.node_id for row in cluster.doubts.unanswered() if row.node_id)
            core.engine.abandon(unlinked)

    def give_up(self) -> None:
        """Drop and count the messages that peers have not accepted, and log one warning."""
        core = self._core
        with core.lock:
            cluster = core.engine.cluster
            replay = core.sender.replay
            # Count the messages for the nodes that have never answered, and then those for the
            # peers. Each `|=` on this `Counter` keeps the larger count of a node.
            counts = self._backlog.undiscovered()
            if replay.entries:
                # Add each dialled endpoint where a process runs, even if peers consider it down.
                overdue = map(NodeId, cluster.doubts.overdue_processes())
                counts |= dict.fromkeys(overdue, replay.publications)
            # If the broker was never reached, `undiscovered` has an entry under its name. Delete
            # that: `_warn_of_unanswered_seeds` has the warning for it. `del` ignores a missing key.
            del counts[NodeId(cluster.doubts.unreached_broker)]
            counts |= self._undelivered
            dropped = [
                f"{count} for {name}{self._down_note(NodeId(node_id))}"
                for node_id, (name, count) in with_names(core, counts).items()
            ]
            for node_id in self._undelivered:
                core.sender.give_up(node_id)
        seeds = self._unanswered_seeds()
        if not counts:
            self._warn_of_unanswered_seeds(seeds)
            return
        # `drain` sets `close_max_s` to 0 if it has raised an error that names these messages.
        if core.status.close_max_s:
            others = len(dropped) - NAMED_MAX
            advice = "call flush first to wait longer"
            if counts.keys() <= set(seeds):
                advice = "no seed has answered, so run `crdtpubsub doctor` with the same settings"
            log.warning(
                "%s: closed, and dropped messages; %s, and check why peers did not accept in time: "
                "%s%s",
                core.status.name,
                advice,
                ", ".join(dropped[:NAMED_MAX]),
                f", and more for {others} other peers" if others > 0 else "",
                extra=log_fields("close_dropped", core.status.name),
            )

    def _down_note(self, node_id: NodeId) -> str:
        """Distinguish a failed peer from its replacement, which may have the same name."""
        engine = self._core.engine
        is_down = node_id in engine.cluster.peers and not engine.is_visible(node_id)
        return f" (node {node_id[:8]}, which is down)" if is_down else ""

    def _unanswered_seeds(self) -> list[str]:
        cluster = self._core.engine.cluster
        with self._core.lock:
            has_found_cluster = not cluster.doubts.keeps_log and cluster.growth.admissions > 0
            return [] if has_found_cluster else cluster.discovery.seeds.unanswered()

    def _warn_of_unanswered_seeds(self, seeds: list[str]) -> None:
        core = self._core
        cluster = core.engine.cluster
        published = core.read(core.snapshot).get("publications", 0)
        published -= len(core.dispatcher.jobs.table.jobs)  # these are saved, or raise
        if not seeds:
            return
        text = (
            "%s: closed without reaching a seed (%s); %s. Check the address and the cluster name; "
            "`crdtpubsub doctor` tests the seeds"
        )
        if cluster.broker in seeds:
            text = (
                "%s: closed without reaching a node through %s; %s. `crdtpubsub doctor` tests the "
                "broker"
            )
        effect = "this node has seen none of the cluster's members"
        if published > 0:
            effect = f"the cluster missed {published} message(s)"
        log.warning(
            text,
            core.status.name,
            ", ".join(seeds[:8]),
            effect,
            extra=log_fields("closed_isolated", core.status.name),
        )
