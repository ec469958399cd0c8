"""Batched delivery of publications to the clients of this node."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, Protocol

from crdtpubsub import fast
from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.concurrency.fair_lock import FairLock
from crdtpubsub.engine.engine import Engine
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.mailbox import Mailbox, Pending
from crdtpubsub.runtime.message import Message, Run

__all__ = ["FanOut"]

MESSAGES_MAX: Final = 64
BYTES_MAX: Final = 64 * 1024


class Host(Protocol):
    """What fan-out needs of the node whose clients these are. `Core` is one."""

    engine: Engine
    lock: FairLock
    mailboxes: dict[str, Inbox]
    overflowed: list[str]
    to_wake: set[Bell]
    counters: Counter[str]

    def must_wake(self) -> bool:
        """Return whether the I/O thread sleeps longer than what is queued allows."""
        ...

    def run_deferred(self, *, wake: bool) -> None:
        """Run the wake-ups that were queued while the lock was held."""
        ...


class FanOut(Pending):
    """Messages for local clients that are not in their mailboxes yet.

    Putting ten messages into each of a thousand queues takes as long as putting one. So consecutive
    publications to the same clients collect in one list until a queue is read, another item must be
    queued, or the batch is full. Readers cannot observe the delay. All methods except `flush` and
    `offer` require the lock.
    """

    __slots__ = (
        "_batching",
        "_clients",
        "_core",
        "_exclude",
        "_mailboxes",
        "_run",
        "_size_bytes",
        "messages",
    )

    def __init__(self, core: Host, on_drop: Callable[[str, int], object]) -> None:
        super().__init__(on_drop)
        self.messages: list[Message] = []
        self._core = core
        self._batching = fast.enabled
        self._size_bytes = 0
        self._clients: tuple[str, ...] = ()
        self._exclude: tuple[NodeId, str] | None = None
        self._mailboxes: list[Mailbox] = []
        self._run: Run | None = None  # the sealed batch; may be partly delivered

    def add(
        self, clients: tuple[str, ...], exclude: tuple[NodeId, str] | None, message: Message
    ) -> None:
        """Batch `message` for `clients` except `exclude`. `clients` is compared by identity."""
        if not self._batching:
            excluded = (
                exclude[1] if exclude is not None and exclude[0] == self._core.engine.me else None
            )
            self.put(tuple([client for client in clients if client != excluded]), message)
            return
        if clients is not self._clients or exclude != self._exclude:
            self.settle()
            self._select_mailboxes(clients, exclude)
        elif self._run or len(self.messages) >= MESSAGES_MAX or self._size_bytes >= BYTES_MAX:
            self.settle()
        if not self.messages:
            for mailbox in self._mailboxes:
                mailbox.due = True  # first, so that a concurrent reader waits for the lock
            self._wake()
        self._size_bytes += message.size_bytes
        self.messages.append(message)

    def put(self, clients: tuple[str, ...], message: Message) -> None:
        """Queue `message` for each client immediately."""
        self.settle()
        if clients is not self._clients or self._exclude is not None:
            self._select_mailboxes(clients, None)
        for mailbox in self._mailboxes:
            if mailbox.queue(message):
                self.delivered += 1
            elif mailbox.closed:
                self._core.overflowed.append(mailbox.client)
        self._wake()
        self._count()

    def put_run(self, clients: tuple[str, ...], run: Run) -> None:
        """Queue the messages of `run` for each client immediately."""
        self.settle()
        if clients is not self._clients or self._exclude is not None:
            self._select_mailboxes(clients, None)
        self._deliver_run(run, self._mailboxes)
        self._wake()
        self._count()

    def _select_mailboxes(
        self, clients: tuple[str, ...], exclude: tuple[NodeId, str] | None
    ) -> None:
        core = self._core
        excluded = exclude[1] if exclude is not None and exclude[0] == core.engine.me else None
        get_mailbox = core.mailboxes.get
        mailboxes = [
            box for c in clients if c != excluded and isinstance(box := get_mailbox(c), Mailbox)
        ]
        self._mailboxes, self._clients, self._exclude = mailboxes, clients, exclude

    def _wake(self) -> None:
        """Schedule wake-ups for waiting readers. Later readers find the messages themselves."""
        for mailbox in self._mailboxes:
            if mailbox.bell.wakers:
                self._core.to_wake.add(mailbox.bell)

    def settle(self) -> None:
        """Move the batch into the mailboxes. After an interrupt, the next call resumes."""
        if not self.messages:
            return
        run = self._seal()
        self.run = None  # readers may no longer take the batch directly
        self._deliver_run(run, [mailbox for mailbox in self._mailboxes if mailbox.due])
        empty: list[Message] = []
        self.messages = empty
        self._size_bytes = 0
        self._run = None
        self._count()

    def _seal(self) -> Run:
        if self._run is None:
            self._run = Run.of(self.messages)
        return self._run

    def _deliver_run(self, run: Run, mailboxes: list[Mailbox]) -> None:
        for mailbox in mailboxes:
            if mailbox.put_run(run):
                self.delivered += run.count  # no signal handler runs between these two lines
            else:
                try:
                    mailbox.put_singly(run)
                finally:
                    if mailbox.closed:
                        self._core.overflowed.append(mailbox.client)

    def _count(self) -> None:
        delivered, self.delivered = self.delivered, 0
        self._core.counters["delivered"] += delivered

    def flush(self) -> None:
        """Take the lock and deliver the batch, before a reader inspects its queue."""
        core = self._core
        if core.lock.held_here():
            return  # reentrant call: the interrupted call may be delivering the batch
        with core.lock:
            self.settle()
            wake = core.must_wake()
        if wake or core.to_wake:
            core.run_deferred(wake=wake)

    def offer(self) -> None:
        """Let readers take the batch directly, bypassing their queues."""
        if self._core.lock.held_here():
            return
        with self._core.lock:
            if self.messages:
                self.run = self._seal()

    def forget(self) -> None:
        """Recover from an interrupt: deliver the batch and drop the cached mailboxes."""
        self.settle()
        for mailbox in self._mailboxes:
            mailbox.due = False
        self._clients, self._mailboxes = (), []
