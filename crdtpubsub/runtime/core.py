"""What callers and the I/O thread share: the engine, its lock, and what its effects change here."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from time import monotonic
from typing import Final, Protocol, TypeVar, TypeVarTuple

from crdtpubsub import fast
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
from crdtpubsub.runtime.fast.stream import Stream
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.limits import COUNTED, LIMIT_TOLD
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
"""The longest a closing node waits for peers that are slow but go on taking messages.

Less than the 10 s that `docker stop` and supervisord give a process.
"""


class LossObserver(Protocol):
    """Somebody who waits until messages are acknowledged."""

    def on_loss(self, node_id: NodeId, publications: int) -> None:
        """Take note that these messages to a node are lost."""
        ...


class Core:
    """The engine under its lock, and the effects of what it decides.

    Under the lock: no user code, no log, no payload codec, no wake-up, no blocking call. What
    an effect asks of these is noted, and done by `run_deferred` once the lock is free.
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
        self.caught_up = False  # postponed operations ran: the I/O thread sees to what they caused
        self._sends_here = fast.enabled
        self.outgoing = (
            False  # something may have been queued for peers since the last `send_queued`
        )
        self.exits_owed: Sequence[tuple[ExitDue, int]] = ()  # by the write under way, see `recover`
        self.config = config
        self.name = engine.info.name
        sender.sent.on_loss = self._lost
        sender.sent.on_limit = self.limit
        self.performer: Performer  # set by `Runtime`
        self.tickets: dict[int, Ticket] = {}
        self.counters: Counter[str] = Counter()
        self.mailboxes: dict[str, Inbox] = {}
        self.message: MakeMessage = Message  # with a codec it makes a `CodedMessage`
        self.dials: list[ef.Connect | ef.Redial | ef.Disconnect] = []  # for the I/O thread
        self.partly = False  # the I/O thread may have taken part of a frame: that is not told
        self.overflowed: list[str] = []  # clients closed by a full queue or a finalizer: they leave
        self.lost_in_drain: dict[NodeId, int] | None = None  # from the begin of a drain on
        self.at_end: list[Callable[[], object]] = []  # called under the lock
        self.backlogs: list[LossObserver] = []  # that somebody waits for
        self.close_max_s = CLOSE_MAX_S
        self.sleeping = False  # the I/O thread polls, and would like to be woken
        self.sleep_until = 0.0
        self.member_caches = MemberCaches()
        self.bell = Bell()
        self.pulse = False
        self.to_wake: set[Bell] = set()
        self.notes: deque[ef.PeerChanged | ef.Noted] = deque()
        self.reporter = Reporter(self.name, self.counters, lock)
        self.tallies = self.reporter.tallies
        self.fan_out = FanOut(self, partial(self.tallies.add, notices.slow_consumer))
        self.watchers = Watchers(engine, self._watcher_behind)
        self.read(self.member_caches)
        engine.serve_readers(self._is_read)

    # ---------------------------------------------------------------- for callers

    def transaction(
        self, operation: Callable[[*Ts], T], expected: Callable[[*Ts], T], *args: *Ts
    ) -> T:
        """Run `operation(*args)` under the lock, and then the wake-ups that it caused.

        What it raises of our own errors, it raises before it changes anything. If anything else
        breaks in, a KeyboardInterrupt say, derived state is made anew before the lock is free.

        In the middle of another call of the same thread (in a signal handler, in a finalizer) the
        operation is postponed until that call ends, and this returns `expected(*args)`.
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
            if wake or self.to_wake or self.pulse:
                self.run_deferred(wake=wake)
        except CrdtPubSubError:
            raise
        except BaseException:
            self.wake_all()
            raise
        return result

    def postpone(self, operation: Callable[[], object]) -> None:
        """Have the next thread that takes the lock run it; the I/O thread does, if no other."""
        self.lock.postponed.append(operation)
        self.transport.wake()

    def _run_postponed(self) -> None:
        """Under the lock, before anything else is done there."""
        postponed = self.lock.postponed
        while postponed:
            self.caught_up = True
            operation = postponed.popleft()
            try:
                operation()
            except ClosedError:
                pass  # the node or the client was closed meanwhile
            except CrdtPubSubError as error:
                self.notes.append(ef.Noted("postponed_call_failed", str(error), ""))
            except Exception as error:  # noqa: BLE001  (who takes the lock now did not ask for it)
                self.recover()
                self.notes.append(ef.Noted("postponed_call_failed", repr(error), ""))
            except BaseException:
                self.recover()
                raise

    # ---------------------------------------------------------------- under the lock

    def perform(self) -> None:
        """Do what the engine has asked for, or note it for later."""
        self.outgoing = True
        self.performer.perform()

    def send_taken(self) -> None:
        """Tell each peer how much of its frames was taken. Not under the lock."""
        if self.performer.taken and not self.partly:
            with self.lock:
                self.performer.send_taken()

    def limit(self, what: str, whom: str, times: int) -> None:
        """Something reached its limit; it is counted elsewhere. Under the lock."""
        self.tallies.add(LIMIT_TOLD[what], whom, times)

    def _lost(self, node_id: NodeId, unsent: int, unknown: int) -> None:
        if self.lost_in_drain is not None:
            self.lost_in_drain[node_id] = self.lost_in_drain.get(node_id, 0) + unsent + unknown
        for backlog in self.backlogs:
            backlog.on_loss(node_id, unsent + unknown)
        if unsent:
            self.tallies.add(notices.lost_unsent, node_id, unsent)
        if unknown:
            self.tallies.add(notices.lost_unknown, node_id, unknown)

    def queue(self, message: Message, clients: tuple[str, ...]) -> None:
        """Queue one message for each of these clients of this node."""
        self.fan_out.put(clients, message)

    def flush(self, scope: str) -> None:
        """What I wrote before goes out before what I say."""
        if self.engine.pending(scope):
            self.engine.handle(ev.Flush(scope), monotonic())
            self.perform()

    def expires(self, message: Message | Run, max_age_ms: int, waited_ms: int = 0) -> None:
        """That one has waited so long elsewhere, and may wait so long in all; 0: for ever."""
        message._grow(waited_ms, max_age_ms)  # noqa: SLF001  (users have messages, too)
        if max_age_ms:
            self.fan_out.ages = True

    def tell(self, ticket: Ticket) -> None:
        """Wake who waits for it, once the lock is free."""
        ticket.told = True  # first: who begins to wait looks at it
        if ticket.bell.wakers:
            self.to_wake.add(ticket.bell)

    def reader(self, client: str) -> Mailbox | None:
        """The queue of that client; None if it is not here, or gets no messages."""
        mailbox = self.mailboxes.get(client)
        return mailbox if isinstance(mailbox, Mailbox) else None

    def abandon(self, mailbox: Inbox) -> None:
        """Have the I/O thread end the memberships of that client, which nobody can read any more.

        For finalizers, which run in the middle of anything: it takes no lock of this node.
        """
        mailbox.closed = True
        self.overflowed.append(mailbox.client)
        self.transport.wake()

    def remove_closed(self, client: str) -> None:
        """A client that was closed for its user is no member any more: nobody shall count on it."""
        while not self.remove_some(client):
            pass

    def remove_some(self, client: str) -> bool:
        """End some hundred of its memberships; whether that was all."""
        mailbox = self.mailboxes.get(client)
        if mailbox is None or not mailbox.closed:
            return True  # closed by its user meanwhile
        channels = sorted(islice(mailbox.channels, self.config.transfer_births))
        if channels:  # else its scope may be closed
            rows = [(self.engine.me, channel, client) for channel in channels]
            self.engine.handle(ev.LeaveMany(mailbox.scope, rows, by_client=True), monotonic())
            self.perform()
            mailbox.leave(channels)
        if mailbox.channels:
            return False
        self.forget(client)
        return True

    def forget(self, client: str) -> None:
        """That client is closed, and its id is free."""
        self.engine.replacing.discard(client)
        self.mailboxes[client].forget()
        del self.mailboxes[client]

    def give_up(self) -> None:
        """This node ends: nobody will answer."""
        for ticket in dict.fromkeys(self.tickets.values()):
            ticket.give_up()
            self.tell(ticket)
        self.tickets.clear()
        for end in self.at_end:
            end()

    def read(self, member_caches: MemberCaches) -> None:
        """Keep these as the members are."""
        self.member_caches, member_caches.expected.to_wake = member_caches, self.to_wake
        self.watchers.read(member_caches)

    def _is_read(self, scope: str, channel: str) -> bool:
        """Whether somebody watches that channel, or waits for its members."""
        expected = self.member_caches.expected
        return self.watchers.wants(scope, channel) or expected.wants(scope, channel)

    def _watcher_behind(self, feed: WatchFeed, changes: int) -> None:
        self.counters["watch_resyncs"] += 1
        self.tallies.add(notices.slow_watcher, feed.watched, changes)

    def snapshot(self, *, settle: bool = True) -> dict[str, int]:
        """Every counter there is. Under the lock; in the middle of another call do not `settle`."""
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

    def answer(self) -> bool:
        """Tell publishers what became of confirmed messages; whether to wake the I/O thread for it.

        Before their readers are woken, who may take milliseconds. Not under the lock.
        """
        with self.lock:
            self.engine.answer()
            self.perform()
            return self.send_queued()

    def send_queued(self) -> bool:
        """Say what is queued, from this thread if it may; whether to wake the I/O thread for it."""
        self.outgoing = False
        if not self.sleeping:
            return False
        if self._sends_here and self.sender.ready:
            self.sender.send_here(monotonic())
        return self.must_wake()

    def must_wake(self) -> bool:
        """Whether the I/O thread sleeps longer than what was just queued allows."""
        if not self.sleeping:
            return False
        return self.busy or self.engine.next_flush() < self.sleep_until

    @property
    def busy(self) -> bool:
        """Whether there is something for the I/O thread to do at once."""
        work = self.dials or self.sender.lagging or self.overflowed or self.notes
        return bool(self.sender.ready or work)

    # ---------------------------------------------------------------- when it was broken into

    def exits_due(self, event: ev.Event) -> Sequence[tuple[ExitDue, int]]:
        """Whose `Exit` this write of mine may bring, and how many come to him before it."""
        return exits_due(self.engine, self.mailboxes, event)

    def recover(self) -> None:
        """An exception, a KeyboardInterrupt say, broke into a write: make good what it kept undone.

        The set mends itself (`MemberSet._rebuild`). All that is derived from it is dropped or
        counted anew, peers are told where this node stands, and who is owed an `Exit` gets it.
        What a caller sees is an operation that was done, or not, or for some of the members.
        Broken into itself, by the second Ctrl-C of who is in a hurry, it begins again.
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
        self._index()
        for counter, ticket in list(self.tickets.items()):
            if not self.engine.picking.is_open(counter):  # settled, and the word of it is lost
                ticket.give_up()
                self.tell(ticket)
                del self.tickets[counter]
        self.sender.recover()
        self.member_caches.lost()
        self.to_wake.update([feed.bell for feed in self.watchers.feeds()])
        self.watchers.lose()
        scopes = self.engine.scopes()
        for exit_due, before in self.exits_owed:
            scope, channel, client = exit_due
            mailbox, closed = self.mailboxes.get(client), scope not in scopes
            if mailbox is None or mailbox.exits_told > before:
                continue
            if closed or client not in self.engine.set_of(scope).clients(self.engine.me, channel):
                mailbox.put_exit(Exit(channel, "closed" if closed else "removed"))

    def _index(self) -> None:
        """The channels of each client of mine, made anew."""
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
        """Wake all waiters: an interrupted `run_deferred` may have forgotten some.

        Not under the lock.
        """
        self.to_wake.update([box.bell for box in [*self.mailboxes.values()] if box.made])
        self.to_wake.update([feed.bell for feed in self.watchers.feeds()])
        self.member_caches.expected.touch_all()
        self.pulse = True
        self.run_deferred(wake=True)

    # ---------------------------------------------------------------- after the lock

    def run_deferred(self, *, wake: bool) -> None:
        """What had to wait for the lock to be free: wake-ups."""
        if wake:
            self.sleeping = False
            self.transport.wake()
        while self.to_wake:
            self._ring()
        if self.pulse:
            self.pulse = False
            self.bell.ring()

    def _ring(self) -> None:
        bells, failed = [*self.to_wake], list[Exception]()
        try:
            self.to_wake.difference_update(bells)  # first: what comes from now on rings them again
            for bell in bells:
                try:
                    bell.ring()
                except Exception as error:  # noqa: BLE001  (who waits elsewhere is woken first)
                    failed.append(error)
        except BaseException:  # an interrupt
            self.to_wake.update(bells)
            raise
        if failed:
            raise failed[0]

    def report_notes(self) -> None:
        """Log them, and give them to who reads `events`. By the I/O thread alone: a handler of logs
        may wait for the event loop in which somebody joins or publishes.
        """
        while self.notes:
            self.reporter.report(self.notes.popleft())

    def close_clients(self) -> None:
        """They take nothing more, and whoever reads them is woken."""
        with self.lock:
            self.fan_out.settle()
            for mailbox in self.mailboxes.values():
                mailbox.closed = True
                if mailbox.made:
                    self.to_wake.add(mailbox.bell)
        self.run_deferred(wake=False)

    def end(self) -> None:
        """The node has ended: whoever waits hears of it, and all is told that was to be told."""
        self.close_clients()
        with self.lock:
            self.to_wake.update([feed.bell for feed in self.watchers.feeds()])
            self.pulse = True
            self.give_up()
        self.run_deferred(wake=False)
        self.report_notes()
        self.reporter.report_due(float("inf"), self.transport.stats)
