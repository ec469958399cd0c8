"""The shared part of the blocking classes: the twin of `Overlay`, and `SyncScope`."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from crdtpubsub.api.client import Client
from crdtpubsub.api.overlay import Overlay
from crdtpubsub.api.scope import Scope
from crdtpubsub.api.sync_clients import SyncClient, SyncEvents, SyncSubscription, SyncWatch
from crdtpubsub.api.twins import explained
from crdtpubsub.api.types import Address, Member, Peer, Stats
from crdtpubsub.concurrency.threads import run
from crdtpubsub.crdt.token import Token
from crdtpubsub.runtime import MAX_PENDING_BYTES, Message, Overflow, Receipt

if TYPE_CHECKING:
    from crdtpubsub.api.sync import SyncNode

__all__ = ["SyncOverlay", "SyncScope"]


@explained(Overlay)
class SyncOverlay:
    """A set of channels with their members and messages: the base of `SyncNode` and `SyncScope`."""

    def __init__(self, overlay: Overlay) -> None:
        """Use `SyncNode` or `SyncNode.scope` instead."""
        self._overlay = overlay

    @property
    @abstractmethod
    def node(self) -> SyncNode:
        """The node to which these channels belong."""

    # ---------------------------------------------------------------- channels and members

    def add_channel(self, channel: str) -> None:
        """Blocking version of `Node.add_channel`."""
        run(self._overlay.add_channel(channel))

    def del_channel(self, channel: str) -> int:
        """Blocking version of `Node.del_channel`."""
        return run(self._overlay.del_channel(channel))

    def join(
        self,
        channel: str,
        client: SyncClient | Member | Address,
        *,
        meta: object = None,
        queue: str | None = None,
        visible: bool = True,
        wait: Literal["all"] | int | None = None,
        timeout: float | None = None,
    ) -> None:
        """Blocking version of `Node.join`."""
        joining = self._overlay.join(
            channel,
            _unwrap(client),
            meta=meta,
            queue=queue,
            visible=visible,
            wait=wait,
            timeout=timeout,
        )
        run(joining)

    def join_many(
        self,
        memberships: Iterable[tuple[str, SyncClient]],
        *,
        meta: object = None,
        queue: str | None = None,
    ) -> int:
        """Blocking version of `Node.join_many`."""
        return run(self._overlay.join_many(_unwrap_pairs(memberships), meta=meta, queue=queue))

    def leave(self, channel: str, member: SyncClient | Member | Address) -> bool:
        """Blocking version of `Node.leave`."""
        return run(self._overlay.leave(channel, _unwrap(member)))

    def leave_many(self, memberships: Iterable[tuple[str, SyncClient | Member | Address]]) -> int:
        """Blocking version of `Node.leave_many`."""
        return run(self._overlay.leave_many(_unwrap_pairs(memberships)))

    def members(self, channel: str, *, include_down: bool = False) -> tuple[Member, ...]:
        """See `Node.members`."""
        return self._overlay.members(channel, include_down=include_down)

    def local_members(self, channel: str) -> tuple[Member, ...]:
        """See `Node.local_members`."""
        return self._overlay.local_members(channel)

    def count(self, channel: str) -> int:
        """See `Node.count`."""
        return self._overlay.count(channel)

    def channels(self, prefix: str = "") -> tuple[str, ...]:
        """See `Node.channels`."""
        return self._overlay.channels(prefix)

    def local_channels(self, prefix: str = "") -> tuple[str, ...]:
        """See `Node.local_channels`."""
        return self._overlay.local_channels(prefix)

    # ---------------------------------------------------------------- messages

    def client(
        self,
        id: str | None = None,
        *,
        max_pending: int | None = None,
        max_pending_bytes: int = MAX_PENDING_BYTES,
        overflow: Overflow = "drop_oldest",
        replace: bool = False,
        max_age_s: float | None = None,
    ) -> SyncClient:
        """See `Node.client`."""
        client = self._overlay.client(
            id,
            max_pending=max_pending,
            max_pending_bytes=max_pending_bytes,
            overflow=overflow,
            replace=replace,
            max_age_s=max_age_s,
        )
        return SyncClient(self.node, client)

    def subscribe(  # noqa: PLR0913  (options, each with a default)
        self,
        *channels: str,
        id: str | None = None,
        meta: object = None,
        queue: str | None = None,
        pattern: str | None = None,
        visible: bool = True,
        max_pending: int | None = None,
        max_pending_bytes: int = MAX_PENDING_BYTES,
        overflow: Overflow = "drop_oldest",
        replace: bool = False,
        max_age_s: float | None = None,
    ) -> SyncSubscription:
        """Blocking version of `Node.subscribe`."""
        subscription = self._overlay.subscribe(
            *channels,
            id=id,
            meta=meta,
            queue=queue,
            pattern=pattern,
            visible=visible,
            max_pending=max_pending,
            max_pending_bytes=max_pending_bytes,
            overflow=overflow,
            replace=replace,
            max_age_s=max_age_s,
        )
        return SyncSubscription(self.node, run(subscription.__aenter__()))

    def publish(
        self,
        channel: str,
        data: object,
        *,
        headers: Mapping[str, str] | None = None,
        exclude: SyncClient | Member | None = None,
        confirm: float | None = None,
        after: Token | None = None,
        max_age_s: float | None = None,
    ) -> Receipt:
        """Blocking version of `Node.publish`."""
        excluded = _unwrap(exclude)
        publishing = self._overlay.publish(
            channel,
            data,
            headers=headers,
            exclude=excluded,
            confirm=confirm,
            after=after,
            max_age_s=max_age_s,
        )
        return run(publishing)

    def publish_nowait(
        self,
        channel: str,
        data: object,
        *,
        headers: Mapping[str, str] | None = None,
        exclude: SyncClient | Member | None = None,
    ) -> int:
        """See `Node.publish_nowait`."""
        return self._overlay.publish_nowait(
            channel, data, headers=headers, exclude=_unwrap(exclude)
        )

    def send(
        self,
        to: Member | Address,
        data: object,
        *,
        headers: Mapping[str, str] | None = None,
        confirm: float | None = None,
        max_age_s: float | None = None,
    ) -> Receipt:
        """Blocking version of `Node.send`."""
        sending = self._overlay.send(
            to, data, headers=headers, confirm=confirm, max_age_s=max_age_s
        )
        return run(sending)

    def request(
        self,
        to: str | Member | Address,
        data: object,
        *,
        timeout: float,
        headers: Mapping[str, str] | None = None,
        exclude: SyncClient | Member | None = None,
    ) -> Message:
        """Blocking version of `Node.request`."""
        excluded = _unwrap(exclude)
        asking = self._overlay.request(to, data, timeout=timeout, headers=headers, exclude=excluded)
        return run(asking)

    # ---------------------------------------------------------------- presence and consistency

    def watch(
        self, channel: str | None = None, *, prefix: str | None = None, interval: float = 0.0
    ) -> SyncWatch:
        """Blocking version of `Node.watch`."""
        return SyncWatch(self._overlay.watch(channel, prefix=prefix, interval=interval))

    def wait_for(
        self, channel: str, count: int = 1, *, timeout: float | None = None
    ) -> tuple[Member, ...]:
        """Blocking version of `Node.wait_for`."""
        return run(self._overlay.wait_for(channel, count, timeout=timeout))

    def token(self) -> Token:
        """See `Node.token`."""
        return self._overlay.token()

    def synced(self, token: Token | None = None, *, timeout: float | None = None) -> None:
        """Blocking version of `Node.synced`."""
        run(self._overlay.synced(token, timeout=timeout))

    def met(self, count: int = 1, *, timeout: float | None = None) -> tuple[Peer, ...]:
        """Blocking version of `Node.met`."""
        return run(self._overlay.met(count, timeout=timeout))

    def converged(self, *, timeout: float | None = None) -> tuple[Peer, ...]:
        """Blocking version of `Node.converged`."""
        return run(self._overlay.converged(timeout=timeout))

    def events(self) -> SyncEvents:
        """Blocking version of `Node.events`."""
        return SyncEvents(self._overlay.events())

    def stats(self) -> Stats:
        """See `Node.stats`."""
        return self._overlay.stats()


@explained(Scope)
class SyncScope(SyncOverlay):
    """A separate set of channels, shared by the nodes that opened it. Created by `SyncNode.scope`.

    It is the blocking twin of `Scope`. All methods can be called from many threads at once. Ctrl-C
    ends a waiting call at once.

    Raises, from any call, with nothing changed:
        ClosedError: the scope is closed, or its node is not running.
        ForkedError: the node was created before `os.fork`, in the parent of this process.
        InvalidNameError: a name is not 1 to 255 bytes of UTF-8, or contains control characters.
        ConfigError: an argument is not valid; the message names the argument and the rule.
    """

    def __init__(self, node: SyncNode, scope: Scope) -> None:
        """Use `SyncNode.scope` instead."""
        super().__init__(scope)
        self._scope = scope
        self._node = node

    def __repr__(self) -> str:
        return f"Sync{self._scope!r}"

    @property
    def name(self) -> str:
        """The name of this scope."""
        return self._scope.name

    @property
    def node(self) -> SyncNode:
        """The node of this scope."""
        return self._node

    def close(self) -> None:
        """Blocking version of `Scope.close`."""
        run(self._scope.close())


T = TypeVar("T")


def _unwrap(who: SyncClient | T) -> Client | T:
    return who._client if isinstance(who, SyncClient) else who  # noqa: SLF001  (our own twin)


def _unwrap_pairs(
    memberships: Iterable[tuple[str, SyncClient | T]],
) -> Iterable[tuple[str, Client | T]]:
    """Lazily unwrap each `SyncClient`; pass invalid items on for the async method to reject."""

    def unwrap(row: Any) -> Any:
        match row:
            case (channel, who):
                return channel, _unwrap(who)
        return row

    unchecked: Any = _unwrap(memberships)  # iterating a `SyncClient` would block
    return map(unwrap, unchecked) if isinstance(unchecked, Iterable) else unchecked
