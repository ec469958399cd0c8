"""A running node: its lifecycle, and the entry points for calling threads.

A write runs in the caller's thread, under the lock, and is visible when the call returns. The
wake-ups that a write causes run after the lock is released.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import Final, NoReturn, TypeVar

from crdtpubsub.codec import Codec
from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.fair_lock import FairLock
from crdtpubsub.config import Config
from crdtpubsub.crdt.owner import Listing
from crdtpubsub.crdt.token import Token
from crdtpubsub.engine import events as ev
from crdtpubsub.engine.engine import Engine
from crdtpubsub.errors import (
    ClosedError,
    ConfigError,
    CrdtPubSubError,
    ForkedError,
    WouldBlockError,
)
from crdtpubsub.links.performer import Performer
from crdtpubsub.links.sender import Sender
from crdtpubsub.names import NodeId
from crdtpubsub.native import Thread, get_ident, thread
from crdtpubsub.runtime.addresses import Addresses
from crdtpubsub.runtime.confirmations import Confirmations
from crdtpubsub.runtime.core import Core
from crdtpubsub.runtime.driver import NodeDriver
from crdtpubsub.runtime.expected import expected_changes, expected_receipt
from crdtpubsub.runtime.fast.memory import keep_freed_memory
from crdtpubsub.runtime.fast.publish import Streams
from crdtpubsub.runtime.fast.receive import LoopReceiver
from crdtpubsub.runtime.fast.stream import Stream
from crdtpubsub.runtime.flush import Backlog, owed, request_acks
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.io_thread import GOODBYE_S, IOThread
from crdtpubsub.runtime.lifecycle import register_created, register_started
from crdtpubsub.runtime.logs import LogThread, log
from crdtpubsub.runtime.mailbox import Mailbox
from crdtpubsub.runtime.member_cache import MemberCaches
from crdtpubsub.runtime.memberships import MembershipWriter
from crdtpubsub.runtime.message import CodedMessage
from crdtpubsub.runtime.notices import REFUSED, NoticeBoard
from crdtpubsub.runtime.receipts import Outcome, Receipt, receipt_of
from crdtpubsub.transport import Security
from crdtpubsub.transport.zmq import ZmqTransport
from crdtpubsub.wire.codec import Decoder, Encoder, cluster_tag
from crdtpubsub.wire.messages import Addressed

__all__ = ["Runtime"]

T = TypeVar("T")

LATE_MAX_S: Final = 5.0
"""A node is unhealthy if its I/O thread is this far behind its deadline."""


class Runtime:
    """The internals of a running node. `Node` adds the public API and validates arguments."""

    def __init__(
        self,
        *,
        bind: str | None,
        seeds: tuple[str, ...],
        advertise: str | None,
        name: str | None,
        cluster: str,
        config: Config,
        security: Security | None = None,
        codec: Codec | None = None,
    ) -> None:
        self.config = config
        self.codec = codec
        self._given_name = name
        self._new_identity()
        self.endpoint = ""
        self.bell = Bell()  # rung after a change of any kind, by whichever thread makes it
        self.board = NoticeBoard()
        self.log_thread = LogThread(lambda: self.name)
        self.waited_for: set[object] = set()  # see `waiting.next_of`
        self.confirmations = Confirmations(self)
        self.membership_writer = MembershipWriter(self)
        self.core: Core  # set by the I/O thread at startup
        self.loop_receiver: LoopReceiver  # set by the I/O thread at startup
        self._addresses = Addresses(bind, advertise, seeds, cluster, config)
        self._tag = cluster_tag(cluster)
        self._security = security
        self._thread: Thread | None = None
        self._io_locks: tuple[Callable[[], bool], ...] = ()  # owner checks; see `_assemble`
        self._failed: BaseException | None = None
        self.member_caches = MemberCaches()
        self._closing = self.draining = self._forked = self._ended = False
        self.streams = Streams()
        self._published = 0
        register_created(self)

    def _new_identity(self) -> None:
        self._pid = os.getpid()
        self.id = NodeId(os.urandom(16).hex())
        self.name = self._given_name or f"node-{self.id[:8]}"

    # ---------------------------------------------------------------- lifecycle

    def start(self) -> None:
        """Start the I/O thread, which binds the socket and rings `bell` once `started`."""
        if self._pid != os.getpid():  # a fork that bypassed Python's fork hooks
            self.forked()
        name = f"crdtpubsub-{self.name}"
        try:
            self._thread = thread(self._run, name)
            register_started(self)
            if self._closing:
                raise ClosedError(f"node {self.name} was closed before it started")  # noqa: TRY301
            self._thread.start()
        except BaseException:  # out of threads, or interrupted; a started thread sees `_closing`
            self._closing, self._thread = True, None
            self.bell.ring()  # wake a concurrent `close`
            raise

    def started(self) -> bool:
        """Return whether startup has finished. If it failed, raise its error, once."""
        if self._failed is not None:
            error, self._failed = self._failed, None
            raise error
        return bool(self.endpoint)

    def stop(self) -> None:
        """Begin the shutdown that `Node.close` describes; `bell` rings once `ended`.

        Idempotent, non-blocking, and safe in any thread or finalizer.
        """
        if self._closing or self._forked:
            return
        self._closing = True  # also aborts a concurrent `start`
        self.streams.stopped = True
        self.member_caches.clear()
        if self.endpoint:
            self.core.transport.wake()

    def close(self) -> None:
        """Stop the node and wait for it: usually milliseconds; `FinalFlush` has the limits."""
        self.stop()
        if self._thread is None:
            self.board.close()  # the node never ran
        elif not self._forked:
            self._thread.join()

    def begin_drain(self) -> list[tuple[str, Listing]]:
        """Refuse new work from now on; return the memberships to end, by scope."""
        self.check()
        with self.core.lock:
            self.draining = self.streams.stopped = True
            if self.core.lost_in_drain is None:
                self.core.lost_in_drain = {}
            return self.core.engine.depart()

    def request_acks(self) -> None:
        """Ask peers to acknowledge the publications sent so far without delay."""
        self.check()
        request_acks(self.core)

    def drained(self) -> bool:
        """Return whether no publication awaits acknowledgement. Raise if the node is closed."""
        self.check()
        with self.core.lock:
            return not self.core.sender.has_publications and not self.core.tickets

    def undrained(self) -> dict[str, tuple[str, int]]:
        """Return (name, count) by node id for publications unacknowledged or lost in the drain."""
        with self.core.lock:
            counts = owed(self.core) + Counter(self.core.lost_in_drain or {})
            names = {peer.node: peer.name for peer in self.core.engine.peers()}
        return {
            node_id: (names.get(node_id, node_id[:8]), n) for node_id, n in sorted(counts.items())
        }

    def awaited(self) -> frozenset[str]:
        """Return the dialled endpoints that have neither answered nor refused yet."""
        self.check()
        names = self._addresses.seeds.names
        resolving = {"a name"} if names is not None and names.busy else set()
        with self.core.lock:
            return self.core.engine.awaited() | resolving

    def backlog(self) -> Backlog:
        """Start tracking the publications that are currently unacknowledged."""
        return self.locked(lambda: Backlog(self.core))

    def missing(self, backlog: Backlog) -> dict[str, tuple[str, int]]:
        """Close `backlog`; return (name, count) by node id for its unacknowledged publications."""
        with self.core.lock:
            backlog.close()
            counts = backlog.missing()
            names = {peer.node: peer.name for peer in self.core.engine.peers()}
        return {
            node_id: (names.get(node_id, node_id[:8]), n) for node_id, n in sorted(counts.items())
        }

    @property
    def healthy(self) -> bool:
        """Whether the node is running and its I/O thread meets its deadlines."""
        if not self.running or not self.endpoint:
            return False
        return monotonic() - self.core.sleep_until < LATE_MAX_S

    @property
    def address_warning(self) -> str:
        """Why other hosts cannot dial this node although it is meant to accept them, or ''."""
        return self._addresses.warning

    def ended(self) -> bool:
        """Return whether the node has no I/O thread running in this process."""
        return self._forked or self._thread is None or self._ended

    @property
    def running(self) -> bool:
        """Whether the node was started in this process and has not been stopped."""
        return self._thread is not None and not self._closing and not self._forked

    @property
    def closed(self) -> bool:
        """Whether calls are refused."""
        return self._closing

    def check(self) -> None:
        """Raise unless this node runs, in this process."""
        if self.endpoint and not self._closing and not self._forked:
            return
        self.check_process()
        if self._closing:
            raise ClosedError(
                f"node {self.name} is closed and cannot be started again; create a new one"
            )
        raise ClosedError(
            f"node {self.name} is not started; use `async with Node(...)` or `with SyncNode(...)`"
        )

    def check_process(self) -> None:
        """Raise in the child of a fork."""
        if self._forked:
            raise ForkedError(
                f"node {self.name} was started before os.fork(); create a new one in this process"
            )

    def forked(self) -> None:
        """Handle a fork, in the child: disable a started node, give an unstarted one a new id."""
        self._forked = self._thread is not None
        self.streams.stopped |= self._forked
        if self.endpoint:
            for mailbox in self.core.mailboxes.values():
                if isinstance(mailbox, Mailbox):
                    mailbox.due = False  # the child must not take the parent's lock
        self.member_caches.clear()
        if not self._forked:
            self._new_identity()

    # ---------------------------------------------------------------- callers

    def write(self, event: ev.Event) -> int:
        """Apply a local write immediately; return how many memberships it changed."""
        self.check()
        return self.core.transaction(self._write, self._expected, event)

    def _write(self, event: ev.Event) -> int:
        core = self.core
        core.exits_owed = core.exits_due(event)
        try:
            changed = core.engine.handle(event, monotonic())
        except CrdtPubSubError:
            core.exits_owed = ()
            raise
        core.perform()
        core.exits_owed = ()
        return changed

    def _expected(self, event: ev.Event) -> int:
        return expected_changes(self.core.engine, event)

    def refusal(self) -> ClosedError:
        """Return the error for new work on a draining or closed node."""
        state = "closed" if self._closing else "draining"
        return ClosedError(f"node {self.name} is {state} and accepts no new work; nothing was done")

    def open_mailbox(self, client_id: str, mailbox: Inbox, *, replace: bool = False) -> None:
        """Register `mailbox` for `client_id`.

        Raises:
            ConfigError: a client with this id is open on this node, and `replace` is false.
        """
        core = self.core
        try:
            core.transaction(self._open_mailbox, self._check_free, client_id, mailbox, replace)
        except BaseException:  # an interrupt would leave the id taken by an unreachable client
            if core.mailboxes.get(client_id) is mailbox:
                core.forget(client_id)
            raise

    def _check_free(self, client_id: str, _mailbox: Inbox, replace: bool) -> None:
        self.check()  # a node that closed meanwhile would never close this mailbox
        if self.draining:
            raise self.refusal()
        core = self.core
        if client_id in core.mailboxes and not replace and not core.awaits_removal(client_id):
            raise ConfigError(
                f"id must be unique on this node, and client {client_id!r} is open; close it, "
                "or use another id"
            )

    def _open_mailbox(self, client_id: str, mailbox: Inbox, replace: bool) -> None:
        self._check_free(client_id, mailbox, replace)
        core = self.core
        if (old := core.mailboxes.get(client_id)) is not None:
            if core.awaits_removal(client_id):
                core.remove_closed(client_id)
            else:
                self._replace(old)
        if replace:
            core.engine.replacing.add(client_id)
        core.mailboxes[client_id] = mailbox

    def _replace(self, old: Inbox) -> None:
        """Close the client of `old`, and end each of its memberships with an `Exit`."""
        core = self.core
        core.fan_out.settle()  # earlier publications must precede the exits
        rows = [(self.id, channel, old.client) for channel in sorted(old.channels)]
        if rows:
            self._write(ev.LeaveMany(old.scope, rows, by_client=False))
        old.closed = True
        core.to_wake.add(old.bell)
        core.forget(old.client)

    def close_mailbox(
        self, client_id: str, mailbox: Inbox, channels_of: Callable[[str], Iterable[str]]
    ) -> None:
        """End the memberships of a closed client, and free its id."""
        core = self.core
        if not core.lock.held_here():  # a reentrant call leaves everything to `operation`
            if core.mailboxes.get(client_id) is not mailbox:
                return
            with contextlib.suppress(ClosedError):  # the node is closing: all memberships end
                for name in channels_of(client_id):
                    self.membership_writer.leave(name, client_id, mailbox)

        def operation() -> None:
            if core.mailboxes.get(client_id) is not mailbox:
                return
            if mailbox.channels and not self._closing:
                core.remove_closed(client_id)
            else:
                core.forget(client_id)

        core.transaction(operation, lambda: None)

    def publish(
        self,
        scope: str,
        channel: str,
        payload: bytes,
        *,
        headers: dict[str, str],
        exclude: tuple[NodeId, str] | None,
        after: Token | None = None,
        max_age_ms: int = 0,
    ) -> tuple[Receipt, list[str]]:
        """Queue a publication for every owner; return the receipt and links above high water."""
        self.check()
        full: list[str] = []
        receipt = self.core.transaction(
            self._queue,
            self._expected_receipt,
            scope,
            channel,
            payload,
            headers,
            exclude,
            after,
            full,
            max_age_ms,
        )
        return receipt, full

    def locked(
        self,
        action: Callable[[], T],
        *,
        draining: bool = False,
        expected: Callable[[], T] | None = None,
    ) -> T:
        """Run `action` as a `Core.transaction`, and return its result.

        `draining` allows the call during a drain. `expected` gives the result of a postponed call.
        Without `expected`, the caller is assumed to wait for an answer, so `check_can_wait`
        applies.
        """
        self.check()
        if expected is None:
            self.check_can_wait()

        def operation() -> T:
            if self.draining and (self._closing or not draining):
                raise self.refusal()
            return action()

        return self.core.transaction(operation, expected or _unexpected)

    # ---------------------------------------------------------------- deadlock checks

    def cannot_wait(self) -> str:
        """Return why the calling thread must not wait for this node, or "" if it may."""
        if self._thread is not None and self._thread.ident == get_ident():
            return "this is the I/O thread of the node"
        for held_here in self._io_locks:
            if held_here():
                return "this thread is inside another call of the same node"
        return ""

    def check_can_wait(self) -> None:
        """Raise `WouldBlockError` if waiting for this node would deadlock the calling thread."""
        if why := self.cannot_wait():
            raise WouldBlockError(
                f"nothing was done: this call must wait, and {why}; make it in another thread or "
                "task"
            )

    # ---------------------------------------------------------------- publications

    def _queue(  # noqa: PLR0917  (`Core.transaction` passes arguments by position)
        self,
        scope: str,
        channel: str,
        payload: bytes,
        headers: dict[str, str],
        exclude: tuple[NodeId, str] | None,
        after: Token | None,
        full: list[str],
        max_age_ms: int,
    ) -> Receipt:
        if self.draining:
            raise self.refusal()
        engine, sender = self.core.engine, self.core.sender
        self.core.outgoing = True
        if engine.pending(scope):
            self.core.flush(scope)
        route = engine.route(scope, channel)
        refused: dict[NodeId, Outcome] = dict.fromkeys(route.unlinked, Outcome.REFUSED_NO_LINK)
        stream = self.streams.of(self.core, scope, channel, route)
        plain = bool(route.links) and not (headers or exclude or after or max_age_ms)
        gathered = plain and self.streams.gather(sender, stream, payload)
        if route.links and not gathered:
            ahead = () if after is None else engine.seen_tokens.deltas(after)
            record = sender.encoder.publication(
                scope, channel, payload, headers=headers, exclude=exclude, after=ahead
            )
            for owner, endpoint in route.links:
                if not sender.publish(endpoint, record, full, max_age_ms):
                    refused[owner] = Outcome.REFUSED_LAGGING
        if route.clients:
            message = self.core.message(channel, payload, self.id, headers)
            if max_age_ms:
                self.core.set_age(message, max_age_ms)
            self.core.fan_out.add(route.clients, exclude, message)
        self._published += not gathered  # the sender counts batched publications
        if route.groups:
            addressed = Addressed(
                0, scope, channel, "", payload, headers, exclude, max_age_ms=max_age_ms
            )
            return self.confirmations.pick(route, addressed, refused, full, after)
        if refused or exclude is not None:
            self.tally(refused)
            return receipt_of(self.id, route, refused, self._if_recipient(scope, channel, exclude))
        return stream.receipt

    def _expected_receipt(
        self,
        scope: str,
        channel: str,
        _payload: bytes,
        _headers: dict[str, str],
        exclude: tuple[NodeId, str] | None,
        *_: object,
    ) -> Receipt:
        route = self.core.engine.route(scope, channel)
        return expected_receipt(self.id, route, self._if_recipient(scope, channel, exclude))

    def _if_recipient(
        self, scope: str, channel: str, exclude: tuple[NodeId, str] | None
    ) -> tuple[NodeId, str] | None:
        """Return `exclude` if it would get the message; only then may a receipt subtract it."""
        if exclude and self.core.engine.set_of(scope).receives(exclude[0], channel, exclude[1]):
            return exclude
        return None

    def tally(self, refused: dict[NodeId, Outcome]) -> None:
        """Count the owners for which this node refused a publication. Requires the lock."""
        self.core.counters["publications_refused"] += len(refused)
        for owner, outcome in refused.items():
            self.core.tallies.add(REFUSED[outcome], owner)

    def snapshot(self, *, settle: bool = True) -> dict[str, int]:
        """Return all counters. Requires the lock; pass `settle=False` in a reentrant call."""
        counters = self.core.snapshot(settle=settle)
        sender = self.core.sender
        counters["publications"] = self._published + sender.streamed + sender.gathered
        return counters

    # ---------------------------------------------------------------- the I/O thread

    def _run(self) -> None:
        try:
            with self.log_thread.attached():
                try:
                    self._serve()
                except BaseException:
                    if not self.endpoint:
                        raise
                    log.exception("%s: the node could not close its sockets", self.name)
        except BaseException as error:  # noqa: BLE001
            self._failed = error  # `started` raises it
        finally:
            self._closing = True
            self.board.close()
            self._ended = True
            with contextlib.suppress(Exception):  # a failing waker was already reported
                self.bell.ring()

    def _serve(self) -> None:
        keep_freed_memory()
        loop = self._open()
        core = self.core
        self.bell.ring()
        try:
            while not self._closing:
                loop.turn()
            self._refuse_new_work()
            loop.leave()
        except Exception:  # noqa: BLE001  (a library bug must not hang the application)
            log.exception("%s: the I/O thread failed; the node is closed", self.name)
        finally:
            self._closing = True
            self._refuse_new_work()
            loop.loop_receiver.take_back()
            loop.failures.attempt("end", core.end)
            loop.failures.report()
            core.transport.close(GOODBYE_S)
            self._addresses.close()

    def _refuse_new_work(self) -> None:
        """Refuse even callers that already wait for the lock: they would never be answered."""
        self.member_caches.clear()
        with self.core.lock:
            self.draining = self.streams.stopped = True

    def _open(self) -> IOThread:
        self._addresses.choose_key(self._security, lambda: self._closing)
        transport = ZmqTransport(security=self._security)
        try:
            endpoint = self._addresses.open(transport, lambda: self._closing)
            if self._given_name is not None:
                self.name = self._addresses.name_of(self._given_name)
            return self._assemble(transport, endpoint)
        except BaseException:
            transport.close()
            raise

    def _assemble(self, transport: ZmqTransport, endpoint: str) -> IOThread:
        engine = Engine(
            self.id,
            name=self.name,
            endpoint=endpoint,
            seeds=self._addresses.seeds.poll(monotonic()),
            config=self.config,
            rng=random.SystemRandom(),
            now=monotonic(),
        )
        lock = FairLock()
        sender = Sender[Stream](
            transport, lock, self.config, self._tag, self.id, Encoder(), monotonic
        )
        self.core = Core(engine, sender, transport, lock, self.config)
        self.core.sleep_until = monotonic()  # the first iteration is due immediately
        self.core.attach_caches(self.member_caches)
        self.core.bell = self.bell
        self.core.reporter.board = self.board
        if self.codec is not None:
            self.core.message = partial(CodedMessage, self.codec.object_hook)
        requests = self.confirmations.requests
        requests.serve(self.core)
        self.core.performer = Performer(engine, sender, NodeDriver(self.core, requests))
        self.streams.serve(self.core)
        loop = IOThread(self.core, Decoder(self._tag), self._addresses)
        self.loop_receiver = loop.loop_receiver
        # Every lock that the I/O thread needs, and that an interrupted caller may hold.
        self._io_locks = (
            lock.held_here,
            lock.awaited_here,
            self.loop_receiver.held_here,
            transport.waking_here,
            self.board.held_here,
        )
        self.endpoint = endpoint  # last, because this makes the node visible to callers
        return loop


def _unexpected() -> NoReturn:
    raise AssertionError("a call that waits is refused before it is postponed")
