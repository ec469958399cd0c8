"""The blocking twins of `Client`, `Subscription`, `Events` and `Watch`."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self

from crdtpubsub.api.client import Client, Subscription
from crdtpubsub.api.twins import explained
from crdtpubsub.api.types import Address
from crdtpubsub.api.watch import Change, Events, Snapshot, Watch
from crdtpubsub.concurrency.threads import run
from crdtpubsub.errors import ClosedError
from crdtpubsub.runtime import Exit, Message, Notice

if TYPE_CHECKING:
    from crdtpubsub.api.sync import SyncNode

__all__ = ["SyncClient", "SyncEvents", "SyncSubscription", "SyncWatch"]


@explained(Client)
class SyncClient:
    """A client with a queue of messages, on one node. Created by `SyncNode.client`.

    It is the blocking twin of `Client`. Any number of threads can read at the same time: each
    message goes to one of them. An interrupted reader loses no message.

    Raises, from any call, with nothing changed:
        ClosedError: the client or its node is closed.
        ForkedError: the client was created before `os.fork`, in the parent of this process.
        InvalidNameError: a name is not 1 to 255 bytes of UTF-8, or contains control characters.
        ConfigError: an argument is not valid; the message names the argument and the rule.
    """

    def __init__(self, node: SyncNode, client: Client) -> None:
        """Use `SyncNode.client` instead."""
        self._node = node
        self._client = client
        self.id = client.id
        """The id of the client, unique on its node. Another node can have a client of this id."""

    def __repr__(self) -> str:
        return f"Sync{self._client!r}"

    @property
    def node(self) -> SyncNode:
        """The node of this client."""
        return self._node

    @property
    def address(self) -> Address:
        """The address to which every node can `send`, whatever channels the client has joined."""
        return self._client.address

    @property
    def channels(self) -> tuple[str, ...]:
        """The channels of which the client is a member, sorted."""
        return self._client.channels

    @property
    def pending(self) -> int:
        """The number of messages and exits that wait to be read."""
        return self._client.pending

    @property
    def pending_bytes(self) -> int:
        """The size of the waiting messages, payloads and headers, as `max_pending_bytes` counts."""
        return self._client.pending_bytes

    @property
    def dropped(self) -> int:
        """The number of messages lost because the queue was full; see `overflow`."""
        return self._client.dropped

    @property
    def closed(self) -> bool:
        """Whether the client is closed. Messages in its queue can still be read."""
        return self._client.closed

    def join(
        self,
        channel: str,
        *,
        meta: object = None,
        queue: str | None = None,
        visible: bool = True,
        wait: Literal["all"] | int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Blocking version of `Client.join`."""
        joining = self._client.join(
            channel, meta=meta, queue=queue, visible=visible, wait=wait, timeout=timeout
        )
        run(joining)

    def leave(self, channel: str) -> bool:
        """Blocking version of `Client.leave`."""
        return run(self._client.leave(channel))

    def meta(self, channel: str) -> Any:
        """See `Client.meta`."""
        return self._client.meta(channel)

    def update(self, channel: str, *, meta: object, merge: bool = False) -> None:
        """Blocking version of `Client.update`."""
        run(self._client.update(channel, meta=meta, merge=merge))

    def get(self, *, timeout: float | None = None) -> Message | Exit:
        """Blocking version of `Client.get`."""
        return run(self._client.get(timeout=timeout))

    def get_many(
        self, at_most: int = 1024, *, timeout: float | None = None
    ) -> list[Message | Exit]:
        """Blocking version of `Client.get_many`."""
        return run(self._client.get_many(at_most, timeout=timeout))

    def handle(self, handler: Callable[[list[Message | Exit]], object]) -> None:
        """Blocking version of `Client.handle`."""
        run(self._client.handle(handler))

    def __iter__(self) -> Self:
        """Return this client: an iterator over its messages and exits, until it is closed."""
        return self

    def __next__(self) -> Message | Exit:
        """Return the next message or exit. Stop when the client is closed and its queue is empty.

        An interrupted call loses nothing, and the iteration can go on.
        """
        try:
            return run(self._client.get())
        except ClosedError:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run(self._client.__aexit__(kind, error, trace))

    def close(self) -> None:
        """Blocking version of `Client.close`."""
        run(self._client.close())


@explained(Subscription)
class SyncSubscription:
    """An iterator over the messages of some channels. Created by `SyncNode.subscribe`.

    It is the blocking twin of `Subscription`, and has joined the channels already. `with` closes it
    at the end; without `with`, call `close` yourself. A subscription that is garbage-collected is
    closed, with a `ResourceWarning`. Any number of threads can read at the same time: each message
    goes to one of them. An interrupted reader loses no message.

    Attributes:
        client: the `SyncClient` of this subscription. `client.update` changes its metadata.
        exits: one `Exit` for each membership that was ended by others.

    Raises, from any call:
        ClosedError: the subscription or its node is closed, and all messages were read.
        ForkedError: the subscription was created before `os.fork`, in the parent of this process.
        ConfigError: an argument is not valid; the message names the argument and the rule.
    """

    def __init__(self, node: SyncNode, subscription: Subscription) -> None:
        """Use `SyncNode.subscribe` instead."""
        self._subscription = subscription
        self.client = SyncClient(node, subscription.client)
        self.exits = subscription.exits
        """One `Exit` for each membership that was ended by others."""

    def __repr__(self) -> str:
        return f"Sync{self._subscription!r}"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run(self._subscription.__aexit__(kind, error, trace))

    def get(self, *, timeout: float | None = None) -> Message:
        """Blocking version of `Subscription.get`."""
        return run(self._subscription.get(timeout=timeout))

    def get_many(self, at_most: int = 1024, *, timeout: float | None = None) -> list[Message]:
        """Blocking version of `Subscription.get_many`."""
        return run(self._subscription.get_many(at_most, timeout=timeout))

    def handle(self, handler: Callable[[list[Message]], object]) -> None:
        """Blocking version of `Subscription.handle`."""
        run(self._subscription.handle(handler))

    def __iter__(self) -> Self:
        """Return this subscription: an iterator over its messages, until it is closed."""
        return self

    def __next__(self) -> Message:
        """Return the next message.

        Stop when all messages are read and the subscription is closed, or others have ended its
        last membership. An interrupted call loses nothing, and the iteration can go on.
        """
        try:
            return run(self._subscription.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Blocking version of `Subscription.close`."""
        run(self._subscription.close())


@explained(Events)
class SyncEvents:
    """An iterator over the notices of a node. Created by `SyncNode.events`.

    It is the blocking twin of `Events`. Any number of threads can read at the same time: each
    notice goes to one of them. An interrupted reader loses nothing.
    """

    def __init__(self, events: Events) -> None:
        """Use `SyncNode.events` instead."""
        self._events = events

    def __iter__(self) -> Self:
        """Return this iterator."""
        return self

    def __next__(self) -> Notice:
        """Return the next notice. Stop when all are read and the node or iterator is closed."""
        try:
            return run(self._events.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Accept no more notices, and let waiting readers stop. Idempotent.

        Notices that wait in the queue can still be read. This can be called from any thread.
        """
        self._events.close()


@explained(Watch)
class SyncWatch:
    """An iterator over the members of channels, and their changes. Created by `SyncNode.watch`.

    It is the blocking twin of `Watch`. Any number of threads can read at the same time: each item
    goes to one of them. An interrupted reader loses nothing.
    """

    def __init__(self, watch: Watch) -> None:
        """Use `SyncNode.watch` instead."""
        self._watch = watch

    def __iter__(self) -> Self:
        """Return this iterator."""
        return self

    def __next__(self) -> Snapshot | Change:
        """Return the next `Snapshot` or `Change`. Stop when the node or this iterator is closed.

        Raises:
            ClosedError: the node was not started.
            ForkedError: the node runs in the parent of this process.
        """
        try:
            return run(self._watch.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Stop watching, and let waiting readers stop. Idempotent.

        Items that are already in the queue can still be read. This can be called from any thread.
        """
        self._watch.close()
