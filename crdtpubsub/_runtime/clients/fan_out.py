"""Batched delivery of publications to the clients of this node.

The rule: batching never changes the order. The pending batch is delivered before any other item is
queued:

    publish 1, publish 2     both wait in the batch
    the client is removed    its mailbox gets 1, 2, and then the `Exit`

The pending batch passes through these steps:

    add             appends a message, and sets `has_batch` in the mailbox of each receiver
    seal            wraps the messages in one `Run`, which all those mailboxes can share
    deliver_batch   queues the run in each mailbox that still has `has_batch`, which clears it

A reader with an empty queue may seal the batch and take the run directly. That clears its
`has_batch`, so `deliver_batch` skips its mailbox.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.mailbox import Mailbox, QueueTotals
from crdtpubsub._runtime.clients.message import Message, Run
from crdtpubsub._util.concurrency.bell import Bell

MESSAGES_MAX: Final = 64
BYTES_MAX: Final = 64 * 1024
"""The limits of one batch."""


@dataclass(eq=False, repr=False, slots=True, kw_only=True)
class FanOut(QueueTotals):
    """Messages for local clients that are not in their mailboxes yet.

    Putting a run of ten messages into a thousand queues takes as long as putting one message. So
    consecutive publications to the same clients collect in one list until a queue is read, another
    item must be queued, or the batch is full. Readers cannot observe the delay. All methods except
    `flush` require the lock.

    The base class has the node's `lock`, counters such as `delivered`, and `run`, which is the
    sealed batch or None.
    """

    inboxes: Mapping[str, Inbox]  # by client; an inbox that is no `Mailbox` takes no messages
    to_wake: set[Bell]
    on_closed: Callable[[Inbox], object]  # gets a closed mailbox whose client is still a member
    run_deferred: Callable[[], object]  # rings `to_wake`, once the lock is free
    messages: list[Message] = field(default_factory=list)  # the pending batch
    _size_bytes: int = field(default=0, init=False)
    # The receivers of the batch: `_clients` without the one in `_exclude`, and their mailboxes.
    _clients: tuple[str, ...] = field(default=(), init=False)
    _exclude: str | None = field(default=None, init=False)
    _mailboxes: list[Mailbox] = field(default_factory=list, init=False)
    _has_several: bool = field(default=False, init=False)  # `_mailboxes` has more than one
    _last_added: tuple[str, ...] = field(default=(), init=False)  # `clients` of the last `add`

    def add(self, clients: tuple[str, ...], exclude: str | None, message: Message) -> None:
        """Batch `message` for `clients` except `exclude`. `clients` is compared by identity.

        For a single client, a batch begins only with the second message in a row. If channels take
        turns, each batch would have one message, and cost more than it saves.
        """
        is_repeated = clients is self._last_added
        self._last_added = clients
        if not is_repeated and len(clients) == 1 and exclude is None:
            self.put(clients, message)
            return
        if clients is not self._clients or exclude != self._exclude:
            self.deliver_batch()
            self._select_mailboxes(clients, exclude)
        elif self.run or len(self.messages) >= MESSAGES_MAX or self._size_bytes >= BYTES_MAX:
            self.deliver_batch()  # a reader has sealed the batch, or it is full
        if not self.messages:
            for mailbox in self._mailboxes:
                mailbox.has_batch = True  # first, so that a concurrent reader waits for the lock
            self._wake_waiting_readers()
        message._is_shared = self._has_several  # noqa: SLF001  (hidden from users)
        self._size_bytes += message.size_bytes
        self.messages.append(message)

    def put(self, clients: tuple[str, ...], message: Message) -> bool:
        """Queue `message` for each client immediately; return whether any mailbox was open."""
        if self.messages:
            self.deliver_batch()
        was_open = False
        for client in clients:
            mailbox = self.inboxes.get(client)
            if not isinstance(mailbox, Mailbox):
                continue
            if was_open:  # an earlier client may have it
                message._is_shared = True  # noqa: SLF001  (hidden from users)
            elif not mailbox.closed:
                was_open = True
            if mailbox.put(message):
                self.delivered += 1
            elif mailbox.closed:
                self.on_closed(mailbox)
            if mailbox.bell.wakers:
                self.to_wake.add(mailbox.bell)
        return was_open

    def put_run(self, clients: tuple[str, ...], run: Run) -> None:
        """Queue the messages of `run` for each client immediately."""
        self.deliver_batch()
        if clients is not self._clients or self._exclude is not None:
            self._select_mailboxes(clients, None)
        if self._has_several:
            run.mark_as_shared()
        self._deliver_run(run, self._mailboxes)
        self._wake_waiting_readers()

    def _select_mailboxes(self, clients: tuple[str, ...], exclude: str | None) -> None:
        get_inbox = self.inboxes.get
        mailboxes = [
            inbox
            for client in clients
            if client != exclude and isinstance(inbox := get_inbox(client), Mailbox)
        ]
        has_several = len(mailboxes) > 1
        # No calls between these lines, so that an interrupt leaves all four or none changed.
        self._has_several = has_several
        self._mailboxes = mailboxes
        self._clients = clients
        self._exclude = exclude

    def _wake_waiting_readers(self) -> None:
        """Later readers find the messages themselves."""
        for mailbox in self._mailboxes:
            if mailbox.bell.wakers:
                self.to_wake.add(mailbox.bell)

    def deliver_batch(self) -> None:
        """Move the batch into the mailboxes. After an interrupt, the next call resumes."""
        if not self.messages:
            return
        run = self.seal()
        self._deliver_run(run, [mailbox for mailbox in self._mailboxes if mailbox.has_batch])
        empty: list[Message] = []  # a new list, because the run keeps the old one
        self.messages = empty
        self._size_bytes = 0
        self.run = None

    def seal(self) -> Run:
        if self.run is None:
            self.run = Run.of(self.messages)
        return self.run

    def _deliver_run(self, run: Run, mailboxes: list[Mailbox]) -> None:
        for mailbox in mailboxes:
            if mailbox.put_run(run):
                # No call comes first, so an interrupt cannot leave a queued run uncounted.
                self.delivered += run.count
            else:  # the mailbox is closed, or lacks room for the whole run
                try:
                    mailbox.put_singly(run)
                finally:
                    if mailbox.closed:
                        self.on_closed(mailbox)

    def flush(self) -> None:
        """Take the lock and deliver the batch, before a reader inspects its queue."""
        if self.lock.held_here():
            return  # a signal handler has interrupted a call, which may be delivering the batch
        with self.lock:
            self.deliver_batch()
        self.run_deferred()

    def forget_receivers(self) -> None:
        self.deliver_batch()
        for mailbox in self._mailboxes:
            mailbox.has_batch = False
        self._clients = ()
        self._mailboxes = []
        self._has_several = False
