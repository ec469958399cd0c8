"""`Client`, a queue of messages that can join channels, and `Subscription`, which only reads.

Both read a *mailbox* (`Inbox`), the queue that the node fills from any thread. A reader that finds
it empty waits in one of two ways:

    wait_for_ring   the usual, cheap way: suspends the task until the mailbox's bell rings
    wait_and_take   also handles a timeout, a closed mailbox, a prefetch, and a *blocking call*, in
                    which `SyncNode` runs these coroutines without an event loop. It tries the
                    mailbox again first, so it finds an item that arrived just before the close

The node collects messages for many clients before it adds them to their mailboxes. `mailbox.flush`
adds them at once, which may overflow the queue, and so drop messages or close the client.

`Node.drain` waits for the `for` loops that read a mailbox. So each iterator has a `ReadLoop`, the
state of its loop. `loops.track` creates and registers it, and passes it to each call of the step.
"""

import sys
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from types import TracebackType
from typing import Any, Final, Literal, Protocol, Self

from crdtpubsub._api.iterators import AsyncStepIterator
from crdtpubsub._api.joining import Joining, check_open
from crdtpubsub._api.readiness import wait_for_new_scope
from crdtpubsub._api.reading import ReadHooks, handle_batches, next_item, wait_and_take
from crdtpubsub._api.suspending import wait_for_members, wait_for_round
from crdtpubsub._api.types import Address
from crdtpubsub._api.validation import check_handler, check_many, check_timeout
from crdtpubsub._crdt.delta import INVISIBLE, PATTERN, USUAL
from crdtpubsub._protocol.wire.payload import unpack
from crdtpubsub._runtime.clients.inbox import Inbox
from crdtpubsub._runtime.clients.loops import ReadLoop
from crdtpubsub._runtime.clients.message import Exit, Message
from crdtpubsub._runtime.operations.memberships import JoinRow, Round
from crdtpubsub._runtime.runtime import Runtime
from crdtpubsub._util.concurrency.callers import Caller
from crdtpubsub._util.concurrency.conditions import yield_gil, yield_to_threads
from crdtpubsub._util.concurrency.signals import wait_for_ring
from crdtpubsub._util.concurrency.threads import in_blocking_call
from crdtpubsub._util.system import monotonic
from crdtpubsub.errors import ClosedError, ConfigError, short_repr
lazy from crdtpubsub._api.node import Node

_HANDLER_BATCH_MAX: Final = 1024

_NO_HOOKS: Final = None
"""A client reads without `ReadHooks`: it returns exits as items."""

_Step = Callable[[], Coroutine[Any, Any, Any]]
"""The `__anext__` of an iterator: each call reads one item."""


class _ScopeOfClient(Protocol):
    @property
    def node(self) -> Node: ...

    async def leave(self, channel: str, member: Client) -> bool: ...


class Client:
    """A message queue on one node, which can join any number of channels of one scope.

    Created by `Node.client` or `Scope.client`. A client is not a network connection. Its queue
    receives the messages that any node publishes to these channels, and an `Exit` for each
    membership that was ended by someone else. The client can be read in any thread and any event
    loop. Several tasks can read at the same time: each item goes to one of them. A cancelled reader
    loses nothing.

    A client stays a member until it is closed, even if the program drops all references to it.

    The following errors are common to its methods, and leave the state unchanged.

    Raises:
        ClosedError: the client or its node is closed.
        ForkedError: the client was created before `os.fork`, in the parent of this process.
        InvalidNameError: a name is not 1 to 255 bytes of UTF-8, or contains control characters.
        ConfigError: an argument is not valid; the message names the argument and the rule.
    """

    _finalizer: _Finalizer | None = None
    """Set if a `Subscription` owns this client, so that garbage collection closes it."""

    def __init__(self, scope: _ScopeOfClient, joining: Joining, mailbox: Inbox) -> None:
        """Use `Node.client` instead."""
        self._scope = scope
        self._mailbox = mailbox
        self._joining = joining
        self._runtime = joining.runtime
        self.id = mailbox.client
        """The id of the client, unique on its node. Another node can have a client of this id."""

    def __repr__(self) -> str:
        return f"Client({self.id!r} on {self.node.name!r}, pending={self.pending})"

    @property
    def node(self) -> Node:
        """The node of this client."""
        return self._scope.node

    @property
    def address(self) -> Address:
        """The address to which every node can `send`, regardless of the client's channels."""
        return Address(self.node.id, self.id)

    @property
    def channels(self) -> tuple[str, ...]:
        """The channels of which the client is a member, and its patterns, sorted."""
        return self._runtime.clients.channels_of(self._mailbox)

    @property
    def pending(self) -> int:
        """The number of queued messages and exits, without the messages that have expired."""
        return self._mailbox.pending

    @property
    def pending_bytes(self) -> int:
        """The size of the queued payloads and headers, which `max_pending_bytes` limits."""
        return self._mailbox.pending_bytes

    @property
    def dropped(self) -> int:
        """The number of messages lost because the queue was full or they exceeded `max_age_s`."""
        self._mailbox.refresh()
        return self._mailbox.dropped + self._mailbox.expired

    @property
    def closed(self) -> bool:
        """Whether the client is closed. Messages in its queue can still be read."""
        self._mailbox.flush()
        return self._mailbox.closed

    async def join(
        self,
        channel: str,
        *,
        meta: object = None,
        queue: str | None = None,
        visible: bool = True,
        wait: Literal["all"] | bool | int | None = True,
        timeout: float | None = None,
    ) -> None:
        """Join `channel` as a member, and receive its messages.

        If it is a member already, `meta` replaces its metadata and `queue` its queue group. Errors
        are those of `Node.join`, which explains the arguments in full.

        Args:
            channel: 1 to 255 bytes of UTF-8 without control characters.
            meta: metadata that all nodes can read as `Member.meta`, up to 4 KiB packed.
            queue: the name of a queue group, in which each message goes to one member.
            visible: if False, this member is not listed. A second join must pass the same value.
            wait: True waits as `subscribe` does, so that no later message is missed. False does not
                wait. "all" or a number also waits until all or that many peers list the member.
            timeout: seconds to wait for these peers; None waits forever.

        If cancelled, the client may or may not be a member.
        """
        options = self._joining.options(meta, queue, visible, wait, timeout)
        if (waiting := self._joining.join(channel, self._mailbox, options)) is not None:
            await waiting

    async def leave(self, channel: str) -> bool:
        """Leave `channel`, without an `Exit`; return whether the client was a member."""
        return await self._scope.leave(channel, self)

    def meta(self, channel: str) -> Any:
        """Return the metadata of this client in `channel`, as other nodes see it, or None.

        After `Node.drain` has left the channel, this returns the last metadata there.

        Args:
            channel: a channel that the client has joined.

        Raises:
            ConfigError: the client is not a member of `channel`.
        """
        packed = self._joining.meta_of(channel, self._mailbox)
        codec = self._runtime.codec
        if not packed:
            return None
        return unpack(packed, None if codec is None else codec.object_hook)

    async def update(self, channel: str, *, meta: object, merge: bool = False) -> None:
        """Change the metadata of this client in `channel`. The membership is not interrupted.

        If another node removes the member at the same time, the removal wins, and the client
        receives an `Exit`. Such a removal can happen at any time, so be prepared for `ConfigError`.
        If `Node.drain` has left the channel, the call does nothing.

        Args:
            channel: a channel that the client has joined.
            meta: the new metadata, as for `join`; None removes it.
            merge: if True, `meta` is a dict that is merged into the current metadata, as by
                `dict.update`.

        Raises:
            ConfigError: the client is not a member of `channel`, or was removed from it; or with
                `merge`, `meta` or the current metadata is not a dict. Nothing was changed.
            PayloadError, PayloadTooLargeError: as for `join`. Nothing was changed.
        """
        if merge:
            self._joining.merge(channel, self._mailbox, meta)
        else:
            self._joining.update(channel, self._mailbox, meta)

    async def get(self, *, timeout: float | None = None) -> Message | Exit:
        """Return the next item: a `Message`, or an `Exit` if someone else ended a membership.

        Args:
            timeout: seconds to wait; None waits forever.

        Raises:
            TimeoutError: no item arrived in time.
            ClosedError: the client or its node is closed, and its queue is empty.
            ForkedError: the client was created before `os.fork`, in the parent of this process.

        A cancelled `get` loses nothing: the next call returns the item.
        """
        # This `if` is only a shortcut. It skips two checks that would pass, and that would make
        # each read a tenth slower.
        if timeout is not None or self._runtime.status.forked:
            check_timeout(timeout)
            self._runtime.status.check_process()
        mailbox = self._mailbox
        if not mailbox.has_read:
            mailbox.note_reader(Caller.of_read())
        if mailbox.desk is not None:
            mailbox.desk.before_read()
        while True:
            if (item := mailbox.take()) is not None:
                return item
            # `wait_and_take` handles every case. The wait after it is a shortcut for a task.
            if mailbox.closed or timeout is not None or mailbox.has_prefetch or in_blocking_call():
                return await wait_and_take(self._runtime, mailbox, mailbox.take, timeout)
            # Raise in the I/O thread, or inside another call of the node: a wait could deadlock.
            self._runtime.status.check_can_wait()
            await wait_for_ring(mailbox.bell, mailbox.ready)

    async def get_many(
        self, at_most: int = 1024, *, timeout: float | None = None
    ) -> list[Message | Exit]:
        """Return all queued items in order, at least one. Much faster than repeated `get` calls.

        Args:
            at_most: the maximum number of items to return, at least 1.
            timeout: seconds to wait for the first item; None waits forever.

        Raises:
            TimeoutError, ClosedError, ForkedError: as for `get`.
            ConfigError: `at_most` is not a positive integer.

        A cancelled `get_many` loses nothing.
        """
        # This `if` is only a shortcut, which skips the check for the usual, valid arguments.
        if timeout is not None or at_most.__class__ is not int or at_most < 1:
            check_many(at_most, timeout)
        self._runtime.status.check_process()
        mailbox = self._mailbox
        if not mailbox.has_read:
            mailbox.note_reader(Caller.of_read())
        if mailbox.desk is not None:
            mailbox.desk.before_read()
        while True:
            closed = mailbox.closed
            if items := mailbox.take_many(at_most):
                return items
            # `wait_and_take` handles every case. The wait after it is a shortcut for a task.
            if closed or timeout is not None or mailbox.has_prefetch or in_blocking_call():
                return await wait_and_take(
                    self._runtime, mailbox, lambda: mailbox.take_many(at_most), timeout
                )
            self._runtime.status.check_can_wait()
            await wait_for_ring(mailbox.bell, mailbox.ready)

    async def handle(self, handler: Callable[[list[Message | Exit]], object]) -> None:
        """Call `handler` with batches of messages and exits, in order, until the client is closed.

        This is the cheapest way to read many clients in one event loop, which then calls the
        handlers directly and wakes no task.

        Args:
            handler: a regular function. It is called with a list of 1 to 1,024 items, in the thread
                and context of this call, and blocks the event loop. For a coroutine function,
                iterate over the client or call `get_many` instead.

        Raises:
            ConfigError: `handler` is not a function, or is a coroutine function.
            ForkedError: the client was created before `os.fork`, in the parent of this process.
            Exception: an error from `handler`, which is then not called again. Other clients are
                not affected. The jobs of that batch have failed, and are repeated.

        A cancelled `handle` loses nothing: items that `handler` did not get can still be read.
        """
        check_handler(handler)
        take = partial(self._mailbox.take_many, _HANDLER_BATCH_MAX)
        await handle_batches(self._runtime, self._mailbox, take, handler)

    def __aiter__(self) -> AsyncIterator[Message | Exit]:
        """Return an iterator over the messages and exits, until the client is closed."""
        return AsyncStepIterator(self._make_iterator_step())

    def _make_iterator_step(self) -> _Step:
        """Return the `__anext__` of a new iterator, and register its `for` loop for `drain`."""
        step = partial(next_item, self._runtime.status, self, _NO_HOOKS)
        return self._runtime.loops.track(self._mailbox, step)

    async def __anext__(self) -> Message | Exit:
        """Return the next message or exit. Stop when the client is closed and its queue is empty.

        A cancelled call loses nothing, and the iteration can go on.
        """
        # This `ReadLoop` lasts for a single item, and is not registered.
        item: Message | Exit = await next_item(
            self._runtime.status, self, _NO_HOOKS, ReadLoop(self._mailbox)
        )
        return item

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        # A forked child that calls `sys.exit` unwinds the `with` blocks that its parent entered.
        # `close` would raise `ForkedError` there, and replace the child's exit code.
        if self._runtime.status.forked:
            return
        if self._mailbox.desk is not None:
            self._mailbox.desk.on_close(error, of_node=False)
        try:
            await self.close()
        finally:
            if error is not None:  # let other members answer the unread requests
                self._runtime.replies.on_reader_failed(self._mailbox)

    async def close(self) -> None:
        """Leave all channels, without an `Exit`, and receive no more messages. Idempotent.

        `async with node.client() as client:` closes the client at the end of the block, except in a
        forked child: the client belongs to the parent. If an exception ends the block, unread
        requests go to other members.

        The job that was read last is finished, or repeated if an exception is being handled.

        Messages in the queue can still be read, and jobs until they move to another worker; after
        them `get` raises `ClosedError`. If the client leaves thousands of channels, other tasks run
        in between.
        """
        if self._mailbox.desk is not None:  # an exception is being handled in a `finally` too
            self._mailbox.desk.on_close(sys.exception(), of_node=False)
        try:
            await self._leave_all_but_last_batch()
        finally:  # cancelled or not
            self._shut()

    async def _leave_all_but_last_batch(self) -> None:
        """Refuse further messages, and leave channels in batches, with other tasks in between.

        This skips the first `batch_size` channels, which `_shut` leaves afterwards. So a client
        with few channels leaves none here.
        """
        mailbox = self._mailbox
        self._runtime.clients.shut(mailbox)
        names = sorted(mailbox.channels)
        batch_size = self._runtime.config.transfer_births  # the memberships in one packet
        with suppress(ClosedError):  # the node is closing: all memberships end
            for number, name in enumerate(names[batch_size:], 1):
                self._runtime.memberships.leave(name, mailbox)
                if number % batch_size == 0:
                    await yield_gil()

    def _shut(self) -> None:
        """Leave the remaining channels, unregister the client, and wake its readers."""
        self._runtime.clients.close(self._mailbox)
        if self._finalizer is not None:
            self._finalizer.disarm()


class _Finalizer:
    """Closes the client of a subscription when that client is garbage-collected.

    Only the client refers to its finalizer, so both are collected together. Each finalizer starts
    as an `_ArmedFinalizer`, which has the `__del__`.
    """

    __slots__ = ("_mailbox", "_runtime", "_scope", "was_read")

    def __init__(self, scope: _ScopeOfClient, runtime: Runtime, mailbox: Inbox) -> None:
        self.was_read = False
        self._scope = scope
        self._runtime = runtime
        self._mailbox = mailbox

    def disarm(self) -> None:
        """Turn an `_ArmedFinalizer` into this base class, which has no `__del__`.

        Even an idle `__del__` does harm: a signal handler can run inside it, and Python then
        ignores that handler's `sys.exit`.
        """
        self.__class__ = _Finalizer


class _ArmedFinalizer(_Finalizer):
    __slots__ = ()

    def __del__(self, _warn: Callable[..., None] = warnings.warn) -> None:
        # `_warn` is a default argument because globals may be gone at interpreter shutdown.
        mailbox = getattr(self, "_mailbox", None)  # not there if `__init__` was interrupted
        if mailbox is None or mailbox.closed:
            return
        channels = sorted([*mailbox.channels])
        runtime = self._runtime
        if not runtime.running:
            return
        names = ", ".join(map(repr, channels[:4]))
        if channels and not self.was_read:  # log it too: Python hides a `ResourceWarning`
            runtime.clients.warn_of_unread(names)
        runtime.clients.abandon(mailbox)  # closes it without the lock
        if channels:
            _warn(
                f"unclosed subscription to {names} of client "
                f"{mailbox.client!r} on node {self._scope.node.name!r}; use `with`, or call "
                "close()",
                ResourceWarning,
                # tracemalloc shows where `source` was allocated: in the call of `subscribe`.
                source=mailbox,
            )


class Subscription:
    """An iterator over the messages of some channels. Created by `Node.subscribe`.

    It is a member of its channels from the call of `subscribe` on. `await` and `async with` also
    wait until the other nodes know that. `async with` closes it on exit; otherwise call `close`
    yourself. A subscription that is garbage-collected is closed, with a `ResourceWarning`. A
    reference to a failed or cancelled task keeps that task's subscriptions open.

    The subscription can be read in any thread and any event loop. Several tasks can read at the
    same time: each message goes to one of them. A cancelled reader loses no message.

    Attributes:
        client: the `Client` of this subscription. `client.update` changes its metadata.
        exits: one `Exit` for each membership that was ended by someone else.

    The following errors are common to its methods.

    Raises:
        ClosedError: the subscription or its node is closed, and all messages were read.
        ForkedError: the subscription was created before `os.fork`, in the parent of this process.
        ConfigError: an argument is not valid; the message names the argument and the rule.
    """

    def __init__(
        self,
        client: Client,
        channels: tuple[str, ...],
        packed_meta: bytes | None,
        queue: str | None,
        *,
        visible: bool = True,
        patterns: tuple[str, ...] = (),
        wait: bool = True,
    ) -> None:
        """Use `Node.subscribe` instead."""
        self.client = client
        self._mailbox = mailbox = client._mailbox  # noqa: SLF001
        self._runtime = runtime = client._runtime  # noqa: SLF001
        client._finalizer = _ArmedFinalizer(client._scope, runtime, mailbox)  # noqa: SLF001
        self.exits: list[Exit] = []
        """One `Exit` for each membership that was ended by someone else."""
        self._names = (*channels, *patterns)
        # Each batch of joins may have a round, which ends when the peers have acknowledged it.
        self._rounds: tuple[Round, ...] = ()
        self._waits_for_members = wait and client._joining.is_new  # noqa: SLF001
        self._was_awaited = self._was_read = False
        self._exits_noted = 0  # how many of the mailbox's `exits_total` were added to `exits`
        # With `replace=True`, a join removes the members with this client's id on other nodes. A
        # node that has just started may not know them yet.
        self._to_replace = (
            channels if mailbox.replaces and runtime.is_learning(mailbox.scope) else ()
        )
        traits = USUAL if visible else INVISIBLE
        rows: list[JoinRow] = [*zip(channels, repeat(packed_meta), repeat(traits))]
        rows += zip(patterns, repeat(None), repeat(PATTERN))
        try:
            self._join(rows, queue or "", wait=wait)
        except BaseException:  # such as an interrupt: leave all and free the id
            client._shut()  # noqa: SLF001
            raise

    def __repr__(self) -> str:
        return f"Subscription({', '.join(map(repr, self._names))} by {self.client!r})"

    def _join(self, rows: list[JoinRow], group: str, *, wait: bool) -> None:
        """Join in batches. With `wait`, also start the rounds that `await` waits for."""
        memberships = self._runtime.memberships
        mailbox = self._mailbox
        batch_size = self._runtime.config.transfer_births
        for start in range(0, len(rows), batch_size):
            if start:
                yield_to_threads()
            batch = rows[start : start + batch_size]
            if not wait:
                for name, meta, traits in batch:
                    memberships.join(name, mailbox, group, meta, traits)
            # `listed=False` waits only until the peers send these channels' messages to this node,
            # and not until they list this client. If they do so already for another local client,
            # the call returns no round.
            elif awaited := memberships.subscribe(mailbox, batch, group, listed=False):
                self._rounds += (awaited,)

    async def _wait_for_peers(self) -> Self:
        """Wait until the peers know the joins. If that fails, close an unused subscription."""
        runtime = self._runtime
        mailbox = self._mailbox
        is_unused = not (self._was_awaited or self._was_read)
        try:
            self._was_awaited = True
            if is_unused and mailbox.closed:
                check_open(mailbox)  # raises `ClosedError`
            if is_unused and self._to_replace:
                await wait_for_members(runtime, mailbox.scope, runtime.config.publish_wait_max_s)
                runtime.memberships.replace_others(mailbox, self._to_replace)
            for awaited in self._rounds:
                await wait_for_round(runtime, awaited, mailbox)
            if self._waits_for_members:
                await wait_for_new_scope(runtime, mailbox.scope)
        except BaseException:  # such as a cancellation: leave all and free the id
            if is_unused:
                await self.close()
            raise
        return self

    def _note_first_read(self) -> None:
        self._was_read = True
        if (finalizer := self.client._finalizer) is not None:  # noqa: SLF001
            finalizer.was_read = True

    def __await__(self) -> Generator[object, None, Self]:
        return self._wait_for_peers().__await__()

    async def __aenter__(self) -> Self:
        return await self._wait_for_peers()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.client.__aexit__(kind, error, trace)

    async def get(self, *, timeout: float | None = None) -> Message:
        """Return the next message. Exits are added to `exits`.

        The call finishes the jobs that earlier calls have returned, unless `auto_ack` is off.

        Args:
            timeout: seconds to wait; None waits forever.

        Raises:
            TimeoutError: no message arrived in time.
            ClosedError: all messages are read, and the subscription is closed, or someone else
                ended its last membership.

        A cancelled `get` loses no message.
        """
        if timeout is not None:
            check_timeout(timeout)
        if not self._was_read:
            self._note_first_read()
        until = None if timeout is None else monotonic() + timeout
        while True:
            left_s = None if until is None else max(0.0, until - monotonic())
            item = await self.client.get(timeout=left_s)
            if item.__class__ is not Exit:  # an interrupt in `isinstance` would lose the item
                return item  # type: ignore[return-value]
            try:
                self._record_exit(item)
            except BaseException:
                self._give_back([item])
                raise

    async def get_many(self, at_most: int = 1024, *, timeout: float | None = None) -> list[Message]:
        """Return all queued messages in order, at least one. Exits are added to `exits`.

        This is much faster than repeated `get` calls.

        Args:
            at_most: the maximum number of messages to return, at least 1.
            timeout: seconds to wait for the first message; None waits forever.

        Raises:
            TimeoutError: no message arrived in time.
            ClosedError: all messages are read, and the subscription is closed, or someone else
                ended its last membership.
            ConfigError: `at_most` is not a positive integer.

        A cancelled `get_many` loses no message.
        """
        # This `if` is only a shortcut, which skips the check for the usual, valid arguments.
        if timeout is not None or at_most.__class__ is not int or at_most < 1:
            check_many(at_most, timeout)
        self._runtime.status.check_process()
        if not self._was_read:
            self._note_first_read()
        mailbox = self._mailbox
        if not mailbox.has_read:
            mailbox.note_reader(Caller.of_read())
        if mailbox.desk is not None:
            mailbox.desk.before_read()
        while not (messages := self._take_messages(at_most)):
            # `wait_and_take` handles every case. The wait after it is a shortcut for a task.
            if mailbox.closed or timeout is not None or mailbox.has_prefetch or in_blocking_call():
                # No `partial`: it is C code, after which an interrupt would discard the result.
                return await wait_and_take(
                    self._runtime, mailbox, lambda: self._take_messages(at_most), timeout
                )
            self._runtime.status.check_can_wait()
            await wait_for_ring(mailbox.bell, mailbox.ready)
        return messages

    async def handle(self, handler: Callable[[list[Message]], object]) -> None:
        """Call `handler` with batches of messages, in order, until the subscription ends.

        This is the cheapest way to read many subscriptions in one event loop, which then calls the
        handlers directly and wakes no task. The call returns when the subscription is closed, or
        someone else ended its last membership. Exits are added to `exits`.

        Args:
            handler: a regular function. It is called with a list of 1 to 1,024 messages, in the
                thread and context of this call, and blocks the event loop. For a coroutine
                function, iterate over the subscription or call `get_many` instead.

        Raises:
            ConfigError: `handler` is not a function, or is a coroutine function.
            ForkedError: the subscription was created before `os.fork`, in the parent of this
                process.
            Exception: an error from `handler`, which is then not called again. Other subscriptions
                are not affected. The jobs of that batch have failed, and are repeated.

        A cancelled `handle` loses nothing: messages that `handler` did not get can still be read.
        """
        check_handler(handler)
        self._note_first_read()
        await handle_batches(
            self._runtime, self._mailbox, partial(self._take_messages, _HANDLER_BATCH_MAX), handler
        )

    def _take_messages(self, at_most: int, loop: ReadLoop | None = None) -> list[Message]:
        """Take up to `at_most` queued messages, and record the exits among them."""
        mailbox = self._mailbox
        while items := mailbox.take_many(at_most, loop):
            if mailbox.exits_total == self._exits_noted:  # the common case: no new exits
                # No `cast()` here: an interrupt in that call would lose the items.
                return items  # type: ignore[return-value]
            try:
                if messages := self._filter_out_exits(items):
                    return messages
            except BaseException:
                self._give_back(items)
                raise
        return []

    def _give_back(self, items: list[Message | Exit]) -> None:
        """Requeue the items of an interrupted read, except the exits that it has recorded."""
        self._mailbox.give_back([i for i in items if not any(i is noted for noted in self.exits)])

    def _filter_out_exits(self, items: list[Message | Exit]) -> list[Message]:
        for item in items:
            if isinstance(item, Exit):
                self._record_exit(item)
        return [item for item in items if isinstance(item, Message)]

    def _record_exit(self, item: Exit) -> None:
        """Add `item` to `exits`, and close the subscription if it has no membership left."""
        if not self._runtime.clients.is_member(self._mailbox):
            self.client._shut()  # noqa: SLF001
        # Record the exit last. If an interrupt comes before this, `_give_back` requeues the
        # exit, and the next read calls this method again.
        self._exits_noted += 1
        self.exits.append(item)

    def __aiter__(self) -> AsyncIterator[Message]:
        """Return an iterator over the messages, until the subscription is closed."""
        return AsyncStepIterator(self._make_iterator_step())

    def _make_iterator_step(self) -> _Step:
        """Return the `__anext__` of a new iterator, and register its `for` loop for `drain`."""
        return self._runtime.loops.track(self._mailbox, self._make_read_function())

    def _make_read_function(self) -> Callable[[ReadLoop], Coroutine[Any, Any, Any]]:
        """Return a function that reads one message, given the state of a `for` loop."""
        hooks = ReadHooks(self._note_first_read, self._record_exit, self._give_back)
        return partial(next_item, self._runtime.status, self.client, hooks)

    async def __anext__(self) -> Message:
        """Return the next message.

        Stop when all messages are read and the subscription is closed, or someone else ended its
        last membership. A cancelled call loses nothing, and the iteration can go on.
        """
        read = self._make_read_function()
        message: Message = await read(ReadLoop(self._mailbox))
        return message

    async def close(self) -> None:
        """Leave all channels, and receive no more messages. Idempotent.

        The job that was read last is finished, or repeated if an exception is being handled.
        Messages in the queue can still be read, and jobs until they move to another worker.
        """
        await self.client.close()


def inbox_of(client: Client, joining: Joining) -> Inbox:
    """Return the inbox of a client; raise unless it is open, and of the scope of `joining`."""
    if not isinstance(client, Client):
        raise ConfigError(
            f"client must be a Client created by node.client(), got {short_repr(client)}"
        )
    theirs = client._joining  # noqa: SLF001
    mailbox = client._mailbox  # noqa: SLF001
    if theirs is joining and not mailbox.closed:
        return mailbox
    if theirs.runtime is not joining.runtime:
        raise ConfigError(
            f"client {client.id!r} is on node {client.node.name!r}; use join or leave of that "
            "node, or pass client.address"
        )
    if theirs.scope != joining.scope:
        raise ConfigError(
            f"client {client.id!r} belongs to scope {theirs.scope!r}, "
            f"not to {joining.scope!r}; create one with client() of this scope"
        )
    check_open(mailbox)
    return mailbox


def check_all_own(joining: Joining, clients: Iterable[Client]) -> None:
    """Do the checks of `inbox_of`, without a call for each client."""
    for x in clients:
        if x.__class__ is not Client or x._joining is not joining or x._mailbox.closed:  # noqa: SLF001
            inbox_of(x, joining)


def check_can_join(joining: Joining, channels: Iterable[str], clients: Sequence[Client]) -> None:
    """Check a batch of `join_many`, in which each client joins the channel at its position."""
    check_all_own(joining, clients)
    pairs = zip(channels, clients, strict=True)
    repeated = [(channel, x) for channel, x in pairs if channel in x._mailbox.channels]  # noqa: SLF001
    if repeated:
        joining.runtime.memberships.check_repeated_joins(inboxes_of(repeated))


def inboxes_of(memberships: Iterable[tuple[str, Client]]) -> list[tuple[str, Inbox]]:
    """Replace each client, which `check_all_own` has accepted, by its inbox."""
    return [(channel, client._mailbox) for channel, client in memberships]  # noqa: SLF001
