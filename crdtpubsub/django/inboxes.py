"""The inboxes of one layer in one process, from their creation until their readers have ended.

Django Channels and the node use the word "channel" differently. A variable `channel` here is a name
in the sense of Channels, while `client.channels` are channels of the node:

    in Channels      in the node
    a channel        a client, which with the state of its reader is an *inbox*
    the group "g"    the channel `GROUP + "g"`, which the clients of specific channels join

A *specific* channel has a `!` in its name, and one reader. Workers share any other channel.

A *listener* is code other than a consumer of Channels that calls `receive`. It *lapses* when its
inbox is closed because it has not read for too long, and rejoins its groups if it reads again.
Meanwhile a *stand-in*, a client without a queue, is a member of `GROUP_OF_LAPSED + "g"` for each of
its groups. That records the groups, and lets any process discard the listener from one of them.

`run` executes a coroutine of the node in the calling thread, without an event loop.
"""

import asyncio
from contextlib import suppress
from math import inf
from typing import Any, Final
from weakref import WeakKeyDictionary

from crdtpubsub import Client, ClosedError, Message, Scope
from crdtpubsub._api.for_integrations import (
    MAX_PENDING_BYTES,
    Throttle,
    gap_warning,
    log_fields,
    max_age_of,
    open_client,
    set_max_age,
)
from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub._util.concurrency.threads import run
from crdtpubsub.django.addressing import GROUP, GROUP_OF_LAPSED, SERVERS, lapsed_id
from crdtpubsub.django.inbox import GONE_S, ChannelInbox
from crdtpubsub.django.isolation import log
from crdtpubsub.django.limits import Capacity, Expiry
from crdtpubsub.django.worker_messages import enqueue

LAPSED_MAX: Final = 10_000
"""The most listeners whose groups are remembered. Beyond that, the oldest is forgotten."""


class Inboxes:
    """The inboxes by channel name. Can be used in any thread.

    No method waits for the network. Each finishes under the lock, so that no other thread sees an
    inbox that is half closed.
    """

    def __init__(self, scope: Scope, expiry: Expiry) -> None:
        self.by_name: dict[str, ChannelInbox] = {}
        self.specific_count = 0  # how many of these names have a `!`
        self.scope = scope
        self._expiry = expiry
        self._lock = RLock()
        # The latest inbox that each task has created; None while the task has only its first.
        self._latest = WeakKeyDictionary[asyncio.Task[Any], ChannelInbox | None]()
        self._lapsed: dict[str, Client] = {}  # the stand-ins by channel name, the oldest first
        self._throttle = Throttle()
        # This client joins the node's channel `SERVERS` once this process has had a consumer. A
        # sender whose message reaches nobody logs a warning if it finds no such process either.
        self._server: Client | None = None
        # A client in no channel, which only learns of the node's gaps, while there are inboxes. An
        # `on_gap` on each inbox would also fire whenever that inbox overflows.
        self._gap_monitor: Client | None = None
        self._on_gap = gap_warning(log, f"{scope.node.name}: consumers may have missed messages")

    def open(self, channel: str, capacity: Capacity) -> ChannelInbox:
        """Return the inbox of that name; create it if there is none."""
        with self._lock:
            inbox = self.by_name.get(channel)
            if inbox is not None:
                inbox.note_use()  # or it could be closed before the caller has joined with it
                return inbox
            inbox = self.by_name[channel] = self._create(channel, capacity)
            self.specific_count += "!" in channel
            groups = self._rejoin(channel, inbox.client)
        if groups and self._throttle.allows("lapsed"):
            log.warning(
                "%s was not read for %g s (expiry), or for %g s after the end of the task that "
                "created and read it, and may have missed messages; it has rejoined its groups: %s",
                channel,
                self._expiry.idle_s,
                GONE_S,
                ", ".join(groups),
                extra=log_fields("channel_expired", self.scope.node.name),
            )
        return inbox

    def _create(self, channel: str, capacity: Capacity) -> ChannelInbox:
        scope = self.scope
        is_specific = "!" in channel
        client = open_client(
            scope,
            channel if is_specific else None,  # the client's id, by which senders address it
            # A consumer keeps its groups during a drain, so that its socket still gets a logout.
            # A draining node must refuse new consumers, and does so only without this option.
            outlives_drain=is_specific and not scope.node.draining,
            logs_overflow=False,  # `report_losses` does, in the terms of Django
            max_addressed=capacity.messages,
            max_pending=capacity.messages if capacity.is_set else None,
            max_pending_bytes=MAX_PENDING_BYTES,
            overflow="drop_newest",  # so one slow browser never slows a group
            max_age_s=self._expiry.seconds if self._expiry.is_set else None,
            auto_ack=False,
        )
        # A shared inbox is `joined` only once the caller has added it to the workers' queue group.
        inbox = ChannelInbox(channel, client, capacity, self._warn_of_repeat, joined=is_specific)
        if self._gap_monitor is None:
            monitor: Client = scope.client(max_pending=1, on_gap=lambda: self._on_gap(monitor))
            self._gap_monitor = monitor
        if is_specific and self._server is None:
            self._server = scope.client(max_pending=0)
            run(self._server.join(SERVERS))
        # With `follows_creator`, an inbox stays open while the task that created it runs. But a
        # task may create an inbox for each reply, and those must not accumulate. So only its first
        # inbox, which is the consumer's own, and its latest keep that flag.
        task = asyncio.current_task()
        if task is not None:
            older = self._latest.get(task)
            if older is not None:
                older.follows_creator = False  # it is no longer the latest
            is_first = task not in self._latest
            self._latest[task] = None if is_first else inbox
        return inbox

    def _rejoin(self, channel: str, client: Client) -> list[str]:
        """Add a listener that has lapsed to its groups, and return their names."""
        lapsed = self._lapsed.pop(channel, None)
        if lapsed is None:
            return []
        groups = [name.removeprefix(GROUP_OF_LAPSED) for name in lapsed.channels]
        for group in groups:
            run(client.join(GROUP + group, wait=False))
        run(lapsed.close())
        return groups

    def close_if_abandoned(self, channel: str) -> None:
        """Close the inbox of a reader that seems to have ended.

        Only a consumer of Channels is known to have ended. Any other listener may read again, so
        its groups are remembered.
        """
        with self._lock:
            inbox = self.by_name.get(channel)
            if inbox is None or not inbox.check_abandoned(self._expiry.idle_s):
                return
            inbox.end_reads()  # cancels a `receive` that nobody awaits
            channels = () if inbox.of_consumer else inbox.client.channels
            if channels:
                lapsed = self.scope.client(lapsed_id(channel), max_pending=0)
                self._lapsed[channel] = lapsed
                for name in channels:
                    run(lapsed.join(GROUP_OF_LAPSED + name.removeprefix(GROUP)))
                if len(self._lapsed) > LAPSED_MAX:
                    oldest = next(iter(self._lapsed))
                    run(self._lapsed.pop(oldest).close())
            self.close(channel)

    def expire_if_abandoned(self, channel: str) -> None:
        """Apply the default expiry to an inbox that must stay open, while it has no live reader."""
        inbox = self.by_name.get(channel)
        if inbox is not None and not self._expiry.is_set:
            is_abandoned = inbox.check_abandoned(self._expiry.idle_s)
            set_max_age(inbox.client, self._expiry.seconds if is_abandoned else inf)
            _ = inbox.client.pending  # discards the expired messages

    def close_if_idle(self, channel: str, limit_s: float) -> None:
        """Close an inbox that nobody has used for so long."""
        with self._lock:
            inbox = self.by_name.get(channel)
            if inbox is not None and inbox.idle_s() > limit_s:
                self.close(channel)

    def close(self, channel: str) -> None:
        """Close an inbox. The unread messages of a normal channel go to its next reader."""
        with self._lock:
            inbox = self.by_name.pop(channel, None)
            if inbox is None:
                return
            self.specific_count -= "!" in channel
            run(inbox.client.close())
            if not self.by_name and self._gap_monitor is not None:
                run(self._gap_monitor.close())
                self._gap_monitor = None
            # A draining node publishes nothing more, and returns the jobs to their senders.
            if "!" not in channel and not self.scope.node.draining:
                self._requeue_unread(inbox)

    def _requeue_unread(self, inbox: ChannelInbox) -> None:
        """The node would recall only the jobs, and not what has arrived as a direct member."""
        for message in _take_all(inbox.client):
            data = inbox.accept(message)
            left_s = min(self._expiry.seconds, max_age_of(message)) - message.age_s
            if data is None or left_s <= 0:
                continue
            if not enqueue(self.scope, inbox.channel, data, left_s):
                self.warn_of_capacity(inbox.channel, inbox.capacity)

    def close_all(self) -> None:
        """Close all inboxes, and leave no member behind. A waiting reader gets a new inbox."""
        with self._lock:
            for channel in [*self.by_name]:
                self.close(channel)
            for channel in [*self._lapsed]:
                run(self._lapsed.pop(channel).close())
            if self._server is not None:
                run(self._server.close())
                self._server = None

    def empty(self) -> None:
        """Drop all unread messages. The inboxes stay open."""
        for inbox in [*self.by_name.values()]:
            for message in _take_all(inbox.client):
                message.ack()

    def report_losses(self) -> None:
        """Log a warning if an inbox has skipped messages, or let them expire.

        The receiving process logs this, because the sender cannot tell a full consumer from one
        that has just left its group.
        """
        for channel, inbox in self.by_name.copy().items():  # other threads change it
            losses = inbox.losses()
            if losses == inbox.reported:  # nothing new since the last call
                continue
            skipped, expired = losses
            skipped_before, expired_before = inbox.reported
            inbox.reported = losses
            if skipped > skipped_before:
                self.warn_of_capacity(channel, inbox.capacity)
            if expired > expired_before and inbox.of_consumer and self._throttle.allows("expiry"):
                log.warning(
                    "consumer %s lost messages that it did not read within %g s; raise expiry in "
                    "the CONFIG of CHANNEL_LAYERS, or move long work out of the consumer's methods",
                    channel,
                    self._expiry.seconds,
                    extra=log_fields("messages_expired", self.scope.node.name),
                )

    def warn_of_capacity(self, channel: str, capacity: Capacity) -> None:
        """Log that `group_send` has skipped a full channel."""
        if not self._throttle.allows("capacity"):
            return
        limit = "64 MiB or 524,288 unread messages; send less"
        if capacity.is_set:
            limit = (
                f"{capacity.messages} unread messages or 64 MiB; raise capacity in the CONFIG of "
                "CHANNEL_LAYERS"
            )
        log.warning(
            "group_send skips %s, which has reached its capacity of %s. A consumer reads no "
            "messages while one of its methods runs",
            channel,
            limit,
            extra=log_fields("channel_full", self.scope.node.name),
        )

    def _warn_of_repeat(self, channel: str) -> None:
        if self._throttle.allows("repeat", channel):
            log.warning(
                "dropped messages to channel %r that a worker may have received already: a process "
                "that had them was killed or cut off, and Channels delivers at most once",
                channel,
                extra=log_fields("worker_messages_dropped", self.scope.node.name),
            )

    def report_gaps(self) -> None:
        """Log a warning if the node may have missed messages."""
        monitor = self._gap_monitor  # another thread may close it
        if monitor is not None:
            _take_all(monitor)  # a read calls `on_gap` if there was a gap


def _take_all(client: Client) -> list[Message]:
    with suppress(TimeoutError, ClosedError):
        items = run(client.get_many(client.pending + 1, timeout=0))
        return [item for item in items if isinstance(item, Message)]
    return []
