"""The requests that this node has received: each ends with a reply, or its caller is notified.

The *caller* is the code that has sent the request. To *discard* a request is to notify its caller
that no reply will come, so that it need not wait for the timeout. This module finds such requests
in three ways:

- It keeps only a weak reference to a request's message. If a queue evicts the message, or its
  reader drops it unanswered, it is garbage-collected, and `_on_collected` discards the request.
- A loop reads on after the timeout of its current request, which it has not answered. The loop's
  variable still refers to that message, and the caller avoids this client until it is notified.
- It *withdraws* a request that is still unread when it expires, when its reader fails or when the
  node closes. The request is removed from its queue and discarded, so the caller can ask another
  member.

A reply that finds the send buffer full waits in the line for its caller's node, as a `Turn`. The
dispatcher adds that turn to `blockers`, the list of what the replying code should wait for. A turn
is `ready` once it has left the line, because it got room or was `refused`.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import ref

from crdtpubsub._protocol.delivery.buffers.admission import Blockers
from crdtpubsub._protocol.delivery.buffers.batch import discard
from crdtpubsub._protocol.delivery.buffers.queues import Turn
from crdtpubsub._protocol.wire.envelope import NO_HEADERS, REPLY_ENVELOPE
from crdtpubsub._protocol.wire.failure import pack_failure
from crdtpubsub._protocol.wire.messages import FAILED, SUCCEEDED, Row
from crdtpubsub._protocol.wire.payload import check_headers, pack
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.mailbox import Mailbox
from crdtpubsub._runtime.clients.message import Replied, is_fresh
from crdtpubsub._runtime.clients.request import OpenRequest, RequestMessage, requests_held_by
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.operations.delivery import count_traffic, offer, set_age
from crdtpubsub._runtime.operations.publisher import wait_for_room
from crdtpubsub._util.concurrency.conditions import watch_task
from crdtpubsub._util.concurrency.signals import has_running_loop
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, ConfigError, QueueFullError
from crdtpubsub.names import NodeId

_SENT: Final = Replied(True)
"""The usual result of a reply, shared to save an allocation."""


class Replies:
    """Tracks the replies that local clients owe."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._payload_max = core.config.payload_bytes_max
        self._hook = None if core.codec is None else core.codec.object_hook
        # The size of each reply that waits for room in a send buffer, and that nobody awaits.
        # Backpressure does not slow these replies down, so their total has a limit.
        self._unawaited: dict[Turn, int] = {}
        self._unawaited_bytes = 0  # an upper bound of that total
        # The unanswered requests, each with the mailbox that got it. That reference is weak, so
        # that a closed client is freed together with its unread requests.
        self._open: dict[OpenRequest, ref[Mailbox]] = {}

    def accept(
        self, sender: NodeId, row: Row, clients: tuple[str, ...], age_ms: int
    ) -> tuple[int, int]:
        """Queue a request; return the counts (accepted, mailbox full). Requires the lock."""
        if not clients:
            return 0, 0
        core = self._core
        envelope, payload, headers, number, within_ms = row  # `within_ms` is the caller's timeout
        if sender != core.engine.me:
            core.counters["requests_received"] += 1
            if core.traffic is not None:
                count_traffic(core, envelope.scope, envelope.channel, (payload,))
        mailbox = core.mailboxes.get(envelope.client)
        if not isinstance(mailbox, Mailbox):
            return 0, 0
        until = monotonic() + (within_ms - age_ms) / 1000
        request = OpenRequest(number, envelope.scope, sender, until, self)
        message = RequestMessage(self._hook, envelope.channel, payload, sender, headers, request)
        if age_ms or envelope.max_age_ms:
            set_age(core, message, age_ms, envelope.max_age_ms)
        if not envelope.max_age_ms:
            # It expires with its timeout. `set_age` would slow down all other clients of this node.
            message._until = until  # noqa: SLF001  (hidden from users)
        request.message = ref(message, partial(self._on_collected, request))
        self._open[request] = ref(mailbox)
        mailbox.gets_requests = True
        accepted, full = offer(core, message, clients)
        if not accepted:
            self._close(request)
        return accepted, full

    def _close(self, request: OpenRequest) -> None:
        self._open.pop(request, None)
        request.message = None  # also cancels `_on_collected`

    def owed(self, blocked: Sequence[ReadLoop] = ()) -> int:
        """Count the requests whose callers still wait for a reply, for `drain`.

        `blocked` are the application's `for` loops that have themselves called `drain`. They cannot
        reply until it returns, so their current and unread requests do not count. Nor do the unread
        requests of a client with `outlives_drain=True`.
        """
        cluster = self._core.engine.cluster
        blocked_requests = [loop.request for loop in blocked]
        blocked_mailboxes = [loop.mailbox for loop in blocked]

        def is_owed(request: OpenRequest) -> bool:
            if request.read:
                is_exempt = request in blocked_requests
            else:
                mailbox = self._open[request]()
                outlives_drain = mailbox is not None and mailbox.outlives_drain
                is_exempt = outlives_drain or mailbox in blocked_mailboxes
            if is_exempt:
                return False
            is_present = cluster.is_visible(request.sender) or cluster.is_paused(request.sender)
            return is_present and request.wants_reply

        with self._core.lock:
            return len(list(filter(is_owed, self._open)))

    # ---------------------------------------------------------------- replying

    def reply(
        self, request: OpenRequest, data: object, headers: Mapping[str, str] | None
    ) -> Replied:
        payload = pack(data, self._payload_max, "payload", self._core.codec)
        checked = check_headers(headers) if headers else NO_HEADERS
        return self._answer(request, (REPLY_ENVELOPE, payload, checked, request.id, SUCCEEDED))

    def fail(self, request: OpenRequest, text: object) -> Replied:
        payload = pack_failure(text)
        return self._answer(request, (REPLY_ENVELOPE, payload, NO_HEADERS, request.id, FAILED))

    def _answer(self, request: OpenRequest, row: Row) -> Replied:
        blockers: Blockers = []
        self._core.status.check()
        sent = self._core.transaction(self._reply, _expected_reply, request, row, blockers)
        if sent is None:
            raise ConfigError("this request is already answered; nothing was sent")
        if not blockers:
            return _SENT if sent else Replied(False)
        if has_running_loop():  # the application awaits the result if it wants backpressure
            return Replied(sent, partial(self._wait_for_room, blockers))
        return Replied(run(self._wait_for_room(blockers)))  # no event loop runs: block this thread

    async def _wait_for_room(self, blockers: Blockers) -> bool:
        """Return whether the reply got room."""
        for turn in blockers:
            if isinstance(turn, Turn):
                self._unawaited.pop(turn, None)  # it is awaited from here on
        await wait_for_room(self._core, blockers)
        return not any(isinstance(turn, Turn) and turn.refused for turn in blockers)

    def _check_unawaited_limit(self, caller: NodeId) -> None:
        lines = self._core.sender.lines
        limit_bytes = self._core.config.outboxes_bytes_max
        # A shortcut: even the upper bound is within the limit. Without any line, no reply waits any
        # more, so go on to empty the table.
        if lines and self._unawaited_bytes <= limit_bytes:
            return
        # Forget the replies that have left their line. Copy, since `_wait_for_room` takes no lock.
        self._unawaited = {
            turn: size_bytes
            for turn, size_bytes in self._unawaited.copy().items()
            if not turn.ready
        }
        self._unawaited_bytes = sum(self._unawaited.copy().values())
        if caller in lines and self._unawaited_bytes > limit_bytes:
            raise QueueFullError(
                f"{self._unawaited_bytes} bytes of replies wait for room in the send buffers; "
                "nothing was sent: await each reply"
            )

    def _reply(self, request: OpenRequest, row: Row, blockers: Blockers) -> bool | None:
        """Queue a reply; return whether it was queued, or None if the request has one already."""
        core = self._core
        # `sealed` alone means that a drain refuses new work. Replies are still sent then.
        if core.status.sealed and core.status.closing:
            raise core.status.refusal()
        if request.replied:
            return None
        if monotonic() < request.until and core.engine.cluster.is_expected(request.sender):
            if self._unawaited:
                self._check_unawaited_limit(request.sender)
            sent = core.dispatcher.requests.reply(
                request.scope, request.sender, row, request.until, blockers
            )
            request.replied = True
            turn = blockers[0] if blockers else None
            if isinstance(turn, Turn):
                _, payload, _, _, _ = row
                self._unawaited[turn] = len(payload)
                self._unawaited_bytes += len(payload)
            if sent and request.sender != core.engine.me:
                core.counters["replies_sent"] += 1
                if core.status.sealed:
                    # The drain has asked for its acknowledgements already. Unless it asks again,
                    # the peer delays this one by `ACK_LATEST_S`, perhaps beyond the deadline.
                    core.dispatcher.request_acks()
        else:
            sent = False
            core.counters["replies_for_nobody"] += 1
            self._discard([request])
        self._close(request)
        return sent

    # ---------------------------------------------------------------- discarding

    def _can_notify(self, request: OpenRequest) -> bool:
        """Return whether the caller needs, and can get, the notice of a discarded request."""
        engine = self._core.engine
        caller = request.sender
        if request.read and not request.replied and not request.wants_reply:
            # The caller has timed out, and avoids this client until it learns that it runs again.
            return engine.cluster.is_expected(caller)
        # The peer need not be reachable: the send buffers keep the notice for its next link.
        return request.wants_reply and (caller == engine.me or caller in engine.cluster.peers)

    def _discard(self, requests: Iterable[OpenRequest]) -> None:
        """Notify the callers that no reply will come. Requires the lock."""
        for request in requests:
            if self._can_notify(request):
                self._core.counters["requests_discarded"] += 1
                row = discard(request.id, read=request.read)
                ignored_blockers: Blockers = []  # nobody waits for room for a notice
                self._core.dispatcher.requests.reply(
                    request.scope, request.sender, row, request.until, ignored_blockers
                )
                request.until = 0.0  # a later reply is too late
            self._close(request)

    def _on_collected(self, request: OpenRequest, _message: object) -> None:
        """Discard a request that was evicted, or dropped by its reader. Runs like a finalizer."""
        self._discard_soon([request])

    def on_finished_late(self, request: OpenRequest) -> None:
        self._discard_soon([request])

    def _on_task_failed(self, error: BaseException) -> None:
        self._discard_soon(requests_held_by(error))

    def _discard_soon(self, requests: list[OpenRequest]) -> None:
        """Takes no lock."""
        core = self._core

        def discard_open() -> None:
            self._discard([request for request in requests if request in self._open])

        if not (core.status.closing or core.status.forked):
            core.wakeups.call_soon("requests", partial(core.run_locked, discard_open), wake=True)

    def _withdraw(self, mailbox: Mailbox, *, expired_only: bool = False) -> int:
        """Remove unread requests from a queue, so that their callers ask another member."""

        def is_due(message: RequestMessage) -> bool:
            if expired_only and is_fresh(message, mailbox.max_age_s):
                return False
            return self._can_notify(message.request)

        requests = mailbox.remove_requests(is_due)
        self._discard(requests)
        return len(requests)

    def _mailboxes_with_unread(self, *, expired_only: bool = False) -> list[Mailbox]:
        unread = [
            (request, mailbox()) for request, mailbox in self._open.items() if not request.read
        ]
        mailboxes = [
            mailbox
            for request, mailbox in unread
            if mailbox is not None and (not expired_only or _has_expired(request, mailbox))
        ]
        return list(dict.fromkeys(mailboxes))

    def withdraw_expired(self) -> None:
        """Withdraw the requests beyond `max_age_s`, which a busy reader would find too late."""

        def operation() -> None:
            for mailbox in self._mailboxes_with_unread(expired_only=True):
                expired = self._withdraw(mailbox, expired_only=True)
                mailbox.expired += expired
                self._core.fan_out.expired += expired

        if self._unawaited:
            # The I/O thread calls this method regularly, so it also prunes `_unawaited`. The check
            # cannot raise here, because this node has no line for itself.
            self._core.run_locked(partial(self._check_unawaited_limit, self._core.engine.me))
        if self._open and self._core.fan_out.expiring:
            self._core.run_locked(operation)

    def withdraw_all(self) -> None:
        """Withdraw the unread requests of a node that cannot serve them. Requires the lock."""
        for mailbox in self._mailboxes_with_unread():
            self._withdraw(mailbox)

    def on_reader_failed(self, inbox: Inbox) -> None:
        """Handle an exception that has closed a client.

        Withdraw the client's unread requests. Those that were read may still be answered, in an
        `except` block or by another task. But the traceback keeps their messages alive, so
        `_on_collected` may not run. So if the exception also ends the task, discard the requests in
        its traceback.
        """
        if self._open and isinstance(inbox, Mailbox):
            watch_task(self._on_task_failed)
            with suppress(ClosedError):
                withdraw = partial(self._withdraw, inbox)
                self._core.submit(withdraw, expected=lambda: 0, while_sealed=True)


def _expected_reply(request: OpenRequest, _row: Row, _blockers: Blockers) -> bool | None:
    """Predict the result of `Replies._reply`, for a reentrant call, which postpones it."""
    return None if request.replied else monotonic() < request.until


def _has_expired(request: OpenRequest, mailbox: Mailbox) -> bool:
    message = None if request.message is None else request.message()
    return message is not None and not is_fresh(message, mailbox.max_age_s)
