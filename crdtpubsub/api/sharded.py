"""A scope opened with `sharded=True`: calls that need members of other nodes ask for them first."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

from crdtpubsub.api.bulk import batch_seqs, pairs_of
from crdtpubsub.api.client import Client
from crdtpubsub.api.removal import RemovalCall
from crdtpubsub.api.scope import Scope
from crdtpubsub.api.types import Address, Member
from crdtpubsub.api.validation import check_flag, check_seconds, check_timeout, check_token
from crdtpubsub.api.waits import wait_for_members, wait_until_seen_here
from crdtpubsub.api.watch import Change, Snapshot, Watch
from crdtpubsub.concurrency.waits import wait_until
from crdtpubsub.crdt.token import Token
from crdtpubsub.errors import ConfigError, QueueFullError, UnreachableError
from crdtpubsub.links.receipt import Receipt
from crdtpubsub.names import NodeId, check_channel
from crdtpubsub.runtime.clients.message import Message
from crdtpubsub.runtime.operations.sharding import Seqs
from crdtpubsub.runtime.operations.views import Views
from crdtpubsub.system import monotonic

if TYPE_CHECKING:
    from crdtpubsub.api.node import Node


_ANSWER_S: Final = 10.0
"""How long owners have to name the members that are to be removed, and then to confirm."""

_ASK_AGAIN_S: Final = 0.5

_POLL_S: Final = 0.005
"""How often a publisher checks whether its wait for queue groups is over."""

_RENEW_S: Final = 20.0
"""Renewal interval for following a channel in use; each renewal lasts a minute."""


class ShardedScope(Scope):
    """A scope that stores only the memberships of this node's clients."""

    def __init__(self, node: Node, name: str, views: Views[Member]) -> None:
        super().__init__(node, name, views)
        self._shard = self._member_wait.shard = self._runtime.scopes.shard(name)

    # ---------------------------------------------------------------- following

    async def _follow(
        self, channel: str, timeout_s: float | None = None, enough: Callable[[], bool] | None = None
    ) -> None:
        """Follow `channel` for a minute, and wait until all owners have sent their members.

        A caller that needs only some owners passes its own condition as `enough`.

        Raises:
            TimeoutError: an owner did not answer.
        """
        check_channel(channel)
        runtime, shard = self._runtime, self._shard
        shard.follow(channel)

        def followed() -> bool:
            runtime.status.check()
            return shard.is_complete(channel) if enough is None else enough()

        if not followed():
            runtime.status.check_can_wait()
            await wait_until(
                runtime.bell,
                followed,
                timeout_s=timeout_s,
                timeout_message=lambda: (
                    f"the members of {channel!r} are incomplete after {timeout_s} s: "
                    f"no answer from {self._silent(channel)}"
                ),
                again_s=_RENEW_S,
                again=lambda: shard.follow(channel),
            )

    async def _follow_once_found(
        self, channel: str, timeout_s: float, enough: Callable[[], bool]
    ) -> None:
        """Follow `channel` while the nodes of the start are being found, until `enough`."""
        if self._runtime.awaited(self._scope_name):
            self._shard.follow(check_channel(channel))
            await wait_for_members(self._runtime, self._scope_name, timeout_s, enough)

    def _silent(self, channel: str) -> str:
        owners = self._shard.unanswered(channel)
        return self._names(owners) or ", ".join(self._runtime.missing(self._scope_name)[:8])

    def _names(self, owners: Iterable[NodeId]) -> str:
        return ", ".join(sorted(self._runtime.queries.names_of(owners)))

    async def _find_groups(self, channel: str) -> None:
        """Wait a moment for the queue groups, so that the receipt has them. Others get it later."""
        runtime, awaits_groups = self._runtime, partial(self._shard.awaits_groups, channel)
        if not runtime.status.cannot_wait():
            with suppress(TimeoutError):
                await wait_until(
                    runtime.bell,
                    lambda: not awaits_groups(),
                    timeout_s=runtime.config.publish_wait_max_s,
                    again_s=_POLL_S,
                )

    # ---------------------------------------------------------------- members

    def channels(self, prefix: str = "") -> tuple[str, ...]:
        """Raise: this node does not know the channels of others."""
        raise ConfigError(
            f"scope {self._scope_name!r} is sharded, so it has no list of all channels: use "
            f"local_channels({prefix!r}), or a node that has opened the scope without sharded=True"
        )

    def watch(
        self,
        channel: str | None = None,
        *,
        prefix: str | None = None,
        interval: float = 0.0,
        grace_s: float = 0.0,
    ) -> Watch:
        """See `Node.watch`; the channel is followed meanwhile."""
        watch = super().watch(channel, prefix=prefix, interval=interval, grace_s=grace_s)
        if channel is None:
            raise ConfigError(
                f"channel is required because scope {self._scope_name!r} is sharded: this node "
                "does not know the channels of other nodes"
            )
        return _ShardedWatch(watch, partial(self._follow, channel))

    async def wait_for(
        self, channel: str, count: int = 1, *, timeout: float | None = None
    ) -> tuple[Member, ...]:
        """See `Node.wait_for`; the channel is followed meanwhile, and for a minute more."""
        check_timeout(timeout)
        began_at = monotonic()
        await self._follow(channel, timeout)
        left_s = None if timeout is None else _seconds_left(began_at + timeout)
        return await super().wait_for(channel, count, timeout=left_s)

    async def join(
        self,
        channel: str,
        client: Client | Member | Address,
        *,
        meta: object = None,
        queue: str | None = None,
        visible: bool = True,
        wait: Literal["all"] | int | None = None,
        timeout: float | None = None,
    ) -> None:
        """See `Node.join`."""
        if isinstance(client, Member | Address):
            owner = client.node
            await self._follow(
                channel, timeout, lambda: owner not in self._shard.unanswered(channel)
            )
        await super().join(
            channel, client, meta=meta, queue=queue, visible=visible, wait=wait, timeout=timeout
        )

    async def leave(self, channel: str, member: Client | Member | Address) -> bool:
        """See `Node.leave`; the node of the member must answer."""
        if isinstance(member, Client):
            return await super().leave(channel, member)
        self._check_members([member])
        who = member.client if isinstance(member, Address) else member.id
        return bool(await self._remove(channel, {(member.node, who)}))

    async def leave_many(self, memberships: Iterable[tuple[str, Client | Member | Address]]) -> int:
        """See `Node.leave_many`; the nodes of the members must answer."""
        local: list[tuple[str, Client | Member | Address]] = []
        others: dict[str, set[tuple[NodeId, str]]] = {}
        row: Any  # `super` refuses items that are not pairs
        for row in pairs_of(memberships):
            match row:
                case (channel, Member(node=node, id=who) | Address(node=node, client=who)):
                    self._check_members([row[1]])
                    others.setdefault(check_channel(channel), set()).add((node, who))
                case _:
                    local.append(row)
        left = await super().leave_many(local)
        for channel, chosen in others.items():
            left += await self._remove(channel, chosen)
        return left

    async def del_channel(self, channel: str) -> int:
        """See `Node.del_channel`; the nodes of the members must answer."""
        return await self._remove(channel, None)

    async def _remove(self, channel: str, only: set[tuple[NodeId, str]] | None) -> int:
        """End these memberships, or all of that channel, and wait until their owners confirm.

        Raises:
            UnreachableError: an owner did not confirm.
        """
        runtime, shard, asked = self._runtime, self._shard, Seqs()
        runtime.status.check_can_wait()
        removal = RemovalCall(runtime, self._scope_name, learn_s=_ANSWER_S)
        owners = None if only is None else {owner for owner, _ in only}

        silent: set[NodeId] = set()  # as of the last question before the removals

        def unanswered() -> set[NodeId]:
            nonlocal silent
            silent = shard.unanswered_or_hidden(channel)
            if owners is not None:
                silent &= owners
            return silent

        async def begin(skipped: Container[NodeId]) -> None:
            here, elsewhere, count = shard.find_members(channel, only, skipped)
            for batch in batch_seqs(elsewhere, runtime.config.transfer_births):
                shard.ask_to_remove(batch)
                asked.extend(batch)
            removal.count += count
            await removal.begin_seqs(here)

        shard.follow(check_channel(channel))
        runtime.scopes.removals(self._scope_name).revoke_invitations_to(channel, only)
        await removal.begin_when_known(channel, begin, owners, unanswered)
        with suppress(TimeoutError):
            await wait_until(
                runtime.bell,
                lambda: not shard.not_removed(asked),
                timeout_s=_ANSWER_S,
                again_s=_ASK_AGAIN_S,
                again=partial(shard.ask_to_remove, asked, again=True),
            )
        count = await removal.finish()
        if silent := silent | shard.not_removed(asked):
            raise UnreachableError(
                f"members of {channel!r} may not have been removed: no answer from "
                f"{self._names(silent)}"
            )
        return count

    # ---------------------------------------------------------------- messages

    def _open_client(self, *args: Any, replace: bool = False, **options: Any) -> Client:
        """Clients of other nodes cannot be replaced."""
        check_flag("replace", replace)
        if replace:
            raise ConfigError(
                f"replace must be False because scope {self._scope_name!r} is sharded: this node "
                "does not know the clients of other nodes"
            )
        return super()._open_client(*args, **options)

    async def publish(
        self,
        channel: str,
        data: object,
        *,
        key: str | bytes | int | None = None,
        headers: Mapping[str, str] | None = None,
        exclude: Client | Member | None = None,
        confirm: float | None = None,
        after: Token | None = None,
        max_age_s: float | None = None,
    ) -> Receipt:
        """See `Node.publish`."""
        if confirm is not None:
            check_seconds("confirm", confirm)
        if after is not None:
            check_token(after)
            await wait_until_seen_here(self._runtime, after, confirm)  # it may bring queue groups
        if key is None and confirm is None and self._shard.has_unknown_groups(channel):
            await self._find_groups(channel)
        return await super().publish(
            channel,
            data,
            key=key,
            headers=headers,
            exclude=exclude,
            confirm=confirm,
            after=after,
            max_age_s=max_age_s,
        )

    def publish_nowait(
        self,
        channel: str,
        data: object,
        *,
        key: str | bytes | int | None = None,
        headers: Mapping[str, str] | None = None,
        exclude: Client | Member | None = None,
    ) -> int:
        """See `Node.publish_nowait`."""
        if key is None and self._shard.awaits_group_members(channel):
            raise QueueFullError(
                f"nothing was sent: this node is still fetching the queue groups of {channel!r}; "
                "try again, or use publish(), which waits"
            )
        return super().publish_nowait(channel, data, key=key, headers=headers, exclude=exclude)

    async def request(
        self,
        to: str | Member | Address,
        data: object,
        *,
        timeout: float,
        key: str | bytes | int | None = None,
        headers: Mapping[str, str] | None = None,
        exclude: Client | Member | None = None,
        max_age_s: float | None = None,
    ) -> Message:
        """See `Node.request`; the members of a channel are asked for first."""
        check_seconds("timeout", timeout)
        began_at = monotonic()
        if isinstance(to, str) and key is None:
            await self._follow_once_found(to, timeout, partial(self._shard.has_members, to))
            left_s = _seconds_left(began_at + timeout)
            await self._follow(to, left_s, partial(self._shard.can_request, to))
        left_s = _seconds_left(began_at + timeout)
        return await super().request(
            to, data, timeout=left_s, key=key, headers=headers, exclude=exclude, max_age_s=max_age_s
        )


def _seconds_left(until: float) -> float:
    """Return the remaining seconds, rounded because error messages show them."""
    return round(max(until - monotonic(), 0.001), 3)


class _ShardedWatch(Watch):
    """A watch that follows its channel before taking the first snapshot."""

    def __init__(self, watch: Watch, follow: Callable[[], Awaitable[None]]) -> None:
        super().__init__(watch._reader)  # noqa: SLF001
        self._follow = follow

    async def __anext__(self) -> Snapshot | Change:
        if not self._reader.feed.registered and not self._reader.ended:
            await self._follow()
        return await super().__anext__()
