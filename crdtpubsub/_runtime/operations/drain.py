"""The steps of `Node.drain`: leave the channels, finish accepted work, refuse, and flush.

The rule: accepted work can still publish. The node refuses new messages only once that work has
finished or timed out, and even then it sends replies. `_api/draining.py` runs the steps:

    begin            refuses new clients and joins
    leave_channels   ends the memberships
    seal_if_idle     is polled; once the work has finished, it stops the services and seals
    is_flushed       is polled until the replies are sent and all messages are acknowledged
    end              records what is missing

If the wait for `seal_if_idle` times out, `warn_of_busy_loops`, `stop_services` and `seal` follow.

To *seal* the node is to refuse new messages. A *loop* is a `for` loop or a `handle` call of the
application that reads a client, not the event loop. It is *busy* while it has a current item or
queued ones. The accepted work consists of the busy loops, the unanswered requests, and the
functions that this node runs as an elected leader (`leader_jobs`). Apart from that name, a *job*
is a message for a *worker*, a member of a queue group.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice

from crdtpubsub._crdt.delta import MemberRow
from crdtpubsub._protocol.engine.messaging.queue_groups import GroupMember
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.loops import ReadLoop, ReadLoops
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.operations.flush import Flush, Missing
from crdtpubsub._runtime.operations.replies import Replies
from crdtpubsub._runtime.reports.logs import log, log_fields
from crdtpubsub._util.concurrency.callers import Caller
from crdtpubsub.errors import ClosedError


class Drain:
    """Concurrent calls of `drain` share this state. Methods raise `ClosedError` after `close`."""

    def __init__(self, core: Core, replies: Replies, loops: ReadLoops) -> None:
        self._core = core
        self._replies = replies
        self._loops = loops
        self._flush: Flush | None = None  # set by `begin`
        self.has_workers = False  # members of queue groups have left, and peers may have jobs
        self._last_metas: dict[tuple[str, Inbox], bytes] = {}  # of the memberships that it ended
        # Services that the accepted work may use, such as `Streams`. Each is a function that asks
        # the service to stop, without waiting. The service removes it when it has stopped.
        self.services: set[Callable[[], None]] = set()
        self.in_background = False  # a thread was asked to drain the node
        self.undelivered: Missing | None = None  # what `end` has found unacknowledged or lost

    def exclude_caller(self) -> None:
        """Do not wait for the work that cannot continue while the caller waits in `Node.drain`.

        For example, the body of a loop may call `drain`, which would then wait for itself.
        That holds if the loop's reader is the calling task or thread, or awaits that task.
        """
        self._core.leader_jobs.exclude_caller()
        self._loops.on_drain_called(Caller())

    def begin(self) -> None:
        core = self._core
        core.status.check()
        with core.lock:
            core.status.begin_drain()
            if self._flush is None:
                self._flush = Flush(core, later=True)  # also tracks the messages still to come
        core.leader_jobs.stop()

    def leave_channels(self) -> Iterator[None]:
        """End the memberships in batches. Yield after each, so that the caller can pause."""
        core = self._core
        core.status.check()
        with core.lock:
            listings = [
                (scope, core.engine.member_set(scope).listing(core.status.id))
                for scope in core.engine.scopes()
            ]
        staying = core.read(self._clients_that_outlive_drain)
        # A leader's client leaves only when its function has finished. `begin` has called `stop`
        # already, but this step needs its result: the ids of those clients.
        staying |= core.leader_jobs.stop()
        for scope, listing in listings:
            rows = (
                (channel, client, seq, extra)
                for channel, client, seq, extra in listing
                if client not in staying
            )
            memberships_max = core.config.slice_births
            while batch := list(islice(rows, memberships_max)):
                depart = partial(self._leave_batch, scope, batch)
                with contextlib.suppress(ClosedError):  # a scope that was closed meanwhile
                    core.submit(depart, expected=lambda: 0, while_sealed=True)
                yield

    def _clients_that_outlive_drain(self) -> set[str]:
        return {inbox.client for inbox in self._core.mailboxes.values() if inbox.outlives_drain}

    def _leave_batch(self, scope: str, rows: list[MemberRow]) -> int:
        self._lend_to_last_workers(scope, rows)
        # Messages that are already on their way to these members must still reach them. So `depart`
        # keeps a copy of the members, by which this node routes the messages that still arrive.
        self._core.scopes[scope].departed.on_leaving(rows)
        self._keep_metas(scope, rows)
        return self._core.leave(scope, [(channel, client) for channel, client, _, _ in rows])

    def _lend_to_last_workers(self, scope: str, rows: list[MemberRow]) -> None:
        """The last workers of a group get this node's waiting jobs, and so can finish them."""
        workers: dict[str, set[GroupMember]] = {}
        for channel, client, _, extra in rows:
            if extra.group:
                workers.setdefault(channel, set()).add((client, self._core.status.id))
                self.has_workers = True
        for channel, members in workers.items():
            self._core.dispatcher.jobs.before_removal(scope, channel, members)

    def _keep_metas(self, scope: str, rows: list[MemberRow]) -> None:
        """Copy the current metadata. A member may have changed or left since `rows` were listed."""
        members = self._core.engine.member_set(scope)
        for channel, client, _, _ in rows:
            mailbox = self._core.mailboxes.get(client)
            seq = members.clients(members.me, channel).get(client)
            if mailbox is not None and seq is not None:
                self._last_metas[channel, mailbox] = members.attributes(members.me, seq).meta

    def last_meta(self, channel: str, mailbox: Inbox) -> bytes | None:
        """Return the packed metadata of a member that the drain has made leave, or else None."""
        return self._last_metas.get((channel, mailbox))

    def seal_if_idle(self) -> bool:
        """Once accepted work is finished, stop the services, and then refuse new messages.

        Return whether they are refused. One transaction checks and refuses, so that no loop can
        take an item in between.
        """
        has_services = bool(self.services)

        def operation() -> bool:
            if (
                self._loops.is_still_busy()
                or self._replies_owed()
                or self._core.leader_jobs.awaited()
                or any(desk.running and not desk.auto_ack for desk in self._core.desks)
                or self._busy_loops()  # last, because it scans the idle loops too
            ):
                return False
            if not has_services:
                self._core.status.seal()
            return True

        is_idle = self._core.submit(operation, while_sealed=True)
        if not is_idle:
            return False
        self.stop_services()
        return not has_services  # otherwise a later call seals, once they have stopped

    def stop_services(self) -> bool:
        """Ask the services to stop; return whether all have."""
        services = self.services.copy()
        if services:
            # A request that needs a stopped service would fail on this node. So remove the unread
            # requests from the clients' queues, and tell their callers to ask another member.
            self._core.submit(self._replies.withdraw_all, while_sealed=True)
        for stop in services:
            stop()
        return not self.services

    def seal(self) -> None:
        """Refuse new messages, although the work is not finished."""
        core = self._core
        if self.services:
            text = (
                "%s: drain timed out before Streams had handed its streams over; they may be lost"
            )
            log.warning(text, core.status.name, extra=log_fields("drain_timeout", core.status.name))
        core.submit(core.status.seal, while_sealed=True)
        core.leader_jobs.give_up(core.status.name)

    def warn_of_busy_loops(self) -> None:
        core = self._core
        if busy := core.submit(self._busy_loops, while_sealed=True):
            log.warning(
                "%s: drain timed out while %d loop(s) still worked, with %d unread message(s), for "
                "example over client %.300r; they can no longer publish: raise the timeout",
                core.status.name,
                len(busy),
                sum(map(len, {loop.mailbox for loop in busy})),
                busy[0].mailbox.client,
                extra=log_fields("drain_timeout", core.status.name),
            )

    def _busy_loops(self) -> list[ReadLoop]:
        self._core.fan_out.deliver_batch()  # so that the mailboxes have all received messages
        return self._loops.find_busy()

    def _replies_owed(self) -> int:
        """A loop that has itself called `drain` cannot reply, so its requests do not count."""
        return self._replies.owed(self._loops.calling_drain())

    def is_flushed(self) -> bool:
        assert self._flush is not None
        self._core.status.check()
        # In this order, because a reply needs an acknowledgement too.
        return not self._replies_owed() and self._flush.is_settled()

    def end(self, deadline: float) -> None:
        """Record in `missing` the publications that are unacknowledged, or were lost meanwhile."""
        core = self._core
        if unanswered := self._replies_owed():
            text = "%s: drain timed out, and %d received requests are unanswered"
            log.warning(
                text,
                core.status.name,
                unanswered,
                extra=log_fields("drain_timeout", core.status.name),
            )
        assert self._flush is not None
        self.undelivered = self._flush.end()
        core.status.on_drained(deadline, waited_in_vain=bool(self.undelivered))
