"""State shared by callers and the I/O thread: the engine, its lock, and the mailboxes."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from time import monotonic
from typing import Final, Protocol, TypeVar, TypeVarTuple

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.fair_lock import FairLock
from crdtpubsub.config import Config
from crdtpubsub.engine import effects as ef
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.engine import Engine
from crdtpubsub.errors import ClosedError, CrdtPubSubError
from crdtpubsub.links.performer import Performer
from crdtpubsub.links.sender import Sender
from crdtpubsub.names import NodeId
from crdtpubsub.runtime import notices
from crdtpubsub.runtime.exits import ExitDue, exits_due
from crdtpubsub.runtime.fast.fan_out import FanOut
from crdtpubsub.runtime.fast.send import DirectSender
from crdtpubsub.runtime.fast.stream import Stream
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.limits import COUNTED, LIMIT_NOTICES
from crdtpubsub.runtime.mailbox import Mailbox
from crdtpubsub.runtime.member_cache import MemberCaches
from crdtpubsub.runtime.message import Exit, MakeMessage, Message, Run
from crdtpubsub.runtime.reports import Reporter
from crdtpubsub.runtime.ticket import Ticket
from crdtpubsub.runtime.watch_feeds import Watchers, WatchFeed
from crdtpubsub.transport.base import Transport

__all__ = ["Core"]

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

CLOSE_MAX_S: Final = 8.0
"""Maximum time that a closing node waits for slow peers that still make progress.

Less than the 10 s that `docker stop` and supervisord give a process.
"""


class LossObserver(Protocol):
    """A caller that waits for publications to be acknowledged."""

    def on_loss(self, node_id: NodeId, publications: int) -> None:
        """Record that `publications` messages to `node_id` were lost."""
        ...


class Core:
    """The engine, its lock, and the local state that its effects change.

    No user code, logging, payload codec, wake-up or blocking call may run under the lock. Wake-ups
    are queued for `run_deferred`, and log lines for `report_notes`.
    """

    def __init__(
        self,
        engine: Engine,
        sender: Sender[Stream],
        transport: Transport,
        lock: FairLock,
        config: Config,
    ) -> None:
        self.engine = engine
        self.sender = sender
        self.transport = transport
        self.lock = lock
        lock.run_postponed = self._run_postponed
        self.ran_postponed = False  # postponed operations ran: the I/O thread must not sleep yet
        self.direct_sender = DirectSender(sender)
        self.outgoing = False  # records may have been queued since the last `send_queued`
        self.exits_owed: Sequence[tuple[ExitDue, int]] = ()  # by the current write; see `recover`
        self.config = config
        self.name = engine.info.name
        sender.sent.on_loss = self._on_loss
        sender.sent.on_limit = self.report_limit
        self.performer: Performer  # set by `Runtime`
        self.tickets: dict[int, Ticket] = {}
        self.counters: Counter[str] = Counter()
        self.mailboxes: dict[str, Inbox] = {}
        self.message: MakeMessage = Message  # creates a `CodedMessage` if there is a codec
        self.dials: list[ef.Connect | ef.Redial | ef.Disconnect] = []  # for the I/O thread
        self.mid_frame = False  # a frame may be half processed: do not acknowledge
        self.overflowed: list[str] = []  # to remove: clients closed by overflow or a finalizer
        self.lost_in_drain: dict[NodeId, int] | None = None  # None until a drain begins
        self.at_end: list[Callable[[], object]] = []  # called under the lock
        self.backlogs: list[LossObserver] = []
        self.close_max_s = CLOSE_MAX_S
        self.sleeping = False  # the I/O thread is blocked in poll; new work must wake it
        self.sleep_until = 0.0
        self.member_caches = MemberCaches()
        self.bell = Bell()
        self.ring_due = False  # `run_deferred` must ring `bell`
        self.to_wake: set[Bell] = set()
        self.notes: deque[ef.PeerChanged | ef.Noted] = deque()
        self.reporter = Reporter(self.name, self.counters, lock)
        self.tallies = self.reporter.tallies
        self.fan_out = FanOut(self, partial(self.tallies.add, notices.slow_consumer))
        self.watchers = Watchers(engine, self._watcher_behind)
        self.attach_caches(self.member_caches)
        engine.serve_readers(self._is_observed)

    # ---------------------------------------------------------------- for callers

    def transaction(
        self, operation: Callable[[*Ts], T], expected: Callable[[*Ts], T], *args: *Ts
    ) -> T:
        """Run `operation(*args)` under the lock, then the wake-ups that it caused.

        The operation may raise `CrdtPubSubError` only before it changes anything. After any other
        exception, such as KeyboardInterrupt, derived state is rebuilt before the lock is released.

        A reentrant call (from a signal handler or a finalizer) postpones the operation until the
        interrupted call ends, and returns `expected(*args)`.
        """
        try:
            with self.lock as interrupted:
                if interrupted:
                    result = expected(*args)
                    self.postpone(partial(operation, *args))
                    return result
                try:
                    result = operation(*args)
                    wake = self.outgoing and self.send_queued()
                except CrdtPubSubError:
                    raise
                except BaseException:
                    self.recover()
                    raise
            if wake or self.to_wake or self.ring_due:
                self.run_deferred(wake=wake)
        except CrdtPubSubError:
            raise
        except BaseException:
            self.wake_all()
            raise
        return result

    def postpone(self, operation: Callable[[], object]) -> None:
        """Queue `operation` for the next holder of the lock, at the latest the I/O thread."""
        self.lock.postponed.append(operation)
        self.transport.wake()

    def _run_postponed(self) -> None:
        """Run the postponed operations. The lock calls this as soon as it is acquired."""
        postponed = self.lock.postponed
        while postponed:
            self.ran_postponed = True
            operation = postponed.popleft()
            try:
                operation()
            except ClosedError:
                pass  # the node or the client was closed meanwhile
            except CrdtPubSubError as error:
                self.notes.append(ef.Noted("postponed_call_failed", str(error), ""))
            except Exception as error:  # noqa: BLE001  (not the error of the lock's holder)
                self.recover()
                self.notes.append(ef.Noted("postponed_call_failed", repr(error), ""))
            except BaseException:
                self.recover()
                raise

    # ---------------------------------------------------------------- under the lock

    def perform(self) -> None:
        """Perform the pending effects of the engine, or queue them for the I/O thread."""
        self.outgoing = True
        self.performer.perform()

    def send_taken(self) -> None:
        """Acknowledge the processed frames of each peer. Call without the lock."""
        if self.performer.taken and not self.mid_frame:
            with self.lock:
                self.performer.send_taken()

    def report_limit(self, what: str, subject: str, times: int) -> None:
        """Tally a notice that the limit `what` was reached. The caller updates the counter."""
        self.tallies.add(LIMIT_NOTICES[what], subject, times)

    def _on_loss(self, node_id: NodeId, unsent: int, unknown: int) -> None:
        if self.lost_in_drain is not None:
            self.lost_in_drain[node_id] = self.lost_in_drain.get(node_id, 0) + unsent + unknown
        for backlog in self.backlogs:
            backlog.on_loss(node_id, unsent + unknown)
        if unsent:
            self.tallies.add(notices.lost_unsent, node_id, unsent)
        if unknown:
            self.tallies.add(notices.lost_unknown, node_id, unknown)

    def queue(self, message: Message, clients: tuple[str, ...]) -> None:
        """Queue `message` for each of the local `clients`."""
        self.fan_out.put(clients, message)

    def flush(self, scope: str) -> None:
        """Queue the pending membership changes of `scope`, so that they precede a publication."""
        if self.engine.pending(scope):
            self.engine.handle(ev.Flush(scope), monotonic())
            self.perform()

    def set_age(self, message: Message | Run, max_age_ms: int, waited_ms: int = 0) -> None:
        """Add `waited_ms` to the age of `message`, and set its age limit (0 for none)."""
        message._set_age(waited_ms, max_age_ms)  # noqa: SLF001  (hidden from users)
        if max_age_ms:
            self.fan_out.expiring = True

    def wake_ticket(self, ticket: Ticket) -> None:
        """Schedule a wake-up for the waiters of `ticket`."""
        ticket.ready = True  # first, because a new waiter checks this flag
        if ticket.bell.wakers:
            self.to_wake.add(ticket.bell)

    def mailbox_of(self, client: str) -> Mailbox | None:
        """Return the mailbox of `client`, or None if it is unknown or receives no messages."""
        mailbox = self.mailboxes.get(client)
        return mailbox if isinstance(mailbox, Mailbox) else None

    def abandon(self, mailbox: Inbox) -> None:
        """Close an unreferenced client's mailbox, and have the I/O thread end its memberships.

        Takes no lock of this node, because the calling finalizer can interrupt any code.
        """
        mailbox.closed = True
        self.overflowed.append(mailbox.client)
        self.transport.wake()

    def awaits_removal(self, client: str) -> bool:
        """Return whether an overflow or a finalizer has closed this registered client."""
        # `overflowed` may still name an earlier client of this id.
        return self.mailboxes[client].closed and client in self.overflowed

    def remove_closed(self, client: str) -> None:
        """End all memberships of a closed client, and unregister it."""
        while not self.remove_batch(client):
            pass

    def remove_batch(self, client: str) -> bool:
        """End one batch of a closed client's memberships; return whether none remain."""
        mailbox = self.mailboxes.get(client)
        if mailbox is None or not mailbox.closed:
            return True  # the application closed the client meanwhile
        channels = sorted(islice(mailbox.channels, self.config.transfer_births))
        if channels:  # without memberships, the scope may already be closed
            rows = [(self.engine.me, channel, client) for channel in channels]
            self.engine.handle(ev.LeaveMany(mailbox.scope, rows, by_client=True), monotonic())
            self.perform()
            mailbox.leave(channels)
        if mailbox.channels:
            return False
        self.forget(client)
        return True

    def forget(self, client: str) -> None:
        """Unregister a closed client, which frees its id."""
        self.engine.replacing.discard(client)
        self.mailboxes[client].forget()
        del self.mailboxes[client]

    def give_up(self) -> None:
        """Fail all open tickets and run the `at_end` callbacks, because this node is closing."""
        for ticket in dict.fromkeys(self.tickets.values()):
            ticket.give_up()
            self.wake_ticket(ticket)
        self.tickets.clear()
        for end in self.at_end:
            end()

    def attach_caches(self, member_caches: MemberCaches) -> None:
        """Attach `member_caches`, so that membership changes keep them current."""
        self.member_caches, member_caches.expected.to_wake = member_caches, self.to_wake
        self.watchers.set_cached(member_caches)

    def _is_observed(self, scope: str, channel: str) -> bool:
        """Return whether the channel has a watcher, or a caller that waits for its members."""
        expected = self.member_caches.expected
        return self.watchers.wants(scope, channel) or expected.wants(scope, channel)

    def _watcher_behind(self, feed: WatchFeed, changes: int) -> None:
        self.counters["watch_resyncs"] += 1
        self.tallies.add(notices.slow_watcher, feed.watched, changes)

    def snapshot(self, *, settle: bool = True) -> dict[str, int]:
        """Return all counters. Requires the lock; pass `settle=False` in a reentrant call."""
        if settle:
            self.fan_out.settle()
        publications, gossip = self.sender.dropped()
        counters = Counter(dict.fromkeys(COUNTED, 0))
        counters.update(self.engine.counters)
        counters.update(dict(self.counters))  # a copy: frames are counted without the lock
        counters["mailbox_dropped"] = self.fan_out.dropped
        counters["mailbox_bytes"] = self.fan_out.queued_bytes
        counters["expired"] += self.fan_out.expired
        counters.update({f"transport_{k}": v for k, v in self.transport.stats.items()})
        counters["dropped_publications"] += publications
        counters["dropped_gossip"] += gossip
        sent = self.sender.sent
        counters["publications_sent"] = sent.publications
        counters["expired"] += sent.expired
        counters["publications_acknowledged"] = sent.acknowledged
        counters["publications_unacknowledged"] = sent.unknown
        counters["publications_unsent"] = sent.unsent
        counters["outbox_bytes"] = self.sender.queued_bytes()
        counters["outboxes_bytes"] = self.sender.budget.bytes
        counters["outboxes_full"] = self.sender.budget.refused
        counters["dropped_urgent"] = self.sender.dropped_urgent()
        return dict(counters)

    def send_answers(self) -> bool:
        """Answer confirmed messages; return whether the I/O thread must be woken.

        Call without the lock, and before waking the readers, which may run for milliseconds.
        """
        with self.lock:
            self.engine.answer()
            self.perform()
            return self.send_queued()

    def send_queued(self) -> bool:
        """Send queued frames directly if possible; return whether to wake the I/O thread."""
        self.outgoing = False
        if not self.sleeping:
            return False
        self.direct_sender.send_ready()
        return self.must_wake()

    def must_wake(self) -> bool:
        """Return whether the I/O thread would sleep longer than the queued work allows."""
        if not self.sleeping:
            return False
        return self.busy or self.engine.next_flush() < self.sleep_until

    @property
    def busy(self) -> bool:
        """Whether the I/O thread has work to do immediately."""
        work = self.dials or self.sender.lagging or self.overflowed or self.notes
        return bool(self.sender.ready or work)

    # ---------------------------------------------------------------- recovery from interrupts

    def exits_due(self, event: ev.Event) -> Sequence[tuple[ExitDue, int]]:
        """Return each exit that `event` may cause, with its client's count of earlier exits."""
        return exits_due(self.engine, self.mailboxes, event)

    def recover(self) -> None:
        """Restore consistency after an exception, such as KeyboardInterrupt, interrupted a write.

        The set repairs itself (`MemberSet._rebuild`). This method drops or rebuilds the derived
        state, updates the peers, and queues every `Exit` that is owed. The caller finds the write
        applied to all, some or none of its members. A second interrupt restarts the recovery.
        """
        try:
            self._recover()
        except BaseException:
            self._recover()
            raise

    def _recover(self) -> None:
        self.counters["recovered"] += 1
        self.fan_out.forget()
        self.engine.recover()
        self.perform()
        self._reindex_channels()
        for counter, ticket in list(self.tickets.items()):
            if not self.engine.confirmed_groups.is_open(counter):  # its `Settled` was lost
                ticket.give_up()
                self.wake_ticket(ticket)
                del self.tickets[counter]
        self.sender.recover()
        self.member_caches.clear()
        self.to_wake.update([feed.bell for feed in self.watchers.feeds()])
        self.watchers.reset()
        scopes = self.engine.scopes()
        for exit_due, before in self.exits_owed:
            scope, channel, client = exit_due
            mailbox, closed = self.mailboxes.get(client), scope not in scopes
            if mailbox is None or mailbox.exits_total > before:
                continue
            if closed or client not in self.engine.set_of(scope).clients(self.engine.me, channel):
                mailbox.put_exit(Exit(channel, "closed" if closed else "removed"))

    def _reindex_channels(self) -> None:
        """Rebuild `Inbox.channels` of every local client from the member sets."""
        mailboxes, me = self.mailboxes, self.engine.me
        for mailbox in mailboxes.values():
            mailbox.leave([*mailbox.channels])
        for scope in self.engine.scopes():
            members = self.engine.set_of(scope)
            for channel in members.channels_of(me):
                for client in members.clients(me, channel):
                    if client in mailboxes:
                        mailboxes[client].enter(channel)

    def wake_all(self) -> None:
        """Wake every waiter, in case an interrupted `run_deferred` missed some.

        Call without the lock.
        """
        self.to_wake.update([box.bell for box in [*self.mailboxes.values()] if box.has_bell])
        self.to_wake.update([feed.bell for feed in self.watchers.feeds()])
        self.member_caches.expected.touch_all()
        self.ring_due = True
        self.run_deferred(wake=True)

    # ---------------------------------------------------------------- after the lock

    def run_deferred(self, *, wake: bool) -> None:
        """Run the wake-ups queued under the lock. If `wake` is true, wake the I/O thread too."""
        if wake:
            self.sleeping = False
            self.transport.wake()
        while self.to_wake:
            self._ring()
        if self.ring_due:
            self.ring_due = False
            self.bell.ring()

    def _ring(self) -> None:
        bells = [*self.to_wake]
        failed: list[Exception] = []
        try:
            self.to_wake.difference_update(bells)  # first, so that a concurrent add is not lost
            for bell in bells:
                try:
                    bell.ring()
                except Exception as error:  # noqa: BLE001  (wake the other waiters first)
                    failed.append(error)
        except BaseException:  # an interrupt
            self.to_wake.update(bells)
            raise
        if failed:
            raise failed[0]

    def report_notes(self) -> None:
        """Log the queued notes, and pass them to the readers of `events`.

        Only the I/O thread may call this. Other threads would run the log handlers themselves, and
        a handler may wait for the caller's event loop.
        """
        while self.notes:
            self.reporter.report(self.notes.popleft())

    def close_clients(self) -> None:
        """Close all mailboxes, and wake their readers."""
        with self.lock:
            self.fan_out.settle()
            for mailbox in self.mailboxes.values():
                mailbox.closed = True
                if mailbox.has_bell:
                    self.to_wake.add(mailbox.bell)
        self.run_deferred(wake=False)

    def end(self) -> None:
        """Finish the shutdown: wake all waiters, and report the remaining notices."""
        self.close_clients()
        with self.lock:
            self.to_wake.update([feed.bell for feed in self.watchers.feeds()])
            self.ring_due = True
            self.give_up()
        self.run_deferred(wake=False)
        self.report_notes()
        self.reporter.report_due(float("inf"), self.transport.stats)
