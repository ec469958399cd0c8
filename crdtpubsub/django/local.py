"""The part of a channel layer that belongs to one process."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from math import inf
from threading import Event, Thread
from time import monotonic
from typing import Any, Final
from weakref import WeakKeyDictionary

from crdtpubsub import (
    Address,
    BindError,
    Client,
    ClosedError,
    CrdtPubSubError,
    ForkedError,
    Message,
    Node,
    NodeId,
    NotSeenError,
    Outcome,
    QueueFullError,
    Receipt,
    Scope,
)
from crdtpubsub.api.starting import (
    can_hold,
    confirmed,
    is_loading_members,
    wait_for_links,
    wait_until_known,
)
from crdtpubsub.concurrency.native import cooperative_rlock
from crdtpubsub.django.inbox import Inbox
from crdtpubsub.django.kept import Kept, KeptMessages
from crdtpubsub.names import is_node_id

log: Final = logging.getLogger("crdtpubsub.django")

START_S: Final = 0.6
"""The longest wait of a new process for a process that hangs."""
MEMBERS_S: Final = 10.0
"""The longest wait of a new process for the members of others, in calls that read them."""
JOIN_S: Final = 0.7
"""The longest wait of `group_add` for a process that hangs."""
SEND_S: Final = 0.5
"""The longest wait of a sender for a process that hangs."""
PROBE_S: Final = 0.1
"""The last part of `SEND_S`, in which the sender finds out which processes of a group hang."""
HUNG_S: Final = 2.0
"""After a timeout a process counts as hung for this time, and then while its node is suspected."""
HUNG_JOIN_S: Final = 0.05
"""Replaces `JOIN_S` while a process hangs: enough for the healthy processes."""
HUNG_SEND_S: Final = 0.005
"""Replaces `SEND_S` for a group with a process that hangs: enough for a message to leave."""

SWEEP_S: Final = 1.0
"""The interval between checks for consumers that have ended."""
FORWARD_S: Final = 0.05
"""The interval between checks for a reader of kept messages."""
READER_IDLE_S: Final = 1.0
"""A reader of a normal channel that is busy for longer leaves its messages to others."""
GAP_WARNING_S: Final = 60.0
"""The shortest interval between warnings of gaps: one partition causes a gap for each peer."""

GROUP: Final = "group."
GROUP_OF_NORMAL: Final = "normal."
"""A group has two channels: its consumers are members of the first, and get what is published.
Members of the second are only listed, with the name of a normal channel as metadata."""
READERS: Final = "readers."
"""The readers of a normal channel are a queue group of this channel."""

PORTS: Final = 256
"""The number of ports that a worker tries if its configured port is taken."""

_NODE_DIGITS: Final = 32
SUFFIX_DIGITS: Final = 4
"""The length of the suffix to the node id that distinguishes two layers of one process."""


class LocalLayer:
    """A node and its scope, the inboxes of this process, and a maintenance thread.

    The thread runs only while there is an inbox or a kept message. The thread has its own event
    loop, because the application may close its loop after each call.
    """

    def __init__(self, scope: Scope, suffix: str, expiry_s: float) -> None:
        """Create the layer for a scope of the node that this process shares."""
        node = scope.node
        self.scope = scope
        self.kept = KeptMessages()
        self.client_prefix = f"{node.id}{suffix}"
        self.node = node
        self._pid = os.getpid()
        self._expiry_s = expiry_s
        self.inboxes: dict[str, Inbox] = {}  # by channel name
        # The latest inbox of each task; None while the task has only its first.
        self._latest = WeakKeyDictionary[asyncio.Task[Any], Inbox | None]()
        self._listed: dict[str, Client] = {}  # for normal channels in groups
        self._closing: set[Client] = set()  # no longer in use, but still members
        self._hung: dict[NodeId, float] = {}  # node id -> until when the node counts as hung
        self._lock = cooperative_rlock()
        self._thread: Thread | None = None
        self._due = Event()
        self._sweep_at = 0.0
        self._knows_members = False  # of the processes that answered at the start
        self._knows_readers = False  # also of those that were paused then
        # Reports gaps while there are inboxes. Their own `on_gap` would report overflows, too.
        self._gap_monitor: Client | None = None
        self._warned_at = -inf

    async def start(self) -> None:
        """Wait until the other processes have answered. The node keeps messages for the rest."""
        if silent := await wait_for_links(self.scope, START_S):
            log.info("some processes do not answer: %s", ", ".join(silent))
            unlinked = [p.node for p in self.node.peers() if not p.linked and p.state != "down"]
            self._note_hung([*unlinked, *map(NodeId, silent)])

    async def _load_members(self) -> None:
        """Wait, once, for the members of the processes that have answered."""
        if not self._knows_members:
            await wait_until_known(
                self.scope, MEMBERS_S, lambda: not is_loading_members(self.scope)
            )
            self._knows_members = True

    @property
    def usable(self) -> bool:
        """Whether the node runs in this process."""
        return self._pid == os.getpid() and self.node.healthy

    def check(self) -> None:
        """Raise ClosedError if the node has ended, and ForkedError in the child of a fork."""
        self.scope.count(GROUP)

    # ---------------------------------------------------------------- inboxes

    def owns(self, channel: str) -> bool:
        """Return whether consumers of this layer in this process have such names."""
        return channel.partition("!")[0].endswith(self.client_prefix)

    def inbox(self, channel: str, capacity: int) -> Inbox:
        """Return the inbox of that name; create it if there is none."""
        with self._lock:
            inbox = self.inboxes.get(channel)
            if inbox is None:
                inbox = Inbox(
                    self.scope.client(
                        channel if "!" in channel else None,
                        max_pending=capacity,
                        overflow="drop_newest",
                        max_age_s=self._expiry_s,
                    ),
                    joined="!" in channel,
                )
                self.inboxes[channel] = inbox
                if self._gap_monitor is None:
                    self._gap_monitor = self.scope.client(max_pending=1, on_gap=self._warn_of_gap)
                if (task := asyncio.current_task()) is not None:
                    if (older := self._latest.get(task)) is not None:
                        older.follows_creator = False
                    self._latest[task] = inbox if task in self._latest else None
                self._start_maintenance()
        return inbox

    async def reader(self, channel: str, capacity: int) -> Inbox:
        """Return the inbox for a normal channel, which other processes share."""
        inbox = self.inbox(channel, capacity)
        if not inbox.joined:
            await self._join(READERS + channel, inbox.client, queue="readers")
            inbox.joined = True
            await self.forward(channel)
        return inbox

    # ---------------------------------------------------------------- groups

    async def add(self, group: str, channel: str, capacity: int) -> None:
        """Make that consumer, of whatever process, or that normal channel, a member of a group."""
        if self.owns(channel):
            await self._join(GROUP + group, self.inbox(channel, capacity).client)
        elif (address := _address(channel)) is not None:
            try:
                await self._join(GROUP + group, address)
            except (CrdtPubSubError, TimeoutError) as error:  # the consumer has probably ended
                log.info("%s did not join group %s: %s", channel, group, error)
        elif "!" not in channel:
            await self._load_members()
            if channel in self.normal_channels(group):
                return
            client = self._listed.get(channel)
            if client is None:
                client = self._listed[channel] = self.scope.client(max_pending=0)
            await self._join(GROUP_OF_NORMAL + group, client, meta=channel)

    async def discard(self, group: str, channel: str) -> None:
        """End that membership, if there is one."""
        if not self.owns(channel):
            await self._load_members()
        if (address := _address(channel)) is not None:
            left = await self.scope.leave(GROUP + group, address)
            if not left or address.node == self.node.id:
                return  # no further message can reach the consumer
        for member in self.scope.members(GROUP_OF_NORMAL + group):
            if member.meta == channel:
                await self.scope.leave(GROUP_OF_NORMAL + group, member)
        try:
            await self.scope.synced(timeout=self._join_s())
        except NotSeenError as error:
            self._note_hung(NodeId(node) for node in error.missing)

    async def channels(self, group: str) -> list[str]:
        """Return the names of all members of a group."""
        await self._load_members()
        consumers = [member.id for member in self.scope.members(GROUP + group)]
        return consumers + self.normal_channels(group)

    def normal_channels(self, group: str) -> list[str]:
        """Return the names of the normal channels in a group."""
        members = self.scope.members(GROUP_OF_NORMAL + group)
        return sorted({member.meta for member in members}) if members else []

    async def normal_recipients(self, group: str) -> list[str]:
        """Return `normal_channels`. A new process waits for members only if the group has any."""
        if not self._knows_members and is_loading_members(self.scope):
            receipt = await self._publish(GROUP_OF_NORMAL + group, b"")  # counts them
            if receipt is not None and receipt.members:
                await self._load_members()
        return self.normal_channels(group)

    async def _join(self, channel: str, who: Client | Address, **options: Any) -> None:
        """Join, and return when the other processes know."""
        try:
            await self.scope.join(channel, who, wait="all", timeout=self._join_s(), **options)
        except NotSeenError as error:
            self._note_hung(NodeId(node) for node in error.missing)

    def _join_s(self) -> float:
        return HUNG_JOIN_S if self._hanging() else JOIN_S

    # ---------------------------------------------------------------- messages

    async def publish(self, group: str, data: bytes) -> int:
        """Send a message to the consumers of a group, and return how many of them are full."""
        receipt = await self._publish(GROUP + group, data)
        if receipt is None or receipt.complete or not receipt.owners:
            return 0
        return max(0, self.scope.count(GROUP + group) - receipt.members)

    async def send(self, channel: str, data: bytes) -> bool:
        """Send a message to a consumer; False if its inbox is full."""
        if (address := _address(channel)) is None:
            return True  # nobody can have that name
        patience_s = 0.0 if address.node in self._hanging() else SEND_S
        try:
            async with asyncio.timeout(patience_s):
                receipt = await confirmed(self.scope, address, data, self._expiry_s)
            unreachable = Outcome.REFUSED_NO_LINK in receipt.owners.values()
            if unreachable and can_hold(self.scope, address.node):  # its process may be paused
                await self.scope.send(address, data, max_age_s=self._expiry_s)
            return Outcome.REFUSED_FULL not in receipt.owners.values()
        except TimeoutError:
            if patience_s:
                self._note_hung([address.node])
        except QueueFullError:  # thousands at once: wait for queue space
            await self.scope.send(address, data)
        return True

    async def send_normal(self, channel: str, data: bytes, capacity: int) -> bool:
        """Send a message to one reader of a normal channel, or keep it; False if all is full."""
        if not self._knows_readers:  # a kept message would be lost if this process ends now
            readers = partial(self.scope.count, READERS + channel)
            if not await wait_until_known(self.scope, self._expiry_s, readers):
                self._knows_readers = True
        if channel not in self.kept and self.scope.count(READERS + channel):
            outcome = await self._send_to_reader(channel, data)
            if outcome is Outcome.REFUSED_FULL or not outcome.refused:
                return not outcome.refused
        if not self.kept:
            self._due.set()
        kept = self.kept.add(channel, Kept(monotonic() + self._expiry_s, data), capacity)
        self._start_maintenance()
        return kept

    async def forward(self, channel: str) -> None:
        """Send what is kept for a normal channel, if it has a reader now."""
        with self.kept.forwarding(channel) as first:
            while first and self.scope.count(READERS + channel):
                if (message := self.kept.take(channel)) is None:
                    return
                left_s = max(message.until - monotonic(), 0.001)
                if (await self._send_to_reader(channel, message.data, left_s)).refused:
                    self.kept.put_back(channel, [message])
                    return

    async def _send_to_reader(
        self, channel: str, data: bytes, max_age_s: float | None = None
    ) -> Outcome:
        receipt = await self._publish(READERS + channel, data, max_age_s)
        if receipt is None:
            return Outcome.UNKNOWN
        return next(iter(receipt.groups.values()), Outcome.REFUSED_NOBODY)

    async def _publish(
        self, channel: str, data: bytes, max_age_s: float | None = None
    ) -> Receipt | None:
        """Publish, and return when the processes of the members have the message.

        Return None if a process hangs. That process receives the message later and in order,
        because the message is confirmed even when the sender does not wait for the answer.
        """
        hung = self._hanging()
        one_hangs = bool(hung) and not self._nodes_of(channel).isdisjoint(hung)
        try:
            async with asyncio.timeout(HUNG_SEND_S if one_hangs else SEND_S - PROBE_S):
                return await confirmed(self.scope, channel, data, self._expiry_s, max_age_s)
        except TimeoutError:
            if not one_hangs:
                await asyncio.gather(*map(self._probe, sorted(self._nodes_of(channel))))
        except QueueFullError:  # thousands at once: wait for queue space
            await self.scope.publish(channel, data, max_age_s=max_age_s)
        return None

    def _nodes_of(self, channel: str) -> set[NodeId]:
        return {member.node for member in self.scope.members(channel)}

    async def _probe(self, node: NodeId) -> None:
        """Send to a client that does not exist, and note the node as hung if no refusal comes."""
        with suppress(QueueFullError):
            receipt = await self.scope.send(Address(node, "probe"), None, confirm=PROBE_S)
            if Outcome.UNKNOWN not in receipt.owners.values():
                return
        self._note_hung([node])

    def _hanging(self) -> dict[NodeId, float]:
        """Return the nodes that timed out recently, or that timed out and are still suspected."""
        if self._hung:
            now = monotonic()
            if min(self._hung.values()) <= now:
                suspects = {peer.node for peer in self.node.peers() if peer.state == "suspect"}
                hung = self._hung.items()
                self._hung = {who: until for who, until in hung if until > now or who in suspects}
        return self._hung

    def _note_hung(self, nodes: Iterable[NodeId]) -> None:
        self._hung = {**self._hung, **dict.fromkeys(nodes, monotonic() + HUNG_S)}

    # ---------------------------------------------------------------- shutdown

    async def flush(self) -> None:
        """End all groups, on all servers, and forget the messages of this process."""
        await self._load_members()
        for prefix in (GROUP, GROUP_OF_NORMAL):
            for channel in self.scope.channels(prefix):
                await self.scope.del_channel(channel)
        await self.close()

    async def close(self) -> None:
        """Close all inboxes, and drop kept messages. A waiting reader gets a new inbox."""
        self.kept.clear()
        for channel in [*self.inboxes]:
            await self._close_inbox(channel)
        with self._lock:
            while self._listed:
                self._closing.add(self._listed.popitem()[1])
        await self._finish_closing()

    async def _finish_closing(self) -> None:
        """Close the unused clients, also those that another thread has begun to close."""
        for client in [*self._closing]:
            await client.close()
            self._closing.discard(client)

    async def _close_inbox(self, channel: str) -> list[Kept]:
        """Close an inbox, and return its unread messages."""
        with self._lock:
            inbox = self.inboxes.pop(channel, None)
            if inbox is None:
                return []
            self._closing.add(inbox.client)
            if not self.inboxes and self._gap_monitor is not None:
                self._closing.add(self._gap_monitor)
                self._gap_monitor = None
        await self._finish_closing()
        left: list[Kept] = []
        with suppress(ClosedError):
            while True:
                items = await inbox.client.get_many()
                now, expiry_s = monotonic(), self._expiry_s
                messages = [item for item in items if isinstance(item, Message)]
                left += [Kept(now + expiry_s - item.age_s, item.data) for item in messages]
        return left

    def _start_maintenance(self) -> None:
        """Start the maintenance thread unless it is running."""
        with self._lock:
            if self._thread is None or not self._thread.is_alive():
                self._thread = Thread(target=self._run_maintenance, daemon=True)
                self._thread.start()

    def _run_maintenance(self) -> None:
        with suppress(ClosedError):  # the node ended
            while True:
                self._due.wait(FORWARD_S if self.kept else SWEEP_S)
                self._due.clear()
                asyncio.run(self._maintain())
                with self._lock:
                    if not self.inboxes and not self.kept and not self._listed:
                        self._thread = None
                        return

    async def _maintain(self) -> None:
        self.check()
        await close_dropped()
        if monotonic() >= self._sweep_at:
            self._sweep_at = monotonic() + SWEEP_S
            self.kept.expire()
            await self._sweep()
            if (monitor := self._gap_monitor) is not None:
                with suppress(TimeoutError, ClosedError):
                    await monitor.get(timeout=0)  # calls `_warn_of_gap`
        for channel in self.kept.channels():
            await self.forward(channel)

    def _warn_of_gap(self) -> None:
        if monotonic() >= self._warned_at + GAP_WARNING_S:
            self._warned_at = monotonic()
            log.warning(
                "%s: consumers may have missed messages, because this process was paused or cut "
                "off, or a sender dropped messages for it",
                self.node.name,
            )

    async def _sweep(self) -> None:
        for channel, inbox in [*self.inboxes.items()]:
            if "!" in channel:
                if inbox.is_abandoned(self._expiry_s):
                    inbox.end_reads()
                    await self._close_inbox(channel)
            else:
                # The only reader stays: senders would keep their messages, and lose them at exit.
                is_alone = self.scope.count(READERS + channel) <= 1
                if inbox.idle_s() > (self._expiry_s if is_alone else READER_IDLE_S):
                    self.kept.put_back(channel, await self._close_inbox(channel))


_dropped: Final = set[LocalLayer]()
"""The local parts of garbage-collected layers, such as those of `override_settings`."""


def drop(layers: dict[str, LocalLayer]) -> None:
    """Queue layers for `close_dropped`. The caller is a finalizer, which must not wait."""
    _dropped.update(layers.values())


async def close_dropped() -> None:
    """Close the dropped layers, so that the next test sees none of their members."""
    for layer in [*_dropped]:
        with suppress(ClosedError, ForkedError):
            layer.check()  # before its lock is taken, which a fork may have copied while held
            await layer.close()
        _dropped.discard(layer)  # only now: another thread must not skip a half-closed layer


def _address(channel: str) -> Address | None:
    """Return where the consumer of that name is; None for a normal channel, or no known name."""
    node = channel.partition("!")[0][-_NODE_DIGITS - SUFFIX_DIGITS :][:_NODE_DIGITS]
    if "!" not in channel or not is_node_id(node):
        return None
    return Address(NodeId(node), channel)


async def shared_node(options: dict[str, Any]) -> Node:
    """Return the node of this process. If its port is taken, it listens on the next free one."""
    try:
        return await Node.shared(**options)
    except BindError as error:
        return await Node.shared(**_with_port_range(options, error.endpoint))


def _with_port_range(options: dict[str, Any], taken: str) -> dict[str, Any]:
    """Return the options with the next free port: another worker of this host has this one."""
    host, _, port = taken.rpartition(":")
    if not port.isdecimal():
        return options
    options = {**options, "bind": f"{host}:{port}-{min(int(port) + PORTS - 1, 65535)}"}
    advertise = options.get("advertise") or os.environ.get("CRDTPUBSUB_ADVERTISE", "")
    if advertise.endswith(f":{port}"):
        options["advertise"] = f"{advertise.removesuffix(port)}*"
    return options
